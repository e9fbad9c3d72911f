question: How does the solution of asynchronous SGD change with equal delays, and with a different delay per worker?
description: >-
  Five workers take 50 ms per gradient. "Equal" slows all of them 4 times, "One slow" slows one 10 times, and
  "Unequal" slows them 1, 2, 4, 8 and 16 times. Shards are IID or hold {{ (classes + 4) // 5 }} of the {{ classes }}
  classes each. A fast worker contributes more gradients, so unequal delays reweight the data. A separate part delays
  every gradient by the same number of updates, and another tries methods that weight all workers equally.
notes:
  - Learning rates are tuned without added delays and then kept, so that only the delays change. They follow a cosine schedule.
  - >-
    {% if has('remedies') %}The part on remedies trains ten times longer, because these methods take one step per
    gradient of the slowest worker. It tunes every point. Its target is the final accuracy of ASGD on the same seed,
    less one point. Synchronous SGD's schedule and evaluations are spread over a much longer time, which delays its
    time to that target. A second synchronous arm trains for as long as ASGD does.{% endif %}
  - Times are simulated, except in the part on real processes, which sleep to match the same compute times. On a busy machine they take longer, and the delays are less unequal.
  - laptop: >-
      {% if built_in %}Scaled down to a network with one hidden layer of 64 units, and {{ epochs }} epochs of 9,000
      Fashion-MNIST images.{% endif %}
    paper: "{% if built_in %}LeNet-5 on Fashion-MNIST for {{ epochs }} epochs, with momentum 0.9.{% endif %}"
seeds: {smoke: 1, quick: 5, default: 10}
first_seed: {quick: 0, laptop: 100}
settings:
  let: {epochs: {smoke: 0.25, laptop: 4, paper: 6}, classes: 10}
  problem: {smoke: Digits, laptop: "FashionMNIST(network='mlp', limit=10000)", paper: FashionMNIST}
  problem.batch_size: 32
  method: AsyncSGD
  workers: {smoke: 2, default: 5}
  optimizer.momentum: {paper: 0.9}
  schedule: Cosine
  budget.epochs: "{{ epochs }}"
  evaluate_every: 18000
  cluster.compute: {smoke: Lognormal(seconds=0.001), default: Lognormal(seconds=0.05)}
  cluster.bandwidth: 1.25e9
labels:
  accuracy: test accuracy
  delay: delay in updates
parts:
  main:
    title: Delays per worker, simulated
    over:
      delays: &delays
        No delay: {}
        Equal: {cluster.slow: {smoke: {0: 4, 1: 4}, default: {0: 4, 1: 4, 2: 4, 3: 4, 4: 4}}}
        One slow: &one_slow {cluster.slow: {0: 10}}
        Unequal: &unequal {cluster.slow: {smoke: {1: 2}, default: {1: 2, 2: 4, 3: 8, 4: 16}}}
      shards:
        IID: {}
        By label: &by_label {partition: ByLabel, partition.classes_per_worker: {smoke: "{{ (classes + 1) // 2 }}", default: "{{ (classes + 4) // 5 }}"}}
    tune:
      over: {optimizer.lr: {smoke: [0.1], laptop: [0.025, 0.05, 0.1], paper: [0.0025, 0.005, 0.01]}}
      at: {delays: No delay}
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, default: 3}
    measures: &measures
      norm: {value: parameter_norm, label: parameter norm}
      mean_staleness: {value: staleness_mean, label: mean staleness}
      max_staleness: {value: staleness_max, label: maximum staleness}
      time: {value: seconds, unit: s}
  convex:
    title: Least squares with a known optimum
    settings:
      problem: LeastSquares(noise=1.0, batch_size=8)
      problem.seed: "{{ seed }}"
      optimizer.lr: 0.1
      optimizer.momentum: null
      budget.epochs: {smoke: 0.5, default: 80}
    over: {delays: *delays}
  stale:
    title: The same staleness for every gradient
    settings: {method: SGD, workers: 1, reuse: {part: main, delays: No delay, shards: IID}}
    over:
      delay: {smoke: [0, 4], default: [0, 4, 8, 16]}
  remedies:
    title: Methods that weight workers equally, with shards by label
    seeds: {smoke: 1, default: 5}
    settings:
      budget.epochs: {smoke: "{{ epochs }}", quick: "{{ 2 * epochs }}", default: "{{ 10 * epochs }}"}
      evaluate_every: 9000
      evaluate_train: 0
    arms:
      ASGD: {}
      Malenia: {method: MaleniaSGD, tune: &rates {laptop: {optimizer.lr: [0.2, 0.4, 0.8]}}}
      Ringleader: {method: RingleaderASGD}
      Synchronous: {method: SyncSGD, tune: *rates}
      Synchronous for equal time:
        smoke: omit
        default: {method: SyncSGD, tune: *rates, budget.epochs: {quick: "{{ 2 * epochs * pace }}", default: "{{ 10 * epochs * pace }}"}}
    over:
      # pace is the rate of gradients when all five workers wait for the slowest, relative to ASGD's.
      delays:
        One slow: {<<: *one_slow, let: {pace: 0.122}}
        Unequal: {smoke: omit, default: {<<: *unequal, let: {pace: 0.161}}}
      shards: {By label: *by_label}
    tune:
      over: {optimizer.lr: {smoke: [0.1], laptop: [0.025, 0.05, 0.1], paper: [0.0025, 0.005, 0.01]}}
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, default: 3}
    measures:
      time: {value: seconds, label: training time, unit: s}
      to_target: {value: "time_to('accuracy', ref('accuracy', arm='ASGD') - 0.01)", label: time to the target, unit: s}
  processes:
    title: Unequal delays on real processes
    runner: processes
    seeds: {smoke: 1, default: 3}
    settings: {inject: true, reuse: {part: main}}
    over:
      delays: {Unequal: *unequal}
      shards: {By label: *by_label}
    measures: *measures
