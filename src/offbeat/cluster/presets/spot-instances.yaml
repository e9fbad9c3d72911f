# Amazon EC2 gives two minutes' notice before reclaiming a spot instance, enough to leave cleanly;
# an instance lost without notice is a crash. Real instances last for hours. The events here are
# compressed into two seconds so that a short run includes all of them.
about: 8 workers, some of which leave, crash and rejoin; requires a fault-tolerant method
cluster:
  workers: 8
  compute: {class_path: offbeat.cluster.Lognormal, init_args: {seconds: 0.01, sigma: 0.2}}
  latency: 1.0e-4
  bandwidth: 125.0e+6
  faults:
    - {kind: leave, rank: 1, at: 0.2}
    - {kind: join, rank: 1, at: 0.6}
    - {kind: leave, rank: 1, at: 1.3}
    - {kind: join, rank: 1, at: 1.7}
    - {kind: crash, rank: 3, at: 0.4}
    - {kind: join, rank: 3, at: 1.1}
    - {kind: join, rank: 5, at: 0.3}
    - {kind: leave, rank: 5, at: 1.0}
    - {kind: join, rank: 6, at: 0.5}
    - {kind: crash, rank: 7, at: 0.8}
