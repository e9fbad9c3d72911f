question: On preemptible workers, how does elastic training compare with checkpoint-and-restart and with asynchronous training?
description: >-
  Every method trains for the same simulated time on a cluster whose 8 workers leave three times, crash twice and join
  five times. Elastic methods set min_workers to 2. Checkpoint-and-restart runs all-reduce SGD and restarts with the
  available workers after each event.{% if has('steady') %} A control repeats each method on six workers without
  faults.{% endif %}
notes:
  - >-
    The restart arms save a checkpoint periodically and before every leave or join, so only crashes roll back.
    Saving and loading are free. Elastic methods pay for state transfers and one coordinator round trip per reduction.
  - Momentum is 0.9 with equal dampening, so that one grid of learning rates suits all arms.
  - Servers never fail, failures are detected after one link latency, and asynchronous workers get their first model at no cost.
  - >-
    Throughput counts gradients that were not rolled back, relative to what the available workers could compute without waiting.
    It includes local steps that are lost when a worker departs.
  - >-
    Learning rates are constant, tuned per arm with faults, and kept in the control. The control's six workers are 4% more than the
    5.75 that are available on average with faults. Throughput allows for that, but test loss does not.
  - quick: >-
      The spot-instances preset has ten events in {{ duration / gradient_seconds }} gradient times, which magnifies
      the cost of each. A gradient takes {{ 1000 * gradient_seconds }} ms, a slow restart {{ 1000 * restart_seconds }}
      ms, checkpoints are {{ checkpoint_steps }} steps apart, and links carry 1 Gbit/s.
    default: >-
      The ten events fall within {{ duration / 60 }} minutes. We assume {{ gradient_seconds }} s per gradient,
      {{ restart_seconds }} s for a slow restart, a checkpoint every {{ checkpoint_steps }} steps, and messages the
      size of ResNet-50 on 10 Gbit/s links. Saving such a checkpoint would take under
      {{ (30 / (checkpoint_steps * gradient_seconds)) | round(2, 'ceil') }}% of the time.
  - quick: "{% if built_in %}A one-hidden-layer network on 10,000 Fashion-MNIST images.{% endif %}"
    laptop: "{% if built_in %}A one-hidden-layer network on Fashion-MNIST.{% endif %}"
    paper: >-
      {% if built_in %}A convolutional network on all of Fashion-MNIST. This does not reproduce a published
      experiment.{% endif %}
seeds: {smoke: 1, default: 5}
first_seed: {quick: 0, laptop: 100}
settings:
  let:
    duration: {smoke: 0.222, quick: 2.0, default: 7200.0}
    gradient_seconds: {smoke: 0.01, quick: 0.01, default: 3.0}
    restart_seconds: {smoke: 0.05, quick: 0.05, default: 120.0}
    checkpoint_steps: {smoke: 10, quick: 10, default: 100}
    batch: 16
  problem:
    smoke: Digits(hidden=8)
    quick: FashionMNIST(network='mlp', limit=10000, validation=0.2)
    laptop: FashionMNIST(network='mlp')
    paper: FashionMNIST
  problem.batch_size: "{{ batch }}"
  cluster: spot-instances
  cluster.faults:
    smoke: omit
    quick: omit
    default:
      - {kind: leave, rank: 1, at: "{{ 0.1 * duration }}"}
      - {kind: join, rank: 1, at: "{{ 0.3 * duration }}"}
      - {kind: leave, rank: 1, at: "{{ 0.65 * duration }}"}
      - {kind: join, rank: 1, at: "{{ 0.85 * duration }}"}
      - {kind: crash, rank: 3, at: "{{ 0.2 * duration }}"}
      - {kind: join, rank: 3, at: "{{ 0.55 * duration }}"}
      - {kind: join, rank: 5, at: "{{ 0.15 * duration }}"}
      - {kind: leave, rank: 5, at: "{{ 0.5 * duration }}"}
      - {kind: join, rank: 6, at: "{{ 0.25 * duration }}"}
      - {kind: crash, rank: 7, at: "{{ 0.4 * duration }}"}
  cluster.compute.seconds: "{{ gradient_seconds }}"
  cluster.parameters: {smoke: omit, quick: omit, default: 25.6M}
  cluster.backward: {smoke: omit, quick: omit, default: 0}
  cluster.bandwidth: {smoke: omit, quick: omit, default: 1.25e9}
  budget.seconds: "{{ duration }}"
  evaluate_every: "{{ max(800, int(4 * duration / gradient_seconds)) }}"
  evaluate_train: 0
labels: {accuracy: test accuracy}
measures:
  busy_workers: samples / batch * gradient_seconds / duration
  throughput: {value: busy_workers / 5.75, unit: "%"}
  final_loss: {value: "tail('loss', 2)", label: test loss}
  final_accuracy: {value: "tail('accuracy', 2)", label: test accuracy, unit: "%"}
