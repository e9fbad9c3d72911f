# The demo's experiment: handwritten digits on 16 workers of varying speed, one four times slower.
#
#   offbeat compare --config examples/digits.yaml
#   offbeat simulate --config examples/digits.yaml --method AsyncSGD --optimizer.lr 0.03

problem:
  class_path: offbeat.problems.Digits
  init_args:
    batch_size: 16
cluster:
  workers: 16
  compute:
    class_path: offbeat.cluster.Lognormal # seconds per gradient
    init_args:
      seconds: 0.01
      sigma: 0.2
  slow: {3: 4.0} # worker 3 takes four times as long
  latency: 1.0e-4
  bandwidth: 125.0e+6 # bytes per second: 1 Gbit/s
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.1
budget:
  samples: 30000
