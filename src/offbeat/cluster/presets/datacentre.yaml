# 10 Gbit/s Ethernet is the slower of the two networks in Assran et al. 2019 (SGP). 50 microseconds
# is a typical one-way TCP latency within a data center.
about: 8 identical workers in one data center, on 10 Gbit/s links
cluster:
  workers: 8
  compute: {class_path: offbeat.cluster.Lognormal, init_args: {seconds: 0.01, sigma: 0.1}}
  latency: 5.0e-5
  bandwidth: 1.25e+9
