question: How do learning rate schedules change the training time of SGD and asynchronous SGD?
description: >-
  Serial SGD and asynchronous SGD (ASGD) with eight workers train under five schedules. Step decay divides
  the learning rate by 10 at 50% and 75% of the budget. Warm-up is linear over the first sixth. The peak
  learning rate is tuned for each method and schedule.
notes:
  - Times are simulated, with lognormal compute times averaging 10 ms and 10 Gbit/s links.
  - >-
    Learning rates are tuned for the final validation loss. Each method's target is 2% above the test loss at which it
    ends with a constant learning rate, averaged over the last three evaluations of the same seed.
  - quick: >-
      {% if built_in %}Scaled down to a network with one hidden layer of 64 units, and {{ epochs }} epochs of 8,000
      Fashion-MNIST images.{% endif %}
    laptop: >-
      {% if built_in %}A network with one hidden layer of 64 units, trained on all of Fashion-MNIST for {{ epochs }}
      epochs.{% endif %}
    paper: >-
      {% if built_in %}This study reproduces no single paper. This scale trains LeNet-5 on all of Fashion-MNIST for
      {{ epochs }} epochs.{% endif %}
seeds: {smoke: 1, quick: 3, default: 8}
first_seed: {quick: 0, laptop: 100}
settings:
  let:
    epochs: {smoke: 0.2, quick: 6, laptop: 12, paper: 30}
  problem:
    smoke: Digits
    quick: FashionMNIST(network='mlp', limit=10000, validation=0.2)
    laptop: FashionMNIST(network='mlp')
    paper: FashionMNIST
  budget.epochs: "{{ epochs }}"
  evaluate_every: {smoke: 128}
  evaluate_train: 0
  cluster.bandwidth: 1.25e9
labels: {accuracy: test accuracy, loss: test loss, shape: schedule}
measures:
  final_loss: {value: "tail('loss', 3)", label: test loss}
  time: {value: "time_to('loss', 1.02 * ref('final_loss', shape='Constant'))", label: time to the method's target, unit: s}
  common_time:
    value: time_to('loss', 1.02 * ref('final_loss', arm='ASGD', shape='Constant'))
    label: time to ASGD's target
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
      by: final_loss
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, quick: 2, default: 3}
      refine: {smoke: 0, quick: 0, default: 1}
entry: {by: common_time, settings: {workers: "{{ 1 if serial else 8 }}"}}
claims:
  - claim: ASGD reaches the target sooner with step or cosine decay than with a constant learning rate
    otherwise: Step and cosine decay do not both shorten the time that ASGD needs to reach the target
    measure: time
    of: {arm: ASGD, shape: [Step, Cosine]}
    is: lower
    than: {shape: Constant}
  - claim: SGD reaches the target sooner with step or cosine decay than with a constant learning rate
    headline: true
    measure: time
    of: {arm: SGD, shape: [Step, Cosine]}
    is: lower
    than: {shape: Constant}
  - claim: Adding warm-up to cosine decay shortens the training time of ASGD
    measure: time
    of: {arm: ASGD, shape: Warm-up + cosine}
    is: lower
    than: {shape: Cosine}
  - claim: Adding warm-up to cosine decay shortens the training time of SGD
    measure: time
    of: {arm: SGD, shape: Warm-up + cosine}
    is: lower
    than: {shape: Cosine}
  - claim: Under every schedule, ASGD with eight workers needs less than half the time of SGD to reach the same target
    measure: common_time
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
    limits: {quick: [65, 86], laptop: [75, 90]}
