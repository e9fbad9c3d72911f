question: Do SGD, Adam, AdaGrad and asynchronous SGD reach minima of different shapes?
description: >-
  Every run stops at training loss {{ target }}, because curvature falls as the loss does. Learning rates are
  constant, and tuned for the validation loss at that point. ASGD has 8 workers. Further parts vary the number of
  workers and the learning rate, which affects sharpness as much.
notes:
  - >-
    Normalized sharpness is the mean loss increase when each filter moves by a quarter of its norm
    in a random direction. Unlike the eigenvalue, it does not change when layers are rescaled.
  - >-
    The sensitivity of a coordinate is how fast the gradient's norm grows along it, after each weight is standardized by
    the root mean square of its input. A layer's value is the root mean square over its coordinates.
  - The ball has Euclidean radius 1. All measures of shape use 1,024 training samples.
  - The runs end at points of low loss, not at exact stationary points.
  - >-
    Gradient descent with a fixed delay is stable only while learning rate × eigenvalue < 2 sin(π / (4 delay + 2)).
    We take the mean staleness as the delay. Runs that miss the target loss have no sharpness.
  - laptop: "{% if built_in %}Scaled down to a one-hidden-layer network on the 8×8 digits.{% endif %}"
    paper: "{% if built_in %}LeNet-5 on MNIST. This does not reproduce a particular paper.{% endif %}"
seeds: {smoke: 1, quick: 6, default: 8}
first_seed: {quick: 0, laptop: 100}
settings:
  let:
    target: {smoke: 2.25, laptop: 0.03, paper: 0.003}
    epochs: {smoke: 10, quick: 150, laptop: 500, paper: 150}
  problem: {smoke: "Digits(hidden=8, validation=0.9)", laptop: Digits, paper: MNIST}
  workers: 1
  method: SGD
  budget.epochs: "{{ epochs }}"
  budget.train_loss: "{{ target }}"
  evaluate_train: 1024
  evaluate_every: {smoke: 64, laptop: 384, paper: 12800}
labels: {accuracy: test accuracy, train_loss: training loss, condition: condition number}
measures:
  loss_at_target: {value: "at('loss', 'train_loss', target)", label: held-out loss}
  reached: {quick: "1", default: "1 if best('train_loss') <= target else nan"}
  normalized: {value: reached * sharpness().normalized, label: normalized sharpness}
  eigenvalue: {value: reached * sharpness().top_eigenvalue, label: top Hessian eigenvalue}
  ball: {value: reached * sharpness().gradient_change, label: gradient change over the ball}
  top_ratio: {value: reached * sharpness().top_ratio, label: top direction / ball mean, unit: ×}
  sensitivity: {value: reached * sharpness().max_sensitivity, label: largest layer sensitivity}
parts:
  main:
    title: Tuned optimizers
    measures: {train_loss: {value: train_loss, label: training loss}}
    arms:
      SGD: {}
      Adam: {optimizer: Adam, tune: {optimizer.lr: {smoke: [0.01], default: [0.003, 0.01, 0.03]}}}
      AdaGrad: {optimizer: Adagrad, tune: {optimizer.lr: {smoke: [0.1], default: [0.05, 0.1, 0.2]}}}
      ASGD:
        method: AsyncSGD
        workers: {smoke: 2, default: 8}
        tune: {optimizer.lr: {smoke: [0.2], default: [0.05, 0.1, 0.2]}}
    tune:
      over: {optimizer.lr: {smoke: [0.2], default: [0.1, 0.2, 0.4]}}
      by: loss_at_target
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, quick: 2, default: 3}
  coordinates:
    title: Sensitivity to standardized coordinates at the tuned learning rates
    seeds: {smoke: 1, quick: 6, default: 30}
    settings: {reuse: {part: main}}
    arms: {SGD: {}, Adam: {optimizer: Adam}, AdaGrad: {optimizer: Adagrad}}
    measures:
      first: {value: reached * layer_sensitivity().first, label: sensitivity of the first layer}
      last: {value: reached * layer_sensitivity().last, label: sensitivity of the last layer}
      largest: {value: reached * layer_sensitivity().largest, label: largest layer sensitivity}
  staleness:
    title: ASGD at its tuned learning rate, by number of workers
    measures: {train_loss: {value: train_loss, label: training loss}}
    settings: {method: AsyncSGD, reuse: {part: main, arm: ASGD}}
    over: {workers: {smoke: [1, 2], default: [1, 4, 8]}}
  rates:
    smoke: omit
    default:
      title: SGD and ASGD by learning rate
      seeds: {quick: 3}
      settings: {quick: {let: {epochs: 500}}}
      arms:
        SGD: {}
        ASGD (4 workers): {method: AsyncSGD, workers: 4}
        ASGD (8 workers): {method: AsyncSGD, workers: 8}
      over: {optimizer.lr: [0.025, 0.05, 0.1, 0.2, 0.4, 0.8]}
      exclude: [{arm: ASGD (4 workers), lr: 0.8}, {arm: ASGD (8 workers), lr: [0.4, 0.8]}]
      measures:
        relative: {value: "eigenvalue / ref('eigenvalue', arm='SGD')", label: top eigenvalue relative to SGD}
        stability:
          value: lr * eigenvalue / (2 * sin(pi / (4 * staleness_mean + 2)))
          label: top eigenvalue / stability limit
  adaptive:
    smoke: omit
    default:
      title: Adam and AdaGrad by learning rate
      seeds: {quick: 3}
      settings: {quick: {let: {epochs: 500}}}
      arms:
        Adam: {optimizer: Adam}
        AdaGrad: {optimizer: Adagrad}
      over: {optimizer.lr: [0.001, 0.003, 0.01, 0.03, 0.1, 0.3]}
      exclude: [{arm: Adam, lr: [0.1, 0.3]}, {arm: AdaGrad, lr: [0.001, 0.003, 0.01]}]
  isotropy:
    smoke: omit
    default:
      title: Least squares, whose Hessian is known
      settings: {problem: "LeastSquares(samples=1024, condition={{ condition }})", budget.train_loss: null, budget.epochs: 20}
      over: {condition: [1.0, 3.0, 10.0, 100.0, 10000.0]}
      measures:
        top_ratio: {value: sharpness().top_ratio, label: top direction / ball mean, unit: ×}
