# Bandwidth between data centers is about 15 times lower than within one, the average that Hsieh et
# al. 2017 (Gaia, NSDI) measured across 11 Amazon EC2 regions. The latency is one way across North
# America: about 4,500 km of fiber at 5 microseconds per km, plus routing.
about: 4 workers in each of two data centers a continent apart; servers are in the second
cluster:
  workers: 8
  compute: {class_path: offbeat.cluster.Lognormal, init_args: {seconds: 0.01, sigma: 0.2}}
  latency: 1.0e-4
  bandwidth: 125.0e+6
  sites:
    - {name: west, nodes: [0, 1, 2, 3]}
  backbone: {latency: 0.03, bandwidth: 8.3e+6}
