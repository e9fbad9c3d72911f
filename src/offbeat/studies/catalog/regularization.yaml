question: Is SGD an implicit regularizer, and is asynchronous SGD?
description: >-
  Methods are compared where they first reach the same training loss, without weight decay.
  {% if has('diagonal', 'diagonal-tuned', 'linear') %}The synthetic task has 40 samples and 100 coefficients, 5 of them nonzero, so many
  solutions fit. A linear model cannot separate full-batch gradient descent (GD), SGD and asynchronous SGD (ASGD),
  because all three stay in the span of the data; it is the control. A diagonal network, with coefficients u² − v²,
  can. GD with delayed gradients separates the effect of delay from that of noise, and GD at a larger learning rate
  separates it from that of the step size.{% endif %} {% if has('real', 'real-equal') %}Full-batch gradient descent (GD), SGD,
  asynchronous SGD (ASGD) and Adam train on {{ problem('real images') }} for up to {{ epochs }} epochs, or longer for
  GD, and are compared at training loss {{ target }}.{% endif %}
notes:
  - >-
    {% if has('diagonal', 'diagonal-tuned', 'linear') %}Each seed draws a new synthetic data set. Relative values are
    ratios to GD with the same data, and with the same learning rate unless it is tuned.{% endif %}
  - >-
    Equal learning rates isolate the effect of gradient noise and staleness. Tuned ones show whether it remains when GD
    may take larger steps.
  - >-
    {% if has('diagonal') %}In the first part the learning rate is an axis, since it sets the strength of the
    noise. Adam uses a tenth of it.{% endif %}
  - >-
    {% if has('diagonal') %}A delay of τ steps should act as a learning rate 2τ + 1 times larger, which is 15 for
    delay 7. The study delay-rule tests this in depth.{% endif %}
  - >-
    {% if has('diagonal', 'diagonal-tuned', 'linear') %}The synthetic task was sized in a pilot on other seeds, so that GD, SGD and ASGD
    all fit the training data.{% endif %}
  - At equal training loss, the train-test gap in loss is the test loss minus a constant.
  - >-
    Values at the target are interpolated between two evaluations, which smooths the noise of single steps. They are less
    accurate if a run reaches the target within its first few evaluations, so avoid far more epochs than the target needs.
  - laptop: >-
      {% if built_in and has('real', 'real-equal') %}The real data is 1,000 MNIST training images (2,000 for testing), and the
      network has one hidden layer of 64 units.{% endif %}
    paper: >-
      {% if built_in and has('real', 'real-equal') %}This study reproduces no single paper. This scale has more seeds and uses
      LeNet-5 on all of MNIST.{% endif %}
