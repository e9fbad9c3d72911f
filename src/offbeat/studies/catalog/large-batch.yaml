question: Do LARS and LAMB keep their accuracy as the batch size grows?
description: >-
  The problem is {{ problem('a LeNet on CIFAR-100') }}. Optuna tunes the learning rate, batch size, momentum (beta1
  for AdamW), weight decay and cosine T_max of two baselines: momentum SGD (SGDM) and AdamW. The batch size then grows
  at a fixed number of epochs, with the learning rate either retuned or fixed.{% if has('schedule') %} Another part
  removes the warm-up and the decay.{% endif %}
notes:
  - LARS takes its momentum, weight decay and T_max from SGDM, and LAMB from AdamW.
  - quick: >-
      Runs last {{ epochs }} epochs{% if built_in %}, which is only {{ (epochs * 4500 / 1024) | round }} steps at
      batch size 1024{% endif %}.
    laptop: >-
      Runs last {{ epochs }} epochs{% if built_in %}, which is {{ epochs * 45000 // 64 }} steps at batch size 64,
      {{ epochs * 45000 // 1024 }} at 1024 and {{ epochs * 45000 // 4096 }} at 4096{% endif %}.
  - Every grid of learning rates starts with steps of 2, and is extended while its best value is at an end.
  - >-
    {% if has('largest') %}The part on the largest batch size refines its grid to steps of about 1.2. It takes the
    momentum, weight decay and T_max of the published baselines, whatever the search selects.{% if not built_in %} Those
    were tuned for the study's own problem.{% endif %}{% endif %}
  - By default a run warms up for 10% of its epochs. t_max is the length of the cosine schedule relative to the run.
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
  let: {epochs: {smoke: 0.2, quick: 12, laptop: 20, paper: 150}}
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
labels: {accuracy: test accuracy, problem.batch_size: batch size, shape: schedule}
parts:
  baseline:
    title: Baselines tuned with Optuna
    arms:
      SGDM:
        optimizer: &sgdm "SGD(momentum={{ momentum }})"
        tune:
          optimizer.lr: {low: {default: 0.01, paper: 0.001}, high: 0.2, log: true}
          optimizer.weight_decay: {low: 0.0001, high: 0.01, log: true}
      AdamW:
        optimizer: &adamw "AdamW(betas=[{{ momentum }}, 0.999])"
        tune:
          optimizer.lr: {low: {default: 0.001, paper: 0.0001}, high: 0.02, log: true}
          optimizer.weight_decay: {low: 0.003, high: 0.3, log: true}
    tune:
      trials: {smoke: 1, quick: 12, laptop: 16, paper: 100}
      by: accuracy
      seeds: {smoke: 1, quick: 1, default: 3}
      over:
        problem.batch_size: {low: 32, high: {smoke: 128, quick: 128, default: 256}, log: true}
        momentum: {low: 0.7, high: 0.95}
        t_max: {low: 0.8, high: 1.5}
  growth:
    title: Learning rate tuned for each batch size
    arms: &optimizers
      SGDM:
        optimizer: *sgdm
        reuse: {part: baseline, arm: SGDM}
        tune: {optimizer.lr: {smoke: null, quick: [0.05, 0.1, 0.2], default: [0.025, 0.05, 0.1, 0.2]}}
      AdamW:
        optimizer: *adamw
        reuse: {part: baseline, arm: AdamW}
        tune: {optimizer.lr: {smoke: null, quick: [0.005, 0.01, 0.02], default: [0.0025, 0.005, 0.01]}}
      LARS:
        optimizer: "LARS(momentum={{ momentum }}, trust_coefficient={{ trust }})"
        # Biases use the global learning rate, which short runs would make too large at 0.001.
        let: {trust: {default: 0.02, paper: 0.001}}
        reuse: {part: baseline, arm: SGDM}
        tune: {optimizer.lr: {smoke: null, default: [0.25, 0.5, 1.0]}}
      LAMB:
        optimizer: "LAMB(betas=[{{ momentum }}, 0.999])"
        reuse: {part: baseline, arm: AdamW}
        tune: {optimizer.lr: {smoke: null, quick: [0.02, 0.04, 0.08], default: [0.01, 0.02, 0.04]}}
    over: &batch_sizes
      problem.batch_size: {smoke: [64], quick: [64, 256, 1024], laptop: [64, 256, 1024, 4096], paper: [64, 128, 256, 512, 1024, 2048, 4096, 8192]}
    tune: &search {by: accuracy, seeds: {smoke: 1, quick: 1, default: 3}, extend: {quick: 3, default: 8}}
    measures: &drop
      drop: {value: "ref('accuracy', batch_size='min') - accuracy", label: accuracy lost from the smallest batch size, unit: "%"}
  fixed:
    title: Learning rate tuned for the smallest batch size only
    arms: *optimizers
    over: *batch_sizes
    tune: {<<: *search, at: {batch_size: min}}
    measures: *drop
  schedule:
    title: Learning rate tuned for each schedule, at a large batch size
    arms: *optimizers
    over:
      problem.batch_size: [&large {smoke: 64, laptop: 1024, paper: 8192}]
      shape:
        Warm-up + cosine: {}
        Cosine: {smoke: omit, default: {schedule.warmup_epochs: 0}}
        Constant: {smoke: omit, default: {schedule: Constant, schedule.epochs: null, schedule.warmup_epochs: 0}}
    tune: *search
  largest:
    quick: omit
    laptop:
      title: A finer grid of learning rates at the largest batch size
      settings: {problem.batch_size: 4096}
      # The published baselines, written out because a rerun of their search may select others.
      arms:
        SGDM:
          optimizer: *sgdm
          let: {momentum: 0.736, t_max: 1.46}
          optimizer.weight_decay: 0.000675
          tune: {optimizer.lr: [0.2, 0.4, 0.8]}
        AdamW:
          optimizer: *adamw
          let: {momentum: 0.751, t_max: 1.25}
          optimizer.weight_decay: 0.0297
          tune: {optimizer.lr: [0.01, 0.02, 0.04]}
        LARS:
          optimizer: "LARS(momentum={{ momentum }}, trust_coefficient=0.02)"
          let: {momentum: 0.736, t_max: 1.46}
          optimizer.weight_decay: 0.000675
          tune: {optimizer.lr: [1.0, 2.0, 4.0]}
        LAMB:
          optimizer: "LAMB(betas=[{{ momentum }}, 0.999])"
          let: {momentum: 0.751, t_max: 1.25}
          optimizer.weight_decay: 0.0297
          tune: {optimizer.lr: [0.02, 0.04, 0.08]}
      tune: {by: accuracy, seeds: 3, extend: 8, refine: 2}
entry:
  parts: growth
  settings:
    optimizer: *sgdm
    reuse: {part: baseline, arm: SGDM}
    tune: {optimizer.lr: {smoke: null, default: [0.0125, 0.025, 0.05]}}
claims:
  - claim: At batch size 1024 (8192 at the paper scale), tuned LARS and LAMB are more accurate than tuned momentum SGD
    otherwise: At a large batch size, tuned LARS and LAMB are not both more accurate than tuned momentum SGD
    measure: accuracy
    of: {part: growth, arm: [LARS, LAMB], batch_size: *large}
    is: higher
    than: {arm: SGDM}
    negligible: 0.01
  - claim: From batch size 64 to 1024 (8192 at the paper scale), tuned LARS and LAMB lose less than two points of accuracy
    headline: true
    measure: drop
    of: {part: growth, arm: [LARS, LAMB], batch_size: *large}
    is: lower
    than: 0.02
  - claim: At the largest batch size, tuned LARS is more accurate than tuned momentum SGD
    measure: accuracy
    of:
      quick: {part: growth, arm: LARS, batch_size: max}
      laptop: {part: largest, arm: LARS}
      default: {part: growth, arm: LARS, batch_size: max}
    is: higher
    than: {arm: SGDM}
    negligible: 0.01
  - claim: At the largest batch size, tuned LAMB is more accurate than tuned AdamW
    measure: accuracy
    of:
      quick: {part: growth, arm: LAMB, batch_size: max}
      laptop: {part: largest, arm: LAMB}
      default: {part: growth, arm: LAMB, batch_size: max}
    is: higher
    than: {arm: AdamW}
    negligible: 0.01
  - claim: Without warm-up, LARS and LAMB lose less than one point of accuracy
    measure: accuracy
    of: {part: schedule, arm: [LARS, LAMB], shape: Cosine}
    is: higher
    than: {shape: Warm-up + cosine}
    margin: -0.01
  - claim: With a constant learning rate, LARS and LAMB lose less than one point of accuracy
    headline: true
    measure: accuracy
    of: {part: schedule, arm: [LARS, LAMB], shape: Constant}
    is: higher
    than: {shape: Warm-up + cosine}
    margin: -0.01
  - claim: With a fixed learning rate, AdamW, LARS and LAMB lose less accuracy than momentum SGD
    measure: drop
    of: {part: fixed, arm: [AdamW, LARS, LAMB], batch_size: max}
    is: lower
    than: {arm: SGDM}
  - claim: The SGDM baseline is more accurate than the AdamW baseline
    measure: accuracy
    of: {part: baseline, arm: SGDM}
    is: higher
    than: {arm: AdamW}
figures:
  large-batch: {title: Learning rate tuned for each batch size, of: {part: growth}, x: batch_size, y: [accuracy, train_loss], log: x}
  fixed: {title: Fixed learning rate, of: {part: fixed}, x: batch_size, y: [accuracy, train_loss], log: x}
  schedule: {title: Accuracy with and without a schedule, kind: bar, of: {part: schedule}, x: shape, y: accuracy}
published:
  - source: Politecnico di Torino course project on distributed learning (not peer reviewed)
    note: >-
      Accuracy on all 100 classes after 150 epochs on 80% of the training set. The project multiplies the learning rate by
      √(batch size / 64), warms up for five epochs and decays linearly. Ours retunes it for each batch size.
    measure: accuracy
    rows:
      - {label: SGDM baseline, value: "56.6% (validation, with dropout 0.3)", of: {part: baseline, arm: SGDM}}
      - {label: AdamW baseline, value: 49.9% (validation), of: {part: baseline, arm: AdamW}}
      - {label: "SGDM, batch size 256", value: 43.75%, of: {part: growth, arm: SGDM, batch_size: 256}}
      - {label: "SGDM, batch size 1024", value: 34.53%, of: {part: growth, arm: SGDM, batch_size: 1024}}
      - {label: "AdamW, batch size 256", value: 48.30%, of: {part: growth, arm: AdamW, batch_size: 256}}
      - {label: "AdamW, batch size 1024", value: 46.27%, of: {part: growth, arm: AdamW, batch_size: 1024}}
      - {label: "LARS, batch size 256", value: 44.36%, of: {part: growth, arm: LARS, batch_size: 256}}
      - {label: "LARS, batch size 1024", value: 41.85%, of: {part: growth, arm: LARS, batch_size: 1024}}
      - paper: {label: "LARS, batch size 8192", value: 30.88%, of: {part: growth, arm: LARS, batch_size: 8192}}
      - {label: "LAMB, batch size 256", value: 45.67%, of: {part: growth, arm: LAMB, batch_size: 256}}
      - {label: "LAMB, batch size 1024", value: 45.09%, of: {part: growth, arm: LAMB, batch_size: 1024}}
      - paper: {label: "LAMB, batch size 8192", value: 40.64%, of: {part: growth, arm: LAMB, batch_size: 8192}}
