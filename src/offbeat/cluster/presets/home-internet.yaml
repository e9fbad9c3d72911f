# Median download / upload Mbit/s of US fixed broadband providers at the end of 2022 (Ookla,
# Speedtest Global Index): AT&T 187.1 / 142.8, Verizon 183.2 / 104.9, Altice 190.8 / 29.8, Comcast
# 226.1 / 20.4, Charter 225.3 / 11.8, Cox 212.3 / 10.7. Ookla's median round trip to a nearby server,
# 14 ms, is used as the one-way latency between two homes. Servers use the default link, 1 Gbit/s
# in a data center. The slowdown factors are illustrative.
about: 8 home computers on cable and fiber links, with much slower upload than download
cluster:
  workers: 8
  compute: {class_path: offbeat.cluster.Lognormal, init_args: {seconds: 0.01, sigma: 0.5}}
  slow: {1: 2.0, 3: 3.0, 6: 1.5}
  latency: 1.0e-3
  bandwidth: 125.0e+6
  access:
    0: {up: 17.85e+6, down: 23.39e+6, latency: 0.014}
    1: {up: 13.11e+6, down: 22.90e+6, latency: 0.014}
    2: {up: 3.73e+6, down: 23.85e+6, latency: 0.014}
    3: {up: 2.55e+6, down: 28.26e+6, latency: 0.014}
    4: {up: 2.55e+6, down: 28.26e+6, latency: 0.014}
    5: {up: 1.48e+6, down: 28.16e+6, latency: 0.014}
    6: {up: 1.48e+6, down: 28.16e+6, latency: 0.014}
    7: {up: 1.34e+6, down: 26.54e+6, latency: 0.014}