entry: {parts: remedies, by: accuracy}
claims:
  - claim: When workers hold different classes, unequal delays cost more than two points of accuracy compared with equal delays
    otherwise: When workers hold different classes, unequal delays can cost less than two points of accuracy compared with equal delays
    measure: accuracy
    of: {delays: [One slow, Unequal], shards: By label}
    is: lower
    than: {delays: Equal}
    margin: 0.02
  - claim: Slowing all workers equally changes accuracy by less than one point
    headline: true
    measure: accuracy
    of: {delays: Equal}
    is: close
    than: {delays: No delay}
    margin: 0.01
  - claim: With IID shards, unequal delays change accuracy by less than one point
    measure: accuracy
    of: {delays: [One slow, Unequal], shards: IID}
    is: close
    than: {delays: Equal}
    margin: 0.01
  - claim: On least squares, unequal delays end more than twice as far from the optimum as equal delays
    measure: distance_to_optimum
    of: {part: convex, delays: [One slow, Unequal]}
    is: higher
    than: {delays: Equal}
    factor: 2
  - claim: At a fixed learning rate, accuracy falls as every gradient gets staler
    measure: accuracy
    of: {part: stale}
    is: decreasing
    along: delay
  - claim: After as many gradients, Malenia and Ringleader end above ASGD when workers hold different classes
    headline: true
    measure: accuracy
    of: {part: remedies, arm: [Malenia, Ringleader]}
    is: higher
    than: {arm: ASGD}
    negligible: 0.01
  - claim: After equal time, Malenia and Ringleader end above synchronous SGD
    headline: true
    measure: accuracy
    of: {part: remedies, arm: [Malenia, Ringleader]}
    is: higher
    than: {arm: Synchronous for equal time}
    negligible: 0.01
  - claim: Malenia and Ringleader reach the target sooner than ASGD
    measure: to_target
    of: {part: remedies, arm: [Malenia, Ringleader]}
    is: lower
    than: {arm: ASGD}
  - claim: Malenia and Ringleader reach the target sooner than synchronous SGD
    measure: to_target
    of: {part: remedies, arm: [Malenia, Ringleader]}
    is: lower
    than: {arm: Synchronous}
  - claim: Real processes end within two points of the simulated accuracy
    measure: accuracy
    of: {part: processes}
    is: close
    than: {part: main}
    margin: 0.02
figures:
  worker-delays: {title: Accuracy and staleness by delay pattern, kind: bar, x: delays, y: [accuracy, mean_staleness]}
  convex: {title: Distance to the least-squares optimum, kind: bar, of: {part: convex}, x: delays, y: [distance_to_optimum]}
  stale: {title: The same staleness for every gradient, of: {part: stale}, x: delay, y: [accuracy, parameter_norm]}
  remedies: {title: Accuracy over time with shards by label, kind: curve, of: {part: remedies}, x: seconds, y: accuracy, panels: delays, log: x, limits: {laptop: [60, 87]}}
published:
  - source: EPFL CS-439 course project
    note: >-
      A student report on LeNet-5 and Fashion-MNIST with five asynchronous workers. Each worker finishes its own six
      epochs, so fast workers add no gradients, and the slow one is at most twice as slow. None of our runs matches it.
    rows:
      - {label: "IID, no delay", value: 88.50%}
      - {label: "IID, all delayed by 90 ms", value: 88.53%}
      - {label: "IID, four delayed by 90 ms and one by 180 ms", value: 87.79%}
      - {label: "By label, no delay", value: 76.40%}
      - {label: "By label, all delayed by 90 ms", value: 80.40%}
      - {label: "By label, four delayed by 90 ms and one by 180 ms", value: 69.74%}