seeds: {smoke: 1, quick: 5, default: 10}
first_seed: {quick: 0, laptop: 100}
settings: {method: SGD, workers: 1}
labels: {rate: learning rate}
parts:
  diagonal:
    title: "Diagonal network at equal learning rates, at training loss {{ diagonal_target }}"
    seeds: &diagonal_seeds {smoke: 1, quick: 10, laptop: 30, paper: 100}
    settings: &diagonal
      let: {diagonal_target: {smoke: 0.4, default: 0.001}, duration: {smoke: 2, default: 40}, batch: 2}
      problem: SparseRegression
      problem.seed: "{{ seed }}"
      problem.batch_size: "{{ batch }}"
      optimizer.lr: "{{ rate }}"
      budget.samples: "{{ int(duration / rate) * batch }}"
    arms:
      GD: {let: {batch: 40}}
      SGD: {}
      ASGD (4 workers): {method: AsyncSGD, workers: 4}
      ASGD (8 workers): {method: AsyncSGD, workers: 8}
      Adam: {optimizer: Adam, optimizer.lr: "{{ rate / 10 }}"}
      GD with delay 7: {let: {batch: 40}, delay: 7}
      GD at 15 times the rate:
        let: {batch: 40}
        optimizer.lr: "{{ 15 * rate }}"
        budget.samples: "{{ int(duration / (15 * rate)) * batch }}"
    over:
      rate: {smoke: [0.08], default: [0.02, 0.04, 0.08]}
    measures: &diagonal_measures
      test_loss: {value: "at('loss', 'train_loss', diagonal_target)", label: test loss}
      relative_loss: {value: "test_loss / ref('test_loss', arm='GD')", label: test loss relative to GD}
      l1: {value: "at('l1_norm', 'train_loss', diagonal_target)", label: L1 norm}
      relative_l1: {value: "l1 / ref('l1', arm='GD')", label: L1 norm relative to GD}
      l2: {value: "at('l2_norm', 'train_loss', diagonal_target)", label: L2 norm}
      distance:
        value: at('distance_to_minimum_norm', 'train_loss', diagonal_target)
        label: distance to the minimum-L2-norm solution
  diagonal-tuned:
    title: "Diagonal network at tuned learning rates, at training loss {{ diagonal_target }}"
    seeds: *diagonal_seeds
    settings:
      <<: *diagonal
      optimizer.lr: null
      budget.samples: "{{ int(duration / lr) * batch }}"
    arms:
      GD: {let: {batch: 40}}
      SGD: {}
      ASGD (4 workers): {method: AsyncSGD, workers: 4}
      ASGD (8 workers): {method: AsyncSGD, workers: 8}
    tune:
      over: {optimizer.lr: {smoke: [0.08], default: [0.04, 0.08, 0.16]}}
      by: test_loss
      # Each seed is another data set, with its own largest stable learning rate.
      seeds: {smoke: 1, quick: 3, default: 10}
      extend: {smoke: 0, default: 5}
      refine: &refine {smoke: 0, quick: 0, default: 1}
    measures: *diagonal_measures
  linear:
    title: "Linear model, at training loss {{ linear_target }}"
    settings:
      let: {linear_target: {smoke: 0.4, default: 1.0e-6}, updates: {smoke: 10, default: 2500}, batch: 2}
      problem: SparseRegression(network='linear')
      problem.seed: "{{ seed }}"
      problem.batch_size: "{{ batch }}"
      optimizer.lr: 0.01
      budget.samples: "{{ updates * batch }}"
    arms:
      GD: {let: {batch: 40}}
      SGD: {}
      ASGD (8 workers): {method: AsyncSGD, workers: 8}
      Adam: {optimizer: Adam, optimizer.lr: 0.003}
    measures:
      test_loss: {value: "at('loss', 'train_loss', linear_target)", label: test loss}
      l2: {value: "at('l2_norm', 'train_loss', linear_target)", label: L2 norm}
      distance:
        value: at('distance_to_minimum_norm', 'train_loss', linear_target)
        label: distance to the minimum-L2-norm solution
  real:
    title: "{{ problem('Real data') }} at tuned learning rates, at training loss {{ target }}"
    seeds: &real_seeds {smoke: 1, quick: 5, default: 30}
    settings: &real
      let: {target: {smoke: 2.3, default: 0.05}, epochs: {smoke: 0.2, default: 30}, train_size: {paper: 54000, default: 1000}}
      problem: {smoke: Digits, laptop: "MNIST(network='mlp', limit=2000, validation=0.5)", paper: MNIST}
      problem.batch_size: 16
      budget.epochs: "{{ epochs }}"
      evaluate_every: {smoke: 128, laptop: "{{ max(16, int(epochs * train_size / 60)) }}"}
      evaluate_train: {paper: 54000}
    arms:
      GD:
        full_batch: true
        budget.epochs: {default: "{{ 10 * epochs }}", paper: "{{ 100 * epochs }}"}
        evaluate_every: {laptop: "{{ max(16, int(epochs * train_size / 6)) }}"}
        tune: {optimizer.lr: {smoke: [0.5], default: [0.1, 0.2, 0.4]}}
      SGD: {tune: {optimizer.lr: {smoke: [0.1], default: [0.05, 0.1, 0.2]}}}
      ASGD (8 workers): {method: AsyncSGD, workers: 8}
      Adam: {optimizer: Adam, tune: {optimizer.lr: {smoke: [0.01], default: [0.0005, 0.001, 0.002]}}}
    tune:
      over: {optimizer.lr: {smoke: [0.1], default: [0.0125, 0.025, 0.05]}}
      by: test_loss
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, quick: 2, default: 3}
      refine: *refine
    measures: &real_measures
      test_loss: {value: "at('loss', 'train_loss', target)", label: test loss}
      test_accuracy: {value: "at('accuracy', 'train_loss', target)", label: test accuracy, unit: "%"}
      gap: {value: "at('train_accuracy', 'train_loss', target) - test_accuracy", label: train-test accuracy gap, unit: "%"}
      norm: {value: "at('parameter_norm', 'train_loss', target)", label: parameter norm}
  real-equal:
    title: "{{ problem('Real data') }} at equal learning rates, at training loss {{ target }}"
    seeds: *real_seeds
    settings:
      <<: *real
      optimizer.lr: "{{ rate }}"
    arms:
      GD:
        full_batch: true
        # GD takes one step per epoch, so its budget grows as the learning rate falls.
        budget.epochs: {default: "{{ 1.5 * epochs / rate }}", paper: "{{ 15 * epochs / rate }}"}
        evaluate_every: {laptop: "{{ max(16, int(epochs * train_size / (60 * rate))) }}"}
      SGD: {}
      ASGD (8 workers): {method: AsyncSGD, workers: 8}
    over:
      rate: {smoke: [0.025], default: [0.025, 0.1]}
    exclude: [{arm: ASGD (8 workers), rate: 0.1}]
    measures: *real_measures
