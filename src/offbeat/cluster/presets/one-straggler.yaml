# The factor is illustrative: asynchronous methods are often evaluated with a 4x straggler.
about: 8 workers on 1 Gbit/s links, one of them four times slower than the others
cluster:
  workers: 8
  compute: {class_path: offbeat.cluster.Lognormal, init_args: {seconds: 0.01, sigma: 0.2}}
  slow: {0: 4.0}
  latency: 1.0e-4
  bandwidth: 125.0e+6
