question: Does delay compensation recover the accuracy that asynchronous SGD loses?
description: >-
  DC-ASGD corrects a stale gradient with a diagonal Hessian estimate, weighted by a constant lambda (-c) or an
  adaptive one (-a). Both are compared with ASGD, synchronous SGD and serial SGD on the same number of gradients.
  The learning rate drops tenfold at 50% and 75% of training.
notes:
  - quick: "{% if built_in %}Scaled down to a 784-64-10 MLP on Fashion-MNIST for {{ epochs }} epochs.{% endif %}"
    laptop: >-
      {% if built_in %}Scaled down to a 784-64-10 MLP on 16,000 Fashion-MNIST images for {{ epochs }} epochs, by which
      the test error has levelled off.{% endif %}
  - laptop: >-
      Lambda and the learning rate are tuned together for the validation error of each method and number of workers.
      Lambda multiplies a squared gradient, so the paper's value does not carry over to another model.
    paper: >-
      {% if built_in %}The paper's ResNet-20, learning rate and lambdas. We add augmentation, which the paper says it
      did not use. Its 16-worker results are for ImageNet.{% endif %}
  - >-
    {% if has('hessian') %}To test the Hessian estimate, the final model of ASGD with 8 workers takes 7 more steps,
    Δx. The change in one minibatch's gradient g is compared with g⊙g⊙Δx, and with Δx alone, which corresponds to a
    multiple of the identity.{% endif %}
seeds: {smoke: 1, quick: 3, laptop: 10, paper: 3}
first_seed: {quick: 0, laptop: 200}
settings:
  let: {epochs: {smoke: 0.2, quick: 2, laptop: 24, paper: 160}}
  problem: {smoke: Digits, quick: FashionMNIST, laptop: "FashionMNIST(limit=20000, validation=0.2)", paper: CIFAR10(augment=True)}
  problem.network: {laptop: mlp, paper: resnet20-bn}
  problem.batch_size: {smoke: 16, laptop: 64, paper: 128}
  budget.epochs: "{{ epochs }}"
  optimizer.lr: {paper: 0.5}
  schedule: Steps
  evaluate_every: {quick: 1000000, default: 100000000}
  evaluate_train: 0
measures:
  error: {value: 1 - accuracy, label: test error, unit: "%"}
parts:
  main:
    title: Methods by number of workers
    arms:
      ASGD: {method: AsyncSGD, tune: {laptop: {optimizer.lr: [0.025, 0.05]}}}
      DC-ASGD-c: {method: DelayCompensatedSGD, tune: {laptop: {method.strength: [1.0, 4.0]}}}
      DC-ASGD-a: {method: AdaptiveDelayCompensatedSGD, tune: {laptop: {method.strength: [0.5, 2.0, 8.0]}}}
      Synchronous SGD: {method: SyncSGD, tune: {laptop: {optimizer.lr: [0.2, 0.4]}}}
      # The same single-worker runs serve as the baseline for every n.
      Serial SGD: {method: SGD, workers: 1}
    settings: {workers: "{{ n }}"}
    over:
      n: {smoke: [4], default: [4, 8, 16]}
    # Five seeds make it less likely that a setting that often diverges is selected.
    tune:
      laptop:
        over: {optimizer.lr: [0.05, 0.1]}
        by: error
        seeds: {quick: 1, laptop: 5}
        extend: {quick: 2, laptop: 4}
        refine: {quick: 0, laptop: 1}
    measures:
      staleness: {value: staleness_mean, label: mean staleness}
  hessian:
    title: How well g⊙g predicts the change in the gradient
    settings:
      method: AsyncSGD
      workers: 8
      schedule: Constant
      budget.epochs: "{{ trained * epochs }}"
      reuse: {part: main, arm: ASGD, n: {smoke: 4, default: 8}}
    over: {trained: {smoke: [1], default: [0.05, 0.25, 1]}}
    measures:
      outer: {value: stale_error(7).outer_product, label: cosine with g⊙g⊙Δx}
      identity: {value: stale_error(7).identity, label: cosine with Δx}
      advantage: {value: outer - identity, label: difference}
labels: {n: workers, trained: fraction of the epochs}
entry: {by: error}
claims:
  - claim: DC-ASGD-a has lower test error than ASGD with 4, 8 and 16 workers
    otherwise: DC-ASGD-a does not lower the test error of ASGD with every number of workers
    measure: error
    of: {part: main, arm: DC-ASGD-a}
    is: lower
    than: {arm: ASGD}
    negligible: 0.002
  - claim: DC-ASGD-c has lower test error than ASGD with 4, 8 and 16 workers
    measure: error
    of: {part: main, arm: DC-ASGD-c}
    is: lower
    than: {arm: ASGD}
    negligible: 0.002
  - claim: DC-ASGD-a has lower test error than synchronous SGD
    measure: error
    of: {part: main, arm: DC-ASGD-a}
    is: lower
    than: {arm: Synchronous SGD}
    negligible: 0.002
  - claim: With 4 and 8 workers, DC-ASGD-a is less than half a point worse than serial SGD
    measure: error
    of: {part: main, arm: DC-ASGD-a, n: [4, 8]}
    is: lower
    than: {arm: Serial SGD}
    margin: -0.005
  - claim: The error of ASGD grows with the number of workers
    measure: error
    of: {part: main, arm: ASGD}
    is: increasing
    along: n
    negligible: 0.002
  - claim: g⊙g⊙Δx explains most of the change in the gradient, with a cosine above 0.71
    measure: outer
    of: {part: hessian}
    is: higher
    than: 0.71
  - claim: g⊙g predicts the change in the gradient better than a multiple of the identity does
    measure: advantage
    of: {part: hessian}
    is: higher
    than: 0
figures:
  compensation:
    title: Test error against the number of workers
    caption: Serial SGD always has one worker.
    of: {part: main}
    x: n
    y: error
    log: x
  hessian: {title: Two predictions of the change in the gradient, of: {part: hessian}, x: trained, y: [outer, identity], log: x}
published:
  - source: Zheng et al. 2017
    note: Test error of ResNet-20 on CIFAR-10 after 160 epochs. At smaller scales, compare the order of the methods only.
    measure: error
    of: {part: main}
    rows:
      - {label: Serial SGD, value: 8.65%, of: {arm: Serial SGD, n: 4}}
      - {label: "ASGD, 4 workers", value: 9.27%, of: {arm: ASGD, n: 4}}
      - {label: "Synchronous SGD, 4 workers", value: 9.17%, of: {arm: Synchronous SGD, n: 4}}
      - {label: "DC-ASGD-c, 4 workers", value: 8.67%, of: {arm: DC-ASGD-c, n: 4}}
      - {label: "DC-ASGD-a, 4 workers", value: 8.19%, of: {arm: DC-ASGD-a, n: 4}}
      - {label: "ASGD, 8 workers", value: 10.26%, of: {arm: ASGD, n: 8}}
      - {label: "Synchronous SGD, 8 workers", value: 10.10%, of: {arm: Synchronous SGD, n: 8}}
      - {label: "DC-ASGD-c, 8 workers", value: 9.27%, of: {arm: DC-ASGD-c, n: 8}}
      - {label: "DC-ASGD-a, 8 workers", value: 8.57%, of: {arm: DC-ASGD-a, n: 8}}