entry: {parts: real, settings: {workers: "{{ 1 if serial else 8 }}"}}
claims:
  - claim: On the diagonal network, SGD generalizes better than GD at the same large learning rate
    measure: relative_loss
    of: {arm: SGD, rate: max}
    is: lower
    than: 1
  - claim: On the diagonal network, ASGD generalizes better than GD at the same large learning rate
    headline: true
    measure: relative_loss
    of: {arm: [ASGD (4 workers), ASGD (8 workers)], rate: max}
    is: lower
    than: 1
  - claim: On the diagonal network, delay makes GD generalize worse at the same learning rate
    measure: relative_loss
    of: {arm: GD with delay 7, rate: max}
    is: higher
    than: 1
    negligible: 0.03
  - claim: At the smallest learning rate, delay 7 gives the test loss of undelayed GD at 15 times the rate, within 2%
    headline: true
    measure: relative_loss
    of: {arm: GD with delay 7, rate: min}
    is: close
    than: {arm: GD at 15 times the rate}
    margin: 0.02
  - claim: At equal delay, noise still regularizes, so ASGD with 8 workers generalizes better than GD with delay 7
    headline: true
    measure: relative_loss
    of: {arm: ASGD (8 workers), rate: max}
    is: lower
    than: {arm: GD with delay 7}
    negligible: 0.03
  - claim: On the diagonal network, staleness adds regularization, so ASGD generalizes better than SGD at the same learning rate
    measure: relative_loss
    of: {arm: [ASGD (4 workers), ASGD (8 workers)], rate: max}
    is: lower
    than: {arm: SGD}
  - claim: On the diagonal network, the L1 norm of SGD's solution falls relative to GD's as the learning rate grows
    measure: relative_l1
    of: {arm: SGD}
    is: decreasing
    along: rate
  - claim: On the diagonal network, tuned SGD generalizes better than tuned GD
    headline: true
    measure: test_loss
    of: {part: diagonal-tuned, arm: SGD}
    is: lower
    than: {arm: GD}
  - claim: On the diagonal network, tuned ASGD generalizes better than tuned GD
    measure: test_loss
    of: {part: diagonal-tuned, arm: [ASGD (4 workers), ASGD (8 workers)]}
    is: lower
    than: {arm: GD}
  - claim: On the linear model, GD, SGD and ASGD all find the minimum-norm solution
    measure: distance
    of: {part: linear, arm: [GD, SGD, ASGD (8 workers)]}
    is: lower
    than: 0.01
  - claim: On the linear model, Adam finds a different solution
    measure: distance
    of: {part: linear, arm: Adam}
    is: higher
    than: 0.01
  - claim: "On {{ problem('real data') }}, tuned SGD generalizes better than tuned GD"
    otherwise: "On {{ problem('real data') }}, tuned SGD does not generalize better than tuned GD"
    headline: true
    measure: test_loss
    of: {part: real, arm: SGD}
    is: lower
    than: {arm: GD}
    negligible: 0.01
  - claim: "On {{ problem('real data') }}, tuned ASGD generalizes better than tuned GD"
    headline: true
    measure: test_loss
    of: {part: real, arm: ASGD (8 workers)}
    is: lower
    than: {arm: GD}
    negligible: 0.01
  - claim: "On {{ problem('real data') }}, tuned ASGD generalizes better than tuned SGD"
    headline: true
    measure: test_loss
    of: {part: real, arm: ASGD (8 workers)}
    is: lower
    than: {arm: SGD}
    negligible: 0.01
  - claim: "On {{ problem('real data') }}, tuned SGD generalizes better than tuned Adam"
    measure: test_loss
    of: {part: real, arm: SGD}
    is: lower
    than: {arm: Adam}
  - claim: "On {{ problem('real data') }}, SGD and ASGD reach a smaller parameter norm than Adam"
    measure: norm
    of: {part: real, arm: [SGD, ASGD (8 workers)]}
    is: lower
    than: {arm: Adam}
  - claim: "On {{ problem('real data') }}, SGD generalizes better than GD if both use a learning rate of 0.1"
    headline: true
    measure: test_loss
    of: {part: real-equal, arm: SGD, rate: max}
    is: lower
    than: {arm: GD}
    negligible: 0.01
  - claim: "On {{ problem('real data') }}, ASGD generalizes better than GD if both use a learning rate of 0.025"
    headline: true
    measure: test_loss
    of: {part: real-equal, arm: ASGD (8 workers), rate: min}
    is: lower
    than: {arm: GD}
    negligible: 0.01
  - claim: "On {{ problem('real data') }}, ASGD generalizes better than SGD if both use a learning rate of 0.025"
    measure: test_loss
    of: {part: real-equal, arm: ASGD (8 workers), rate: min}
    is: lower
    than: {arm: SGD}
    negligible: 0.01
figures:
  regularization:
    title: Diagonal network at equal training loss
    caption: Values below 1 mean more regularization than GD. Adam is in the table.
    of: {arm: [GD, SGD, ASGD (4 workers), ASGD (8 workers), GD with delay 7, GD at 15 times the rate]}
    x: rate
    y: [relative_loss, relative_l1]
    log: x
  diagonal-tuned: {title: Diagonal network at tuned learning rates, kind: bar, of: {part: diagonal-tuned}, x: arm, y: [relative_loss, relative_l1]}
  linear: {title: Linear model at equal training loss, kind: bar, of: {part: linear}, x: arm, y: [distance, test_loss]}
  real: {title: "{{ problem('Real data') }} at tuned learning rates", kind: bar, of: {part: real}, x: arm, y: [test_loss, gap, norm]}
  real-equal: {title: "{{ problem('Real data') }} at equal learning rates", kind: bar, of: {part: real-equal}, x: rate, y: [test_loss, gap, norm]}
