question: What does one slow worker cost synchronous and asynchronous training?
description: >-
  One of {{ setting('workers') }} simulated workers is 1 to 100 times slower than the rest. Every method computes the
  same number of gradients, which synchronous methods round down to whole rounds. D-PSGD and AD-PSGD use a ring.
  Learning rates are tuned without a straggler.
notes:
  - Times are simulated, with lognormal compute times averaging 10 ms and 10 Gbit/s links.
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
  cluster.slow: {0: "{{ slowdown }}"}
labels: {accuracy: test accuracy}
measures:
  # The end of a run is left out: it waits for the straggler's last gradient.
  timed_epochs: min(0.9 * epochs, epoch)
  epoch_time: {value: "at('seconds', 'epoch', timed_epochs) / timed_epochs", label: time per epoch, unit: s}
  time:
    value: time_to('accuracy', ref('accuracy', arm='All-reduce', slowdown='min') - 0.03)
    label: time to the target accuracy
    unit: s
  speedup: {value: "ref('epoch_time', arm='All-reduce') / epoch_time", unit: ×}
parts:
  main:
    title: Methods by slowdown
    arms:
      All-reduce: {method: AllReduceSGD}
      Synchronous server: {method: SyncSGD}
      D-PSGD: {method: DPSGD}
      Asynchronous server: {method: AsyncSGD, tune: {optimizer.lr: [0.05, 0.1, 0.2]}}
      AD-PSGD: {method: ADPSGD}
    over:
      slowdown: {smoke: [10], default: [1, 2, 10, 100]}
    tune:
      over: {optimizer.lr: {smoke: [0.5], default: [0.5, 1.0, 2.0]}}
      at: {slowdown: min}
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, default: 3}
claims:
  - claim: With one worker 10 or 100 times slower, asynchronous methods reach the target accuracy in less than half the time of all-reduce
    measure: time
    of: {arm: [Asynchronous server, AD-PSGD], slowdown: [10, 100]}
    is: lower
    than: {arm: All-reduce}
    factor: 0.5
  - claim: A worker 100 times slower makes synchronous epochs more than 50 times longer, with or without a global barrier
    headline: true
    measure: epoch_time
    of: {arm: [All-reduce, Synchronous server, D-PSGD], slowdown: 100}
    is: higher
    than: {slowdown: 1}
    factor: 50
  - claim: The same worker makes asynchronous epochs less than 20% longer
    headline: true
    measure: epoch_time
    of: {arm: [Asynchronous server, AD-PSGD], slowdown: 100}
    is: lower
    than: {slowdown: 1}
    factor: 1.2
  - claim: AD-PSGD ends less than one point of accuracy below all-reduce at every slowdown
    measure: accuracy
    of: {arm: AD-PSGD}
    is: higher
    than: {arm: All-reduce}
    margin: -0.01
figures:
  stragglers:
    title: Time and accuracy as one worker slows down
    caption: In time per epoch, the three synchronous methods nearly coincide, as do the two asynchronous ones.
    x: slowdown
    y: [epoch_time, time, accuracy]
    log: [x, epoch_time, time]
published:
  - source: Lian et al. 2018, abstract
    note: Measured on up to 128 GPUs in a shared environment, not with one controlled straggler.
    measure: speedup
    rows:
      - {label: "AD-PSGD's speedup per epoch (ours: slowdown 2)", value: up to 4–8×, of: {arm: AD-PSGD, slowdown: 2}}
      - {label: "AD-PSGD's speedup per epoch (ours: slowdown 10)", value: up to 4–8×, of: {arm: AD-PSGD, slowdown: 10}}
