question: Does a gradient delay of τ steps act as a learning rate 2τ + 1 times larger?
description: >-
  Runs are compared at equal effective rate, which is the learning rate times 2τ + 1, divided by
  1 − β with momentum β. If the rule holds, the delay changes nothing else. It is tested on the largest
  learning rate that trains, the sharpness at which training settles, and the implicit bias. For
  asynchronous SGD (ASGD) with n workers, τ is the mean staleness n − 1.
notes:
  - >-
    On a quadratic of curvature λ, gradient descent (GD) with delay τ is stable below the learning rate
    2 sin(π / (4τ + 2)) / λ. For τ ≥ 1, that is 1.5 to 1.57 times what the rule allows, so the
    claims on stability allow a factor of two around 1.5. That range also contains the common rule τ + 1, so a
    separate claim compares the two.
  - >-
    {% if has('stability', 'large') %}A run trains if its final fit score is at least three quarters of the best over
    all rates. The largest such rate is unknown if it is the last of the grid; shift the grid with --set rate_scale.
    Adam's learning rate is 0.03 times that of SGD. The warm-up lasts a quarter of the run.{% endif %}
  - >-
    Compute times of ASGD vary by 20%, unless they are exponential. The straggler is 10 times
    slower.{% if has('sharpness') %} In the part on sharpness, each worker's batch is its whole shard.{% endif %}
  - >-
    {% if has('bias') %}With momentum, the first-order bias is that of GD at (1 + β) / (1 − β) + 2τ times the rate lr
    / (1 − β). The part on bias uses this factor.{% endif %}
  - quick: >-
      {% if built_in and has('sharpness') %}Stability uses the 8×8 digits, and both parts on sharpness use
      {{ train_size }} CIFAR-10 images of 16×16 pixels.{% endif %}
    default: >-
      {% if built_in and has('sharpness') %}Stability uses a one-hidden-layer network on Fashion-MNIST. Sharpness
      under delay uses Cohen et al.'s network on {{ train_size }} CIFAR-10 images of 16×16 pixels.{% endif %}
seeds: {smoke: 1, quick: 3, laptop: 5, paper: 10}
first_seed: {quick: 0, default: 100}
settings:
  let: {lag: 0, beta: 0, delayed: true}
  method: SGD
  workers: 1
