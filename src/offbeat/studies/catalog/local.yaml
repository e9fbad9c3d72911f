question: How much accuracy do local steps cost, and do post-local SGD, SlowMo or DiLoCo recover it?
description: >-
  The momentum SGD baseline of the large-batch study, here {{ problem('a LeNet on CIFAR-100') }}, is split over
  simulated workers that average their parameters every few steps. All runs process the same number of samples.
  Momentum, weight decay and schedule come from the baseline; learning rates are retuned at every point. The control
  is all-reduce SGD with as many workers and the same batch size per worker.
notes:
  - "Shards are IID.{% if has('methods') %} Post-local SGD switches to local steps halfway through the run.{% endif %}"
  - quick: >-
      Runs last {{ epochs }} epochs, so 8 workers average only {{ (epochs * train_size / (8 * 64 * batch)) | int }}
      times with 64 local steps.
    laptop: >-
      Runs last {{ epochs }} epochs at batch size {{ batch }} per worker, so 8 workers average
      {{ (epochs * train_size / (8 * 64 * batch)) | int }} times with 64 local steps.
  - Every method uses momentum SGD as its inner optimizer. The DiLoCo paper uses AdamW and 500 local steps.
  - quick: >-
      {% if built_in %}Scaled down to the first 10 classes of CIFAR-100 at 16×16 pixels and a LeNet with 8 channels
      instead of 64, without augmentation.{% endif %}
    laptop: >-
      {% if built_in %}Scaled down to CIFAR-100 at 16×16 pixels and a LeNet with 8 channels instead of 64, without
      augmentation. Compare trends with the published numbers, not levels.{% endif %}
    paper: >-
      {% if built_in %}The published network, augmentation and {{ epochs }} epochs. The search ranges are our
      choice.{% endif %}
seeds: {smoke: 1, quick: 3, laptop: 5, paper: 3}
first_seed: {quick: 0, laptop: 200}
settings:
  let:
    epochs: {smoke: 0.2, quick: 12, laptop: 20, paper: 150}
    train_size: {smoke: 1293, quick: 4500, default: 45000}
    batch: {smoke: 32, quick: 32, default: 64}
  problem:
    smoke: Digits
    quick: CIFAR100(num_classes=10, size=16, width=8)
    laptop: CIFAR100(size=16, width=8)
    paper: CIFAR100(augment=True)
  method: SGD
  workers: 1
  budget.epochs: "{{ epochs }}"
  schedule: Cosine
  schedule.epochs: "{{ t_max * epochs }}"
  schedule.warmup_epochs: "{{ epochs / 10 }}"
  evaluate_every: {smoke: 18000, quick: 18000, laptop: 900000, paper: 450000}
  evaluate_train: 1024
labels: {accuracy: test accuracy, method.local_steps: local steps}
measures:
  traffic: {value: bytes / 1e6, label: data sent, unit: MB}
# The baseline must match that of large-batch.yaml.
parts:
  baseline:
    title: Baseline tuned with Optuna
    arms:
      SGDM:
        optimizer: &sgdm "SGD(momentum={{ momentum }})"
        tune:
          optimizer.lr: {low: {default: 0.01, paper: 0.001}, high: 0.2, log: true}
          optimizer.weight_decay: {low: 0.0001, high: 0.01, log: true}
    tune:
      trials: {smoke: 1, quick: 12, laptop: 16, paper: 100}
      by: accuracy
      seeds: {smoke: 1, quick: 1, default: 3}
      over:
        problem.batch_size: {low: 32, high: {smoke: 128, quick: 128, default: 256}, log: true}
        momentum: {low: 0.7, high: 0.95}
        t_max: {low: 0.8, high: 1.5}
  control:
    title: All-reduce SGD by workers
    settings: &control
      reuse: {part: baseline, arm: SGDM}
      optimizer: *sgdm
      problem.batch_size: "{{ batch }}"
      method: AllReduceSGD
    over: {workers: {smoke: [2], laptop: [1, 2, 8], paper: [1, 2, 4, 8]}}
    tune: &search
      over: {optimizer.lr: {smoke: null, laptop: [0.025, 0.05, 0.1], quick: [0.05, 0.1, 0.2], paper: [0.05, 0.1, 0.2]}}
      by: accuracy
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {quick: 2, laptop: 4, default: 8}
  grid:
    title: Local SGD by workers and local steps
    settings: &local {<<: *control, method: LocalSGD}
    over:
      workers: {smoke: [2], laptop: [2, 8], paper: [2, 4, 8]}
      method.local_steps: {smoke: [2], laptop: [4, 16, 64], paper: [4, 8, 16, 32, 64]}
    tune: *search
    measures:
      gap: {value: "ref('accuracy', part='control') - accuracy", label: accuracy lost against all-reduce, unit: "%"}
  methods:
    title: {smoke: Methods, default: "Methods with {{ n }} workers and {{ period }} local steps"}
    settings:
      <<: *local
      workers: "{{ n }}"
      let: {period: {smoke: 2, default: 16}, n: {smoke: 2, default: 8}}
    arms:
      All-reduce: {method: AllReduceSGD}
      Local SGD: {method.local_steps: "{{ period }}"}
      Post-local SGD: {method: "PostLocalSGD(local_steps={{ period }}, switch={{ round(epochs * train_size / (2 * n * batch)) }})"}
      SlowMo:
        method: "SlowMo(inner=LocalSGD(local_steps={{ period }}), period={{ period }})"
        # Tuning the odds m / (1 - m) keeps the momentum m below 1 when the grid is extended.
        method.beta: &outer_momentum "{{ momentum_odds / (1 + momentum_odds) }}"
        tune: &odds {momentum_odds: {smoke: [1.0], default: [1.0, 3.0]}}
      DiLoCo:
        method: "DiLoCo(local_steps={{ period }})"
        method.outer_momentum: *outer_momentum
        tune: *odds
    tune: *search
