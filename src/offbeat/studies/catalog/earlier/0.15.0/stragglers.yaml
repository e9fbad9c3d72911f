question: When is asynchrony worth it if workers are slow?
description: >-
  One of {{ setting('workers') }} simulated workers is always 1 to 100 times slower than the rest, or half of them are twice
  as slow, or equal workers stall at random. Asynchronous methods are compared with four synchronous remedies. Balanced
  all-reduce divides each step's samples in proportion to the workers' mean speeds. "Fast workers only" is all-reduce
  without the slow workers. With backup workers, a step ignores the last {{ 3 * group // 16 }} gradients. The fourth remedy
  is to use one fast worker. Every method computes the same number of gradients, which synchronous methods round down to whole
  rounds. D-PSGD and AD-PSGD use a ring. Learning rates are tuned without slow workers.
notes:
  - Times are simulated, with lognormal compute times averaging 10 ms and 10 Gbit/s links. An asynchronous run ends with its last completed gradient.
  - Balanced batches are modelled with known speeds, and with compute times that are proportional to the batch size.
  - The gradients that backup workers drop count toward the budget. Every worker has the same batch size, so fewer workers take more steps.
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
  let: {epochs: {smoke: 0.6, laptop: 40, paper: 160}, group: {smoke: 4, default: 16}}
  problem: {default: Digits, paper: "CIFAR10(network='resnet20-bn', batch_size=128, augment=True)"}
  workers: "{{ group }}"
  budget.epochs: "{{ epochs }}"
  schedule: Cosine
  evaluate_train: 0
  cluster.bandwidth: 1.25e9
entry: {by: time}
labels: {accuracy: test accuracy, share: share of backup workers, slow: cluster, arm: method}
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
      Fast workers only: {method: AllReduceSGD, workers: "{{ max(1, group - 1) }}", cluster.slow: null}
      Backup workers: &backup {method: BackupSyncSGD, method.backups: "{{ 3 * group // 16 }}"}
      One worker: {<<: &alone {method: SGD, workers: 1, cluster.slow: null}, tune: {optimizer.lr: {smoke: [0.1], default: [0.1, 0.2, 0.4]}}}
      Asynchronous server: {method: AsyncSGD, tune: {optimizer.lr: [0.05, 0.1, 0.2]}}
      AD-PSGD: {method: ADPSGD}
      D-PSGD: {method: DPSGD}
      Synchronous server: {method: SyncSGD}
    over:
      slowdown: &slowdowns {smoke: [10], default: [1, 2, 4, 10, 100]}
    tune:
      over: &rates {optimizer.lr: {smoke: [0.5], default: [0.5, 1.0, 2.0]}}
      at: {slowdown: min}
      <<: &search {seeds: {smoke: 1, quick: 1, default: 3}, extend: {smoke: 0, default: 3}}
  stalls:
    title: Equal workers stall at random, in one of 16 gradients
    settings:
      reuse: {part: main}
      cluster.compute: Stalling
      cluster.compute.probability: 0.0625
      cluster.compute.factor: "{{ slowdown }}"
      # The mean, so that a gradient without a stall takes 10 ms.
      cluster.compute.seconds: "{{ 0.01 * (1 + (slowdown - 1) / 16) }}"
    arms:
      <<: &compared
        All-reduce: *plain
        Balanced all-reduce: *balanced
        Backup workers: *backup
        Asynchronous server: {method: AsyncSGD}
        AD-PSGD: {method: ADPSGD}
      One worker: *alone
    over:
      slowdown: *slowdowns
  half:
    title: Half of the workers are always twice as slow
    settings:
      reuse: {part: main, slowdown: min}
      cluster.slow: &half "{{ dict.fromkeys(range(group // 2), 2) }}"
    arms:
      <<: *compared
      Fast workers only: {method: AllReduceSGD, workers: "{{ group - group // 2 }}", cluster.slow: null, tune: *rates}
    tune: *search
  backups:
    title: The number of backup workers
    settings:
      reuse: {part: main, arm: Backup workers, slowdown: min}
      method: BackupSyncSGD
      method.backups: "{{ round(share * group) }}"
    over:
      share: {smoke: [0.25], default: [0.0625, 0.125, 0.1875, 0.25, 0.375, 0.5]}
      slow:
        One is 4 times slower: {cluster.slow: {0: 4}}
        Half are twice as slow: {cluster.slow: *half}
        Stalls of 10 times: {cluster.compute: "Stalling(probability=0.0625, factor=10, seconds=0.015625)"}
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
  - claim: With one worker always 2 to 100 times slower, asynchronous methods are less than 1.5 times as fast to the target accuracy as all-reduce without that worker
    otherwise: With one worker always 2 to 100 times slower, an asynchronous method can be 1.5 times as fast to the target accuracy as all-reduce without that worker
    measure: time
    of: {arm: &asynchronous [Asynchronous server, AD-PSGD], slowdown: [2, 4, 10, 100]}
    is: higher
    than: {arm: Fast workers only}
    factor: 0.667
  - claim: When random stalls make gradients 10 times slower, asynchronous methods reach the target accuracy sooner than a few backup workers
    headline: true
    measure: time
    of: {part: stalls, arm: *asynchronous, slowdown: 10}
    is: lower
    than: {arm: Backup workers}
  - claim: When random stalls make gradients 10 times slower, asynchronous methods reach the target accuracy in less than half the time of a few backup workers
    headline: true
    measure: time
    of: {part: stalls, arm: *asynchronous, slowdown: 10}
    is: lower
    than: {arm: Backup workers}
    factor: 0.5
  - claim: With half of the workers twice as slow, asynchronous methods reach the target accuracy sooner than balanced all-reduce, a few backup workers and the fast half alone
    headline: true
    measure: time
    of: {part: half, arm: *asynchronous}
    is: lower
    than: {arm: [Balanced all-reduce, Backup workers, Fast workers only]}
  - claim: With half of the workers twice as slow, balanced all-reduce reaches the target accuracy sooner than all-reduce on the fast half
    measure: time
    of: {part: half, arm: Balanced all-reduce}
    is: lower
    than: {arm: Fast workers only}
  - claim: When workers stall at random, backup workers end with a higher accuracy than asynchronous methods
    measure: accuracy
    of: {part: stalls, arm: *asynchronous, slowdown: [4, 10]}
    is: lower
    than: {arm: Backup workers}
  - claim: With one worker always 2 to 10 times slower, balanced all-reduce takes less than 20% longer than without a slow worker
    measure: run_time
    of: {arm: Balanced all-reduce, slowdown: [2, 4, 10]}
    is: lower
    than: {slowdown: 1}
    factor: 1.2
  - claim: When random stalls make gradients 10 or 100 times slower, asynchronous methods reach the target accuracy in less than half the time of balanced all-reduce
    measure: time
    of: {part: stalls, arm: *asynchronous, slowdown: [10, 100]}
    is: lower
    than: {arm: Balanced all-reduce}
    factor: 0.5
  - claim: With one worker always 2 to 10 times slower, asynchronous methods reach the target accuracy sooner than balanced all-reduce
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
    of: {arm: [All-reduce, Balanced all-reduce, Backup workers, Asynchronous server, AD-PSGD, Fast workers only]}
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
  half: {title: Half of the workers are always twice as slow, kind: bar, of: {part: half}, x: arm, y: [run_time, time, accuracy]}
  backups: {title: The number of backup workers, of: {part: backups}, x: share, y: [time, accuracy]}
published:
  - source: Lian et al. 2018, abstract
    note: Measured on up to 128 GPUs in a shared environment, not with one controlled straggler.
    measure: speedup
    rows:
      - {label: "AD-PSGD's speedup per epoch (ours: slowdown 2)", value: up to 4–8×, of: {arm: AD-PSGD, slowdown: 2}}
      - {label: "AD-PSGD's speedup per epoch (ours: slowdown 10)", value: up to 4–8×, of: {arm: AD-PSGD, slowdown: 10}}