labels: {rate: effective rate, duration: learning rate × steps}
parts:
  stability:
    title: The largest effective rate that trains
    settings: &steps
      let: {updates: &updates {smoke: 8, quick: 600, default: 4000}, batch: 32, rate_scale: 1}
      problem: {smoke: Digits, quick: Digits, default: "FashionMNIST(network='mlp', test_limit=1000)"}
      problem.batch_size: "{{ batch }}"
      optimizer.lr: "{{ rate_scale * rate * unit / (2 * lag + 1) }}"
      budget.samples: "{{ updates * batch }}"
      evaluate_every: "{{ updates * batch // 8 }}"
    arms:
      SGD: {let: {unit: 1}}
      Momentum 0.9: &momentum {smoke: omit, default: {optimizer: SGD(momentum=0.9), let: {unit: 0.1}}}
      Adam: {smoke: omit, default: {optimizer: Adam, let: {unit: 0.03}}}
      SGD with warm-up: {smoke: omit, default: {schedule: Constant, schedule.warmup: "{{ updates * batch // 4 }}", let: {unit: 1}}}
    over:
      staleness:
        no delay: {}
        delay 1: {smoke: omit, default: &one {delay: 1, let: {lag: 1}}}
        delay 7: {smoke: omit, default: &seven {delay: 7, let: {lag: 7}}}
        delay 31: {smoke: omit, quick: omit, default: {delay: 31, let: {lag: 31}}}
        8 workers: &eight {method: AsyncSGD, workers: 8, let: {lag: 7}}
        32 workers: {smoke: omit, quick: omit, default: {method: AsyncSGD, workers: 32, let: {lag: 31}}}
        8 workers, exponential: {smoke: omit, default: {<<: *eight, cluster.compute: Exponential}}
        8 workers, straggler: {smoke: omit, default: {<<: *eight, cluster.slow: {0: 10}}}
      rate: &rates
        smoke: [0.1]
        quick: [0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 51.2]
        default: [0.1, 0.14, 0.2, 0.28, 0.4, 0.57, 0.8, 1.13, 1.6, 2.26, 3.2, 4.53, 6.4, 9.05, 12.8, 25.6]
    exclude:
      smoke: omit
      default: [{arm: SGD with warm-up, staleness: [delay 1, {quick: omit, default: 32 workers}, "8 workers, exponential", "8 workers, straggler"]}]
    measures: &limits
      fit: {value: "max(0, tail('train_fit_score'))", label: final fit score, unit: "%"}
      best_fit: {value: "max(across('fit', 'rate'))", label: best fit score of any rate, unit: "%"}
      limit:
        value: >-
          nan if best_fit == 0 or ref('fit', rate='max') >= 0.75 * best_fit
          else rate_scale * largest('rate', 'fit >= 0.75 * best_fit')
        label: largest effective rate that trains
      error: {value: "log2(limit / ref('limit', staleness='no delay'))", label: log₂ of the limit over the rule's prediction}
      lead:
        value: abs(error - log2((2 * lag + 1) / (lag + 1))) - abs(error)
        label: log₂ error of the rule τ + 1 minus that of 2τ + 1
      plain_error:
        value: log2(limit / ref('limit', arm='SGD', staleness='no delay'))
        label: log₂ of the limit over that of plain SGD without delay
  large:
    title: Fit against the effective rate with a large batch, where curvature rather than noise sets the limit
    settings:
      <<: *steps
      let: {updates: *updates, large_batch: {smoke: 32, quick: 128, default: 256}, rate_scale: 1}
      problem.batch_size: "{{ large_batch }}"
      budget.samples: "{{ updates * large_batch }}"
      evaluate_every: "{{ updates * large_batch // 8 }}"
    arms: {SGD: {let: {unit: 1}}, Momentum 0.9: *momentum}
    over:
      staleness: {no delay: {}, delay 1: {smoke: omit, default: *one}, delay 7: {smoke: omit, default: *seven}, 8 workers: {smoke: omit, default: *eight}}
      rate: *rates
    measures: *limits
  edge:
    title: The edge of stability without delay, in the setting of Cohen et al.
    seeds: {smoke: 1, default: 3}
    settings: &cohen
      let: {edge_rate: {quick: 0.1, default: 0.01}, edge_steps: {smoke: 2, quick: 300, default: 9000}}
      problem:
        smoke: Digits(hidden=2)
        quick: &tiny CIFAR10(network='tanh-mlp', squared_loss=True, batches=1, limit=200, size=16, validation=0)
        default: CIFAR10(network='tanh-mlp', squared_loss=True, batches=1, limit=5000, validation=0, test_limit=1000)
      full_batch: true
      optimizer.lr: "{{ edge_rate / (2 * lag + 1) }}"
      budget.epochs: "{{ edge_steps * (2 * lag + 1) }}"
    measures:
      eigenvalue: &eigenvalue {value: curvature(5000).top_eigenvalue, label: top Hessian eigenvalue}
      over_limit: {value: eigenvalue * edge_rate / 2, label: sharpness over the stability limit}
      final_fit: {value: train_fit_score, label: final fit score, unit: "%"}
  delayed_edge:
    title: The same setting with delay 1 at a third of the learning rate, on one seed
    seeds: 1
    settings: *cohen
    arms: {Delay 1: *one}
    measures:
      eigenvalue: *eigenvalue
      over_rule: {value: eigenvalue * edge_rate / 2, label: sharpness over 2 / effective rate}
      over_limit: {value: over_rule / 1.5, label: sharpness over the stability limit}
      final_fit: {value: train_fit_score, label: final fit score, unit: "%"}
  sharpness:
    title: The sharpness at which training settles
    settings:
      let: {sharpness_rate: {quick: 0.1, default: 0.05}, shards: 1, train_size: {quick: 200, default: 1000}}
      problem:
        smoke: Digits(hidden=2)
        quick: *tiny
        default: CIFAR10(network='tanh-mlp', squared_loss=True, batches=1, limit=1000, size=16, validation=0)
      full_batch: true
      optimizer.lr: "{{ sharpness_rate * (1 - beta) / (2 * lag + 1) }}"
      budget.epochs: "{{ round(duration / sharpness_rate * (2 * lag + 1) / shards) }}"
    arms:
      GD: {}
      Delay 1: *one
      Delay 3: {smoke: omit, default: {delay: 3, let: {lag: 3}}}
      Delay 7: {smoke: omit, quick: omit, default: *seven}
      GD at delay 3's rate: {smoke: omit, default: {let: {lag: 3, delayed: false}}}
      Momentum: {smoke: omit, default: {optimizer: SGD(momentum=0.9), let: {beta: 0.9}}}
      Momentum, delay 1: {smoke: omit, default: {optimizer: SGD(momentum=0.9), delay: 1, let: {lag: 1, beta: 0.9}}}
      Delay 3, quarter batches:
        smoke: omit
        default: {delay: 3, full_batch: false, problem.batch_size: "{{ train_size // 4 }}", let: {lag: 3, shards: 4}}
      4 workers: {smoke: omit, default: &four {method: AsyncSGD, workers: 4, let: {lag: 3, shards: 4}}}
      4 workers, exponential: {smoke: omit, default: {<<: *four, cluster.compute: Exponential}}
    over:
      duration: {smoke: [0.05], quick: [15, 25], default: [20, 40, 60]}
    measures:
      eigenvalue: *eigenvalue
      over_rule: {value: eigenvalue * sharpness_rate / 2, label: sharpness over 2 / effective rate}
      over_limit:
        value: over_rule / (2 * lag + 1) / (sin(pi / (4 * lag + 2)) if lag and delayed else (1 + beta) / (1 - beta))
        label: sharpness over the stability limit
      over_gd: {value: "log2(eigenvalue / ref('eigenvalue', arm='GD'))", label: log₂ of the sharpness over GD's}
      final_fit: {value: train_fit_score, label: final fit score, unit: "%"}
  flow:
    title: The reference for the bias, which is GD on a diagonal network at a rate near zero
    seeds: &many {smoke: 1, quick: 5, laptop: 30, paper: 100}
    settings: &diagonal
      let: {target: {smoke: 0.45, default: 0.001}, length: {smoke: 0.6, default: 40}, size: 40, factor: 1}
      problem: SparseRegression
      problem.seed: "{{ seed }}"
      problem.batch_size: "{{ size }}"
      optimizer.lr: "{{ rate * (1 - beta) / factor }}"
      budget.samples: "{{ int(length / rate * factor) * size }}"
    over: {rate: {smoke: [0.1], default: [0.005]}}
    measures:
      test_loss: &test_loss {value: "at('loss', 'train_loss', target) if best('train_loss') <= target else inf", label: test loss}
      l1: &l1 {value: "at('l1_norm', 'train_loss', target)", label: L1 norm}
  bias:
    title: The implicit bias on a diagonal network, at equal training loss
    seeds: *many
    settings: *diagonal
    arms:
      GD: {}
      Delay 1: {delay: 1, let: {factor: 3}}
      Delay 7: {smoke: omit, default: {delay: 7, let: {factor: 15}}}
      GD at delay 7's rate: {smoke: omit, default: {let: {factor: 15}}}
      Momentum: {smoke: omit, default: {optimizer: SGD(momentum=0.9), let: {beta: 0.9, factor: 19}}}
      Momentum, delay 7: {smoke: omit, default: {optimizer: SGD(momentum=0.9), delay: 7, let: {beta: 0.9, factor: 33}}}
      8 workers, batch 1: {smoke: omit, default: &noisy {method: AsyncSGD, workers: 8, let: {factor: 15, size: 1}}}
      8 workers, exponential: {smoke: omit, default: {<<: *noisy, cluster.compute: Exponential}}
      Delay 7, batch 1: {smoke: omit, default: {delay: 7, let: {factor: 15, size: 1}}}
      SGD at their rate, batch 1: {smoke: omit, default: {let: {factor: 15, size: 1}}}
      SGD, batch 1: {smoke: omit, default: {let: {size: 1}}}
      SGD, batch 15: {smoke: omit, default: {let: {size: 15}}}
    over:
      rate: {smoke: [0.3], quick: [0.3, 1.2], default: [0.15, 0.3, 0.6, 1.2]}
    measures:
      test_loss: *test_loss
      l1: *l1
      excess: {value: "test_loss / ref('test_loss', part='flow', rate='min') - 1", label: test loss above gradient flow, unit: "%"}
      fits: {value: 1 if best('train_loss') <= target else 0, label: runs that fit the data, unit: "%"}
entry: null
claims:
  # The limit is the same at every rate, so these claims select one.
  - claim: The largest learning rate of asynchronous SGD is 0.75 to 3 times the one that the 2τ + 1 rule predicts
    otherwise: The largest learning rate of asynchronous SGD is not always within 0.75 to 3 times the one that the 2τ + 1 rule predicts
    measure: error
    of: {arm: SGD, staleness: [8 workers, {quick: omit, default: 32 workers}], rate: min}
    <<: &predicted {is: close, than: 0.585, margin: 1}
  - claim: The rule predicts the largest learning rate of SGD with a constant delay
    measure: error
    of: {arm: SGD, staleness: [delay 1, delay 7, {quick: omit, default: delay 31}], rate: min}
    <<: *predicted
  - claim: The rule predicts the largest learning rate of SGD with a warm-up
    measure: error
    of: {arm: SGD with warm-up, staleness: [delay 7, {quick: omit, default: delay 31}, 8 workers], rate: min}
    <<: *predicted
  - claim: The rule predicts the largest learning rate of SGD when staleness varies widely
    measure: error
    of: {arm: SGD, staleness: ["8 workers, exponential", "8 workers, straggler"], rate: min}
    <<: *predicted
  - claim: Dividing the learning rate by 2τ + 1 predicts the limit of SGD better than dividing it by τ + 1
    headline: true
    measure: lead
    of: {arm: SGD, staleness: [delay 7, 8 workers, {quick: omit, default: delay 31}, {quick: omit, default: 32 workers}], rate: min}
    is: higher
    than: 0
  - claim: For SGD, the rule is safe, as the limit is at least 0.8 times the predicted one at every staleness
    measure: error
    of: {arm: SGD, rate: min}
    is: higher
    than: -0.32
  - quick: omit
    smoke: omit
    default:
      claim: From 8 to 32 workers, the limit falls in proportion to 2τ + 1, within a factor of 1.6
      measure: error
      of: {arm: SGD, staleness: 32 workers, rate: min}
      is: close
      than: {staleness: 8 workers}
      margin: 0.68
  - claim: The rule predicts the largest learning rate with momentum
    headline: true
    measure: error
    of: {arm: Momentum 0.9, staleness: [delay 1, delay 7, 8 workers, {quick: omit, default: 32 workers}], rate: min}
    <<: *predicted
  - {claim: The rule predicts the largest learning rate of SGD with a large batch, measure: error, of: &large {part: large, arm: SGD, staleness: [delay 1, delay 7, 8 workers], rate: min}, <<: *predicted}
  - {claim: The rule predicts the largest learning rate with momentum and a large batch, headline: true, measure: error, of: {<<: *large, arm: Momentum 0.9}, <<: *predicted}
  - claim: The rule predicts the largest learning rate with a large batch and momentum, starting from 1 − β times the limit of plain SGD
    measure: plain_error
    of: {<<: *large, arm: Momentum 0.9}
    <<: *predicted
  - {claim: The rule predicts the largest learning rate of Adam, measure: error, of: {arm: Adam, staleness: [delay 1, delay 7, 8 workers], rate: min}, <<: *predicted}
  - {claim: "The runs are long enough to tell, as some rate removes half of the loss at every staleness", measure: best_fit, of: {rate: min}, is: higher, than: 0.5}
  - {claim: "Without delay, sharpness ends within 10% of 2 / learning rate", measure: over_limit, of: {part: edge}, is: close, than: 1, margin: 0.1}
  - claim: With a constant delay, sharpness settles within 20% of the stability limit
    headline: true
    measure: over_limit
    of: &settled {part: sharpness, arm: [GD, Delay 1, Delay 3, {quick: omit, default: Delay 7}], duration: {quick: max, default: [40, 60]}}
    <<: &near {is: close, than: 1, margin: 0.2}
  - {claim: "With a constant delay, sharpness settles within 20% of 2 / effective rate, as the rule predicts", measure: over_rule, of: *settled, <<: *near}
  - claim: Relative to its stability limit, delayed GD settles within 0.15 of GD without delay
    measure: over_limit
    of: *settled
    is: close
    than: {arm: GD}
    margin: 0.15
  - claim: At the same learning rate, GD without delay ends at least a quarter sharper than with delay 3
    measure: eigenvalue
    of: {part: sharpness, arm: GD at delay 3's rate, duration: max}
    is: higher
    than: {arm: Delay 3}
    factor: 1.25
  - claim: With momentum and delay 1, sharpness ends within 20% of the stability limit
    measure: over_limit
    of: {part: sharpness, arm: "Momentum, delay 1", duration: max}
    <<: *near
  - claim: ASGD ends at 0.75 to 3 times GD's sharpness at the same effective rate
    measure: over_gd
    of: {part: sharpness, arm: [4 workers, "4 workers, exponential"], duration: max}
    <<: *predicted
  - claim: Random staleness changes the final sharpness by less than a quarter, against a constant delay at the same batch size
    measure: over_gd
    of: {part: sharpness, arm: [4 workers, "4 workers, exponential"], duration: max}
    is: close
    than: {arm: "Delay 3, quarter batches"}
    margin: 0.32
  - claim: At small effective rates, delayed GD has the bias of GD, within 1 point of test loss
    headline: true
    measure: excess
    of: {part: bias, arm: [Delay 1, Delay 7], rate: &small {quick: [0.3], default: [0.15, 0.3]}}
    # A margin of 2 points would also admit the rule τ + 1, or no effect of delay with momentum.
    <<: &as_gd {is: close, than: {arm: GD}, margin: 0.01}
  - claim: The bias is large enough to tell, as delay 7 adds over 4 points at the same learning rate
    measure: excess
    of: {part: bias, arm: Delay 7, rate: 0.3}
    is: higher
    than: {arm: GD at delay 7's rate}
    margin: 0.04
  - {claim: "At large effective rates, delayed GD has the bias of GD, within 1 point of test loss", measure: excess, of: {part: bias, arm: Delay 7, rate: {quick: [1.2], default: [0.6, 1.2]}}, <<: *as_gd}
  - claim: With momentum 0.9, delay 7 acts as a rate 33 / 19 times larger, not 15 times
    measure: excess
    of: {part: bias, arm: "Momentum, delay 7", rate: *small}
    <<: *as_gd
    than: {arm: Momentum}
  - claim: ASGD's staleness has a bias, as it adds over 2 points to SGD at the same learning rate and batch size
    measure: excess
    of: {part: bias, arm: ["8 workers, batch 1", "8 workers, exponential"], rate: 0.3}
    is: higher
    than: {arm: "SGD at their rate, batch 1"}
    margin: 0.02
  - claim: ASGD has the bias of SGD with a constant delay, within 2 points
    measure: excess
    of: {part: bias, arm: ["8 workers, batch 1", "8 workers, exponential"], rate: *small}
    <<: &as_sgd {is: close, margin: 0.02}
    than: {arm: "Delay 7, batch 1"}
  - claim: ASGD has the bias of SGD at the effective rate and the same batch size
    measure: excess
    of: &asgd {part: bias, arm: "8 workers, batch 1", rate: *small}
    <<: *as_sgd
    than: {arm: "SGD, batch 1"}
  - {claim: ASGD has the bias of SGD at the effective rate and 15 times the batch size, measure: excess, of: *asgd, <<: *as_sgd, than: {arm: "SGD, batch 15"}}
figures:
  limit:
    smoke: omit
    default:
      title: Fit of plain SGD against the effective rate
      caption: If the rule were exact, the curves would fall at the same effective rate.
      of: {arm: SGD, staleness: [no delay, delay 1, delay 7, 8 workers]}
      x: rate
      y: fit
      log: x
  stability:
    title: Fit against the effective rate
    caption: The fit score is the fraction of the initial loss that training removes. Where the rule holds, the curves of a panel fall at the same rate.
    x: rate
    y: fit
    panels: arm
    log: x
  large: {title: The same with a large batch, of: {part: large}, x: rate, y: fit, panels: arm, log: x}
  sharpness:
    title: Sharpness at equal effective rate, with full batches
    caption: The rule predicts 1.
    of: {part: sharpness, arm: [GD, Delay 1, Delay 3, {quick: omit, default: Delay 7}, GD at delay 3's rate, Momentum, "Momentum, delay 1"]}
    x: duration
    y: over_rule
  asynchronous:
    title: Sharpness with noise and random staleness
    of: {part: sharpness, arm: [Delay 3, "Delay 3, quarter batches", 4 workers, "4 workers, exponential"]}
    x: duration
    y: over_rule
  bias:
    title: Test loss at equal training loss, with full batches
    of: {part: bias, arm: [GD, Delay 1, Delay 7, GD at delay 7's rate, Momentum, "Momentum, delay 7"]}
    <<: &excess {x: rate, y: excess, log: x}
  noise:
    title: Test loss at equal training loss, with small batches
    of: {part: bias, arm: ["8 workers, batch 1", "8 workers, exponential", "Delay 7, batch 1", "SGD at their rate, batch 1", "SGD, batch 15"]}
    <<: *excess
published:
  - source: Cohen et al., ICLR 2021
    note: >-
      The first example of locuslab/edge-of-stability: 5,000 CIFAR-10 images, two tanh layers of 200 units, squared loss
      and learning rate 0.01. It standardizes each pixel and stops at 99% training accuracy; we standardize each channel and stop after 9,000 steps.
    rows:
      - {label: Sharpness over 2 / learning rate, value: about 1, measure: over_limit, of: {part: edge}}