entry: {parts: methods}
claims:
  - claim: With 8 workers, Local SGD ends less than two points of accuracy below all-reduce SGD
    otherwise: With 8 workers, Local SGD can end two or more points of accuracy below all-reduce SGD
    measure: gap
    of: {part: grid, workers: max}
    is: lower
    than: 0.02
  - claim: With 8 workers, Local SGD ends less than two points of accuracy below a single worker
    measure: accuracy
    of: {part: grid, workers: max}
    is: higher
    than: {part: control, workers: 1}
    margin: -0.02
  - claim: Going from 4 to 64 local steps costs less than two points of accuracy
    measure: accuracy
    of: {part: grid, local_steps: max}
    is: higher
    than: {local_steps: min}
    margin: -0.02
  - claim: Going from 4 to 64 local steps cuts communication more than tenfold
    measure: traffic
    of: {part: grid, local_steps: max}
    is: lower
    than: {local_steps: min}
    factor: 0.1
  - claim: SlowMo and DiLoCo reach a lower training loss than Local SGD
    measure: train_loss
    of: {part: methods, arm: [SlowMo, DiLoCo]}
    is: lower
    than: {arm: Local SGD}
  - claim: SlowMo and DiLoCo are more accurate than Local SGD
    headline: true
    measure: accuracy
    of: {part: methods, arm: [SlowMo, DiLoCo]}
    is: higher
    than: {arm: Local SGD}
    negligible: 0.01
  - claim: Post-local SGD is more accurate than all-reduce SGD
    measure: accuracy
    of: {part: methods, arm: Post-local SGD}
    is: higher
    than: {arm: All-reduce}
    negligible: 0.01
figures:
  local: {title: Local SGD by workers and local steps, of: {part: grid}, x: local_steps, y: [accuracy, gap, traffic], log: [x, traffic]}
  methods: {title: Methods compared, kind: bar, of: {part: methods}, x: arm, y: [accuracy, train_loss, traffic]}
published:
  - source: Politecnico di Torino course project on distributed learning (not peer reviewed)
    note: >-
      Test accuracy on all 100 classes after 150 epochs, at learning rate 0.001 × workers. The project rounds each epoch up
      to whole rounds, which adds up to 31% more samples at 64 local steps.
    measure: accuracy
    rows:
      - {label: One worker, value: 51.53%, of: {part: control, workers: 1}}
      - {label: "2 workers, 4 local steps", value: 51.93%, of: {part: grid, workers: 2, local_steps: 4}}
      - {label: "2 workers, 64 local steps", value: 52.53%, of: {part: grid, workers: 2, local_steps: 64}}
      - paper: {label: "4 workers, 4 local steps", value: 51.10%, of: {part: grid, workers: 4, local_steps: 4}}
      - paper: {label: "4 workers, 64 local steps", value: 51.48%, of: {part: grid, workers: 4, local_steps: 64}}
      - {label: "8 workers, 4 local steps", value: 50.55%, of: {part: grid, workers: 8, local_steps: 4}}
      - {label: "8 workers, 64 local steps", value: 51.47%, of: {part: grid, workers: 8, local_steps: 64}}
  - source: Wang et al., SlowMo, ICLR 2020
    note: Validation accuracy of ResNet-18 on CIFAR-10 with 32 workers and 12 local steps, after 200 epochs.
    measure: accuracy
    of: {part: methods}
    rows:
      - {label: All-reduce, value: 92.66%, of: {arm: All-reduce}}
      - {label: Local SGD, value: 91.73%, of: {arm: Local SGD}}
      - {label: SlowMo, value: 93.20%, of: {arm: SlowMo}}