entry: {parts: main, by: normalized, settings: {workers: "{{ 1 if serial else 8 }}"}}
claims:
  - claim: Tuned Adam and AdaGrad reach sharper minima than SGD, after normalizing for parameter scale
    otherwise: Tuned Adam and AdaGrad do not both reach sharper minima than SGD, after normalizing for parameter scale
    measure: normalized
    of: {arm: [Adam, AdaGrad]}
    is: higher
    than: {arm: SGD}
  - claim: Tuned Adam and AdaGrad reach a larger top Hessian eigenvalue than SGD
    measure: eigenvalue
    of: {arm: [Adam, AdaGrad]}
    is: higher
    than: {arm: SGD}
  - claim: Per standardized coordinate of the most sensitive layer, the gradient changes less for tuned Adam and AdaGrad than for SGD
    headline: true
    measure: largest
    of: {part: coordinates, arm: [Adam, AdaGrad]}
    is: lower
    than: {arm: SGD}
  - claim: Tuned ASGD reaches a smaller top eigenvalue than tuned SGD
    measure: eigenvalue
    of: {arm: ASGD}
    is: lower
    than: {arm: SGD}
  - claim: At the learning rate tuned for 8 workers, more asynchronous workers lower the top eigenvalue
    measure: eigenvalue
    of: {part: staleness}
    is: decreasing
    along: workers
  - claim: At learning rate 0.1, eight asynchronous workers lower the top eigenvalue
    headline: true
    measure: relative
    of: {part: rates, arm: ASGD (8 workers), lr: 0.1}
    is: lower
    than: 1
  - claim: At learning rate 0.025, eight asynchronous workers change the top eigenvalue by less than 10%
    headline: true
    measure: relative
    of: {part: rates, arm: ASGD (8 workers), lr: min}
    is: close
    than: 1
    margin: 0.1
  - claim: Without staleness, a larger learning rate lowers the top eigenvalue
    headline: true
    measure: eigenvalue
    of: {part: rates, arm: SGD, lr: [0.025, 0.05, 0.1, 0.2, 0.4]}
    is: decreasing
    along: lr
  - claim: Up to learning rate 0.1, every method ends below the stability limit of delayed gradient descent
    measure: stability
    of: {part: rates, lr: [0.025, 0.05, 0.1]}
    is: lower
    than: 1
  - claim: The minima are isotropic, so a mean over a ball describes every direction
    measure: top_ratio
    of: {part: main}
    is: lower
    than: 2
  - claim: On least squares with a condition number up to 3, a mean over a ball describes every direction
    measure: top_ratio
    of: {part: isotropy, condition: [1.0, 3.0]}
    is: lower
    than: 2
figures:
  minima:
    title: Shape of the minimum at equal training loss
    kind: bar
    x: arm
    y: [normalized, eigenvalue, ball, sensitivity, parameter_norm, accuracy]
  coordinates:
    title: How fast the gradient changes per standardized coordinate
    kind: paired
    of: {part: coordinates}
    x: arm
    y: [first, last, largest]
    log: y
  staleness:
    title: The effect of staleness alone
    caption: One worker is serial SGD.
    of: {part: staleness}
    x: workers
    y: [eigenvalue, normalized, accuracy]
  rates:
    smoke: omit
    default: {title: Sharpness against the learning rate, of: {part: rates}, x: lr, y: [eigenvalue, stability, normalized], log: x}
  adaptive:
    smoke: omit
    default: {title: Adam and AdaGrad by learning rate, of: {part: adaptive}, x: lr, y: [eigenvalue, normalized], log: x}
  isotropy:
    smoke: omit
    default: {title: Where a mean over a ball is valid, of: {part: isotropy}, x: condition, y: top_ratio, log: x}