parts:
  main:
    title: Equal time on spot instances
    runner: restarts
    arms:
      Instant restart: {method: AllReduceSGD, restart.seconds: 0, restart.checkpoint_steps: "{{ checkpoint_steps }}"}
      Slow restart: {method: AllReduceSGD, restart.seconds: "{{ restart_seconds }}", restart.checkpoint_steps: "{{ checkpoint_steps }}"}
      Elastic all-reduce: {method: AllReduceSGD(min_workers=2)}
      Elastic all-reduce with momentum: &momentum
        smoke: omit
        default: {method: AllReduceSGD(min_workers=2), optimizer.momentum: 0.9, optimizer.dampening: 0.9}
      Elastic DiLoCo:
        method: DiLoCo(min_workers=2, local_steps=8)
        # Tuning the odds m / (1 - m) keeps the momentum m below 1 when the grid is extended.
        method.outer_momentum: &outer_momentum "{{ momentum_odds / (1 + momentum_odds) }}"
        tune: &odds {momentum_odds: {smoke: [1.0], quick: [1.0, 4.0, 9.0], default: [1.0, 4.0]}}
      Decoupled DiLoCo:
        method: DecoupledDiLoCo(local_steps=8)
        method.outer_momentum: *outer_momentum
        tune: *odds
      Asynchronous server: {method: AsyncSGD}
      AD-PSGD: {method: ADPSGD}
    tune:
      over: {optimizer.lr: {smoke: [0.1], quick: [0.00625, 0.0125, 0.025, 0.05, 0.1, 0.2, 0.4], default: [0.0125, 0.025, 0.05]}}
      by: final_loss
      seeds: {smoke: 1, quick: 2, default: 3}
      extend: {smoke: 0, quick: 0, default: 3}
  steady:
    title: The same methods on six workers without faults
    runner: restarts
    settings: {workers: 6, cluster.faults: [], reuse: {part: main}}
    arms:
      Instant restart: {method: AllReduceSGD}
      Slow restart: {method: AllReduceSGD}
      Elastic all-reduce: {method: AllReduceSGD(min_workers=2)}
      Elastic all-reduce with momentum: *momentum
      Elastic DiLoCo: {method: "DiLoCo(min_workers=2, local_steps=8)", method.outer_momentum: *outer_momentum}
      Decoupled DiLoCo: {method: DecoupledDiLoCo(local_steps=8), method.outer_momentum: *outer_momentum}
      Asynchronous server: {method: AsyncSGD}
      AD-PSGD: {method: ADPSGD}
    measures:
      throughput: {value: busy_workers / 6, label: fault-free throughput, unit: "%"}
      kept: {value: "ref('throughput', part='main') / throughput", label: throughput kept, unit: "%"}
      added_loss: {value: "ref('final_loss', part='main') - final_loss", label: test loss added by faults}
claims:
  - claim: Elastic all-reduce has over 20% more throughput than slow restarts
    otherwise: Elastic all-reduce has at most 20% more throughput than slow restarts
    measure: throughput
    of: {arm: Elastic all-reduce}
    is: higher
    than: {arm: Slow restart}
    factor: 1.2
  - claim: Elastic and asynchronous methods keep over 95% of the throughput that they have without faults
    headline: true
    measure: kept
    of: &tolerant {part: steady, arm: [Elastic all-reduce, Elastic DiLoCo, Decoupled DiLoCo, Asynchronous server, AD-PSGD]}
    is: higher
    than: 0.95
  - claim: Faults raise the test loss of elastic and asynchronous methods by less than 5%
    measure: final_loss
    of: {<<: *tolerant, part: main}
    is: lower
    than: {part: steady}
    factor: 1.05
  - claim: Elastic all-reduce reaches a lower test loss than slow restarts
    headline: true
    measure: final_loss
    of: {arm: Elastic all-reduce}
    is: lower
    than: {arm: Slow restart}
    negligible: 0.01
  - claim: Elastic all-reduce has more throughput even than instant restarts
    measure: throughput
    of: {arm: Elastic all-reduce}
    is: higher
    than: {arm: Instant restart}
  - claim: Decoupled DiLoCo and AD-PSGD have more throughput than elastic DiLoCo
    measure: throughput
    of: {arm: [Decoupled DiLoCo, AD-PSGD]}
    is: higher
    than: {arm: Elastic DiLoCo}
  - claim: No asynchronous method ends more than one point of accuracy above elastic DiLoCo
    headline: true
    measure: final_accuracy
    of: {arm: [Decoupled DiLoCo, Asynchronous server, AD-PSGD]}
    is: lower
    than: {arm: Elastic DiLoCo}
    margin: -0.01
  - claim: Elastic DiLoCo reaches a lower test loss than elastic all-reduce with momentum
    measure: final_loss
    of: {arm: Elastic DiLoCo}
    is: lower
    than: {arm: Elastic all-reduce with momentum}
    negligible: 0.01
figures:
  preemption:
    title: Throughput and test loss after equal time
    kind: bar
    x: arm
    y: [throughput, final_loss]
  steady: {title: What the faults cost each method, kind: bar, of: {part: steady}, x: arm, y: [throughput, kept, added_loss]}
published:
  - source: Douillard et al. 2026, table 1
    note: Modelled goodput with 1.2 million chips that each fail once a year. Ours also counts time spent communicating as lost.
    measure: throughput
    rows:
      - {label: Data parallelism without elasticity, value: 27%, of: {arm: Slow restart}}
      - {label: Elastic data parallelism, value: 58%, of: {arm: Elastic all-reduce}}
      - {label: Decoupled DiLoCo with 8 learners, value: 88%, of: {arm: Decoupled DiLoCo}}
