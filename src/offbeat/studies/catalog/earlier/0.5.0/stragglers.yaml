question: What do slow workers cost, and when does asynchrony beat balanced batches?
description: >-
  One of {{ setting('workers') }} simulated workers is always 1 to 100 times slower than the rest, or equal workers stall
  at random. Balanced all-reduce divides each step's samples in proportion to the workers' mean speeds. Every method
  computes the same number of gradients, which synchronous methods round down to whole rounds. D-PSGD and AD-PSGD use a
  ring. Learning rates are tuned without slow workers.
notes:
  - Times are simulated, with lognormal compute times averaging 10 ms and 10 Gbit/s links. They cover whole runs, including the wait for the last gradient.
  - Balanced batches are modelled with known speeds, and with compute times that are proportional to the batch size.
  - Shards are IID, so little is lost when the slow worker's data is rarely used.
  - laptop: >-
      {% if built_in %}Scaled down to a one-hidden-layer network on the 8×8 digits (360 test images), for {{ epochs }}
      epochs.{% endif %}
    paper: >-
      {% if built_in %}ResNet-20 on CIFAR-10, after Lian et al. 2018. Their exact hyperparameters are
      unverified.{% endif %}
  - The target is three points below the final accuracy of all-reduce without a straggler, on the same seed.
seeds: {smoke: 1, quick: 5, laptop: 15, paper: 5}
first_seed: {quick: 0, laptop: 100}
settings:
  let: {epochs: {smoke: 0.6, laptop: 40, paper: 160}}
  problem: {default: Digits, paper: "CIFAR10(network='resnet20-bn', batch_size=128, augment=True)"}
  workers: {smoke: 4, default: 16}
  budget.epochs: "{{ epochs }}"
  schedule: Cosine
  evaluate_train: 0
  cluster.bandwidth: 1.25e9
entry: {by: time}
labels: {accuracy: test accuracy}
measures:
  run_time: {value: seconds, label: time of the whole run, unit: s}
  time:
    value: time_to('accuracy', ref('accuracy', part='main', arm='All-reduce', slowdown='min') - 0.03)
    label: time to the target accuracy
    unit: s
  speedup: {value: "ref('run_time', arm='All-reduce') / run_time", unit: ×}
parts:
  main:
    title: One worker is always slow
    settings:
      cluster.slow: {0: "{{ slowdown }}"}
    arms:
      All-reduce: &plain {method: AllReduceSGD}
      Balanced all-reduce: &balanced {method: AllReduceSGD, cluster.balance_batches: true}
      Asynchronous server: {method: AsyncSGD, tune: {optimizer.lr: [0.05, 0.1, 0.2]}}
      AD-PSGD: {method: ADPSGD}
      D-PSGD: {method: DPSGD}
      Synchronous server: {method: SyncSGD}
    over:
      slowdown: &slowdowns {smoke: [10], default: [1, 2, 4, 10, 100]}
    tune:
      over: {optimizer.lr: {smoke: [0.5], default: [0.5, 1.0, 2.0]}}
      at: {slowdown: min}
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, default: 3}
  stalls:
    title: Equal workers stall at random, in one of 16 gradients
    settings:
      reuse: {part: main}
      cluster.compute: Stalling
      cluster.compute.probability: 0.0625
      cluster.compute.factor: "{{ slowdown }}"
      # The mean, so that a gradient without a stall takes 10 ms.
      cluster.compute.seconds: "{{ 0.01 * (1 + (slowdown - 1) / 16) }}"
    arms: &compared
      All-reduce: *plain
      Balanced all-reduce: *balanced
      Asynchronous server: {method: AsyncSGD}
      AD-PSGD: {method: ADPSGD}
    over:
      slowdown: *slowdowns
  steady:
    title: One worker is always slow, and compute times have no jitter
    settings:
      reuse: {part: main}
      cluster.compute: Constant
      cluster.slow: {0: "{{ slowdown }}"}
    arms: *compared
    over:
      slowdown: {smoke: [10], default: [4]}
