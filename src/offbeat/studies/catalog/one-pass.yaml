question: Does one pass of averaged asynchronous SGD match several passes of SGD?
description: >-
  Averaged ASGD has {{ setting('workers') }} asynchronous workers and returns the mean of the server's iterates over
  the last part of its only pass. That fraction is tuned together with the learning rate and the decay of Xu's
  schedule. Averaged SGD does the same with one worker. The baselines, serial SGD and ASGD, return the last iterate of
  a tuned cosine schedule.
notes:
  - "{% if built_in %}The neural network is trained on all of MNIST, and logistic regression on all of a9a.{% endif %}"
  - >-
    {% if built_in %}One plain pass already solves a9a, so an ill-conditioned least-squares problem is added as a
    harder convex task.{% endif %}
  - Times are simulated, with lognormal compute times averaging 10 ms and 10 Gbit/s links.
  - laptop: "{% if built_in %}The network has one hidden layer of 64 units.{% endif %}"
    paper: >-
      {% if built_in %}The speech data and settings of You and Xu 2014 are unavailable. This scale uses LeNet-5 and
      more passes.{% endif %}
seeds: {smoke: 1, quick: 3, default: 20}
first_seed: {quick: 0, laptop: 200}
settings:
  let: {train_size: {smoke: 64, default: 54000}, batch: {smoke: 16, default: 64}}
  problem: {smoke: Digits, laptop: "MNIST(network='mlp')", paper: MNIST}
  problem.batch_size: "{{ batch }}"
  workers: 4
  budget.epochs: {smoke: "{{ passes / 20 }}", default: "{{ passes }}"}
  evaluate_every: 1000000
  evaluate_train: 0
  cluster.bandwidth: 1.25e9
labels: {accuracy: test accuracy, loss: test loss}
parts:
  main:
    title: One averaged pass and several plain passes
    arms:
      Averaged ASGD: &averaged
        method: AveragedAsyncSGD
        method.start: &start "{{ int(max(0, 1 - averaged) * (updates or train_size / batch)) }}"
        schedule: XuSchedule
        tune:
          schedule.decay: {smoke: [1.0e-5], quick: [0.0], default: [0.0, 1.0e-5, 1.0e-4]}
          averaged: {smoke: [0.5], default: [0.0625, 0.25, 1.0]}
      Averaged SGD: {smoke: omit, default: {<<: *averaged, workers: 1}}
      ASGD: {method: AsyncSGD, schedule: Cosine}
      SGD: {method: SGD, workers: 1, schedule: Cosine}
    over:
      model: &models
        Neural network: {let: {updates: 0}}
        Logistic regression:
          problem: {smoke: Digits, default: "LIBSVM(name='a9a', batch_size=32)"}
          let: {updates: {smoke: 4, default: 915}}
        Least squares:
          smoke: omit
          default:
            problem: LeastSquares(dimension=100, samples=32000, condition=300.0, noise=0.1, batch_size=32)
            let: {updates: 1000}
      passes: {default: [1, 3], paper: [1, 8]}
    exclude: [{arm: [Averaged ASGD, {smoke: omit, default: Averaged SGD}], passes: max}]
    tune:
      over: {optimizer.lr: {smoke: [0.1], default: [0.1, 0.2, 0.4]}}
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, quick: 2, default: 4}
    measures:
      speedup: {value: "ref('seconds', arm='ASGD', passes='max') / seconds", label: speedup over multi-pass ASGD, unit: ×}
  averaging:
    title: The averaged run, with other ways to form the final model
    settings: {schedule: XuSchedule, let: {passes: 1}, reuse: {part: main, arm: Averaged ASGD, passes: 1}}
    arms:
      Averaged ASGD: {method: AveragedAsyncSGD, method.start: *start}
      Averaged from step 0: {method: AveragedAsyncSGD, method.start: 0}
      Last iterate: {method: AsyncSGD}
    over: {model: *models}
claims:
  - claim: On a neural network, one averaged pass comes within 2% of the test loss of several passes of SGD or ASGD
    otherwise: On a neural network, one averaged pass falls short of several passes by more than 2% in test loss
    measure: loss
    of: {arm: [SGD, ASGD], model: Neural network, passes: max}
    is: higher
    than: {arm: Averaged ASGD, passes: 1}
    factor: 0.98
  - claim: On logistic regression, one averaged pass comes within 2% of the test loss of several passes of SGD or ASGD
    headline: true
    measure: loss
    of: {arm: [SGD, ASGD], model: Logistic regression, passes: max}
    is: higher
    than: {arm: Averaged ASGD, passes: 1}
    factor: 0.98
  - claim: On least squares, one plain pass falls short of several by more than 2%
    headline: true
    measure: loss
    of: {arm: ASGD, model: Least squares, passes: 1}
    is: higher
    than: {passes: max}
    factor: 1.02
  - claim: On least squares, one averaged pass comes within 2% of the loss of several passes of ASGD
    headline: true
    measure: loss
    of: {arm: ASGD, model: Least squares, passes: max}
    is: higher
    than: {arm: Averaged ASGD, passes: 1}
    factor: 0.98
  - claim: The average has a lower loss than the last iterate of the same run
    measure: loss
    of: {part: averaging, arm: Averaged ASGD}
    is: lower
    than: {arm: Last iterate}
  - claim: In one pass of ASGD, averaging gives a lower loss than cosine decay
    measure: loss
    of: {arm: Averaged ASGD, passes: 1}
    is: lower
    than: {arm: ASGD}
  - claim: Without staleness, one averaged pass of the neural network comes within 2% of the test loss of several passes
    measure: loss
    of: {arm: SGD, model: Neural network, passes: max}
    is: higher
    than: {arm: Averaged SGD, passes: 1}
    factor: 0.98
  - claim: On the neural network, averaging from the first step is worse than starting later
    measure: loss
    of: {part: averaging, arm: Averaged from step 0, model: Neural network}
    is: higher
    than: {arm: Averaged ASGD}
figures:
  one-pass: {title: Test loss by number of passes, kind: bar, x: passes, y: [loss], panels: [model], log: y}
  averaging: {title: What averaging contributes, kind: bar, of: {part: averaging}, x: model, y: [loss], log: y}
published:
  - source: You and Xu 2014, abstract
    note: A speech model on which one averaged pass about matched several passes of ASGD. Its settings are not available.
    rows: [{label: Reduction in training time, value: 6.3×}]
