# A sweep: staleness lowers the largest stable learning rate. LeNet-5 on MNIST, momentum SGD,
# asynchronous SGD with 1, 2, 5 and 9 identical workers, 60 runs of about ten seconds each:
#
#   offbeat sweep --config examples/staleness.yaml --over optimizer.lr=0.001,0.0032,0.01,0.032,0.1 \
#       --over cluster.workers=1,2,5,9 --over seed=0,1,2 --stable optimizer.lr --light --out runs/staleness

method:
  class_path: offbeat.methods.AsyncSGD
problem:
  class_path: offbeat.problems.MNIST
  init_args:
    batch_size: 64
    limit: 20000
cluster:
  workers: 1
  compute:
    class_path: offbeat.cluster.Constant # seconds per gradient
    init_args:
      seconds: 0.01
optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.01
    momentum: 0.9
budget:
  samples: 120000
evaluate_every: 120000