claims:
  - claim: With one worker always 2 to 10 times slower, balanced all-reduce takes less than 20% longer than without a slow worker
    otherwise: A worker that is always 2 to 10 times slower can make balanced all-reduce take at least 20% longer
    measure: run_time
    of: {arm: Balanced all-reduce, slowdown: [2, 4, 10]}
    is: lower
    than: {slowdown: 1}
    factor: 1.2
  - claim: When random stalls make gradients 10 or 100 times slower, asynchronous methods reach the target accuracy in less than half the time of balanced all-reduce
    headline: true
    measure: time
    of: {part: stalls, arm: &asynchronous [Asynchronous server, AD-PSGD], slowdown: [10, 100]}
    is: lower
    than: {arm: Balanced all-reduce}
    factor: 0.5
  - claim: With one worker always 2 to 10 times slower, asynchronous methods reach the target accuracy sooner than balanced all-reduce
    headline: true
    measure: time
    of: {arm: *asynchronous, slowdown: [2, 4, 10]}
    is: lower
    than: {arm: Balanced all-reduce}
  - claim: With one worker always 4 times slower and no jitter, balanced all-reduce reaches the target accuracy sooner than asynchronous methods
    measure: time
    of: {part: steady, arm: *asynchronous}
    is: higher
    than: {arm: Balanced all-reduce}
  - claim: With one worker always 100 times slower, asynchronous methods reach the target accuracy in less than half the time of balanced all-reduce
    measure: time
    of: {arm: *asynchronous, slowdown: 100}
    is: lower
    than: {arm: Balanced all-reduce}
    factor: 0.5
  - claim: With one worker always 10 or 100 times slower, asynchronous methods reach the target accuracy in less than half the time of plain all-reduce
    measure: time
    of: {arm: *asynchronous, slowdown: [10, 100]}
    is: lower
    than: {arm: All-reduce}
    factor: 0.5
  - claim: One worker that is always 100 times slower makes synchronous runs with equal batches more than 50 times longer, with or without a global barrier
    measure: run_time
    of: {arm: [All-reduce, Synchronous server, D-PSGD], slowdown: 100}
    is: higher
    than: {slowdown: 1}
    factor: 50
  - claim: One worker that is always 100 times slower makes whole asynchronous runs less than 20% longer
    measure: run_time
    of: {arm: *asynchronous, slowdown: 100}
    is: lower
    than: {slowdown: 1}
    factor: 1.2
  - claim: With one worker always up to 100 times slower, AD-PSGD ends less than one point of accuracy below all-reduce
    measure: accuracy
    of: {arm: AD-PSGD}
    is: higher
    than: {arm: All-reduce}
    margin: -0.01
  - claim: When workers stall at random, asynchronous methods end less than one point of accuracy below all-reduce
    measure: accuracy
    of: {part: stalls, arm: *asynchronous}
    is: higher
    than: {arm: All-reduce}
    margin: -0.01
figures:
  stragglers:
    title: One worker is always slow
    of: {arm: [All-reduce, Balanced all-reduce, Asynchronous server, AD-PSGD]}
    x: slowdown
    y: [run_time, time, accuracy]
    log: [x, run_time, time]
  stalls:
    title: Equal workers stall at random
    caption: Balanced and plain all-reduce coincide, because the workers' mean speeds are equal.
    of: {part: stalls}
    x: slowdown
    y: [run_time, time, accuracy]
    log: [x, run_time, time]
published:
  - source: Lian et al. 2018, abstract
    note: Measured on up to 128 GPUs in a shared environment, not with one controlled straggler.
    measure: speedup
    rows:
      - {label: "AD-PSGD's speedup per epoch (ours: slowdown 2)", value: up to 4–8×, of: {arm: AD-PSGD, slowdown: 2}}
      - {label: "AD-PSGD's speedup per epoch (ours: slowdown 10)", value: up to 4–8×, of: {arm: AD-PSGD, slowdown: 10}}
