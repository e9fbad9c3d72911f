question: How do learning rate schedules change the training time of SGD and asynchronous SGD?
description: >-
  Serial SGD and asynchronous SGD (ASGD) with eight workers train under five schedules. Step decay divides
  the learning rate by 10 at 50% and 75% of the budget. Warm-up is linear over the first sixth. The peak
  learning rate is tuned for each method and schedule, by the time to the target accuracy.
notes:
  - Times are simulated, with lognormal compute times averaging 10 ms and 10 Gbit/s links.
  - The time to the target is its first crossing among 30 evaluations. A run may fall below the target again.
  - laptop: The target set in advance is 81%, which ASGD does not reliably reach. Tuning and the other claims use 78%, chosen afterwards, so they are exploratory.
  - laptop: Scaled down to a network with one hidden layer of 64 units, and 6 epochs of 8,000 Fashion-MNIST images.
    paper: This study reproduces no single paper. This scale trains LeNet-5 on all of Fashion-MNIST for 30 epochs.
seeds: {smoke: 1, laptop: 3, paper: 5}
settings:
  let:
    epochs: {smoke: 0.2, laptop: 6, paper: 30}
    target: {smoke: 0.1, laptop: 0.78, paper: 0.89}
  problem: {smoke: Digits, laptop: "FashionMNIST(network='mlp', limit=10000, validation=0.2)", paper: FashionMNIST}
  budget.epochs: "{{ epochs }}"
  evaluate_every: {smoke: 128}
  evaluate_train: 0
  cluster.bandwidth: 1.25e9
labels: {accuracy: test accuracy, shape: schedule}
measures:
  planned_time:
    laptop: {value: "time_to('accuracy', 0.81)", label: time to 81% accuracy, unit: s}
  time:
    value: time_to('accuracy', target)
    label: {default: time to 78% accuracy, paper: time to 89% accuracy}
    unit: s
parts:
  main:
    title: Methods by schedule
    arms:
      SGD: {method: SGD, workers: 1}
      ASGD: {method: AsyncSGD, workers: 8, tune: {optimizer.lr: {smoke: [0.1], default: [0.0125, 0.025, 0.05]}}}
    over:
      shape:
        Constant: {schedule: Constant}
        Step: {schedule: Steps}
        Cosine: {schedule: Cosine}
        Warm-up: {schedule: Constant, schedule.warmup_epochs: "{{ epochs / 6 }}"}
        Warm-up + cosine: {schedule: Cosine, schedule.warmup_epochs: "{{ epochs / 6 }}"}
    tune:
      over: {optimizer.lr: {smoke: [0.1], default: [0.05, 0.1, 0.2]}}
      by: time
      extend: {smoke: 0, default: 2}
claims:
  - laptop:
      claim: ASGD reaches 81%, the target set in advance, sooner with step or cosine decay than with a constant learning rate
      measure: planned_time
      of: {arm: ASGD, shape: [Step, Cosine]}
      is: lower
      than: {shape: Constant}
  - claim: ASGD reaches the target sooner with step or cosine decay than with a constant learning rate
    measure: time
    of: {arm: ASGD, shape: [Step, Cosine]}
    is: lower
    than: {shape: Constant}
  - claim: SGD reaches the target sooner with step or cosine decay than with a constant learning rate
    measure: time
    of: {arm: SGD, shape: [Step, Cosine]}
    is: lower
    than: {shape: Constant}
  - claim: Adding warm-up to cosine decay shortens the training time of ASGD
    measure: time
    of: {arm: ASGD, shape: Warm-up + cosine}
    is: lower
    than: {shape: Cosine}
  - claim: Under every schedule, ASGD with eight workers needs less than half the time of SGD
    measure: time
    of: {arm: ASGD}
    is: lower
    than: {arm: SGD}
    factor: 0.5
  - claim: For both methods, warm-up with cosine decay ends at a higher accuracy than a constant learning rate
    headline: true
    measure: accuracy
    of: {shape: Warm-up + cosine}
    is: higher
    than: {shape: Constant}
figures:
  schedules: {title: Training time and final accuracy, kind: bar, x: shape, y: [time, accuracy]}
  curves:
    title: Accuracy during training
    kind: curve
    x: epoch
    y: [accuracy]
    panels: [arm]
    limits: {laptop: [65, 86]}
