question: How much gradient delay can momentum SGD and Adam tolerate?
description: >-
  One worker trains {{ problem('LeNet-5 on MNIST') }} and applies each gradient a fixed number of steps late. SGDM is
  SGD with momentum 0.9. A learning rate counts as stable if the run ends above 50% test accuracy.
notes:
  - quick: >-
      {% if built_in %}Scaled down to {{ samples }} samples per run, about {{ (samples / 18000) | round(1) }}% of the
      published training, and the first 1,000 test images. Batch sizes are smaller to leave enough steps: 32 by
      default, and 4 at delays 32 and 256. In runs this short, a small learning rate can miss 50% without being
      unstable.{% endif %}
    laptop: >-
      {% if built_in %}LeNet-5 trains for {{ (samples / 18000) | round }}% of the published epochs, on learning rates
      around each stability limit. One of them must exceed 90%, so that failures above it are instability rather than
      slowness. Long delays use an MLP, with batch size 64 at delay 32 and batch size 32 at delay 256.{% endif %}
    paper: >-
      {% if built_in %}SGDM trains for {{ samples / 60000 }} epochs and Adam for {{ samples / 90000 }}, but both for
      {{ samples / 60000 }} at long delays, with batch size 32 at delay 256. The warm-up length is our
      choice.{% endif %}
  - >-
    {% if has('tolerance') %}The part on batch size gives every batch size the same number of steps, so that a large
    batch does not fail for lack of them. Its learning rates are multiples of the one that the warm-up part uses.
    Gradient variance is inversely proportional to the batch size.{% endif %}
  - A diverged run counts as 10% accuracy. If no learning rate reaches 50%, the largest stable one is unknown.
  - The largest stable learning rate is taken over the whole grid, whichever learning rate is listed beside it.
first_seed: {quick: 0, laptop: 100}
settings:
  let: {samples: {smoke: 320, quick: 16000, laptop: 300000, paper: 1800000}}
  problem:
    smoke: Digits
    quick: MNIST(validation=0.02, test_limit=1000)
    default: MNIST(size=32, standardize=False, validation=0.02)
  problem.batch_size: {smoke: 32, quick: 32, default: 64}
  method: SGD
  workers: 1
  budget.samples: &length "{{ int(samples * share) }}"
  evaluate_every: *length
  evaluate_train: 0
labels:
  optimizer.lr: learning rate
  problem.batch_size: batch size
  warmup: warm-up
  lag: delay
  staleness_mean: mean staleness
measures:
  accuracy: {value: 0.1 if diverged else accuracy, label: test accuracy, unit: "%"}
parts:
  grid:
    title: Delay and learning rate
    arms: &optimizers
      SGDM: &sgdm
        optimizer: SGD(momentum=0.9)
        let: {share: 1, unstable_lr: 0.01}
      Adam: &adam
        optimizer: Adam
        let: {share: {smoke: 1, quick: 1, default: 0.6666667}, unstable_lr: 0.0032}
    over:
      delay: {smoke: [8], laptop: [0, 8], paper: [0, 1, 2, 4, 6, 8, 16, 32, 128, 256]}
      optimizer.lr: &learning_rates
        smoke: [0.001]
        quick: [0.00032, 0.001, 0.0032, 0.01, 0.032, 0.1]
        laptop: [0.00032, 0.001, 0.0032, 0.01, 0.032, 0.1, 0.32]
        paper: [0.00001, 0.000032, 0.0001, 0.00032, 0.001, 0.0032, 0.01, 0.032, 0.1, 0.32]
    exclude:
      quick: [{arm: SGDM, lr: 0.00032}]
      laptop:
        - {delay: 0, lr: [0.00032, 0.001]}
        - {delay: 8, lr: [0.032, 0.1, 0.32]}
        - {arm: SGDM, lr: 0.00032}
        - {arm: SGDM, delay: 0, lr: 0.0032}
        - {arm: Adam, lr: 0.32}
    measures:
      stable_lr: {value: "largest('lr', 'accuracy > 0.5', nan)", label: largest stable learning rate}
      best_accuracy: {value: "max(across('accuracy', 'lr'))", label: best accuracy of any learning rate, unit: "%"}
      stable_ratio:
        value: {smoke: stable_lr, default: "stable_lr / ref('stable_lr', delay=0, lr=0.01)"}
        label: largest stable learning rate relative to no delay
  long:
    title: Long delays with tuned learning rates
    seeds: {quick: omit, laptop: 8}
    arms: *optimizers
    settings:
      problem.network: {quick: omit, laptop: mlp}
      problem.batch_size: {smoke: 32, quick: 4, default: "{{ 32 if delay == 256 else 64 }}"}
      budget.samples: &long {quick: *length, laptop: "{{ 3 * samples }}", default: "{{ samples }}"}
      evaluate_every: *long
      optimizer.lr: "{{ lr_times_delay / delay }}"
    over:
      delay: {smoke: [8], laptop: [32, 256], paper: [32, 128, 256]}
    exclude: {quick: omit, laptop: [{arm: SGDM, delay: 32}]}
    tune:
      over:
        lr_times_delay:
          smoke: [0.008]
          quick: [0.004, 0.012, 0.036]
          laptop: [0.006, 0.012, 0.024, 0.048]
          paper: [0.004, 0.012, 0.036]
      by: accuracy
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, default: 3}
      refine: {quick: omit, laptop: 2}
  warmup:
    title: Linear warm-up over the first half of the run, at delay 8
    seeds: {smoke: 1, quick: 3, default: 30}
    arms: *optimizers
    settings:
      delay: 8
      # The smallest learning rate that fails at this delay in the paper.
      optimizer.lr: "{{ unstable_lr }}"
      evaluate_every: {default: "{{ int(samples * share) // 10 }}", smoke: 160}
    over:
      warmup:
        no warm-up: {}
        warm-up: {schedule: Constant, schedule.warmup: "{{ int(samples * share) // 2 }}"}
    measures:
      peak: {value: "best('accuracy')", label: peak test accuracy, unit: "%"}
      learns: {value: 1 if accuracy > 0.5 else 0, label: runs that end above 50%, unit: "%"}
  tolerance:
    title: The largest stable learning rate by batch size, at equal steps
    seeds: {smoke: 1, quick: 3, default: 5}
    arms: &fewer {SGDM: *sgdm, Adam: {smoke: omit, default: *adam}}
    settings:
      let: {updates: {smoke: 10, quick: 400, default: 2000}}
      problem: {smoke: Digits, quick: Digits, default: "MNIST(size=32, standardize=False, validation=0.02, test_limit=2000)"}
      optimizer.lr: "{{ multiple * unstable_lr }}"
      budget.samples: &steps "{{ updates * batch_size }}"
      evaluate_every: *steps
    over:
      delay: {smoke: [0], default: [0, 8]}
      problem.batch_size: {smoke: [16], quick: [16, 64, 256], default: [16, 64, 256, 512, 1024]}
      multiple: {smoke: [1], quick: [0.25, 1, 4, 16, 64, 256], default: [0.125, 0.25, 0.5, 1, 2, 4, 8, 16, 32, 64]}
    exclude: {quick: omit, laptop: [{delay: 0, multiple: [0.125, 0.25, 0.5]}, {delay: 8, multiple: [8, 16, 32, 64]}]}
    measures:
      limit: {value: "unstable_lr * largest('multiple', 'accuracy > 0.5', nan)", label: largest stable learning rate}
      best_accuracy: {value: "max(across('accuracy', 'multiple'))", label: best accuracy of any learning rate, unit: "%"}
      gain: {value: "log2(limit / ref('limit', batch_size='min'))", label: the number of doublings of the stable learning rate from the smallest batch}
      cost: {value: "log2(ref('limit', delay=0, multiple=1) / limit)", label: the number of times that delay halves the stable learning rate}
  early:
    title: Gradient variance and curvature early in training, at a learning rate that is stable at delay 8
    seeds: {smoke: 1, quick: 3, default: 5}
    arms: *fewer
    settings:
      problem.batch_size: "{{ early_batch }}"
      let: {early_batch: {smoke: 32, quick: 32, default: 64}}
      optimizer.lr: "{{ unstable_lr / 3.2 }}"
      budget.samples: &so_far "{{ step * early_batch }}"
      evaluate_every: *so_far
    over:
      delay: {smoke: [8], default: [0, 8]}
      step: {smoke: [10], quick: [10, 100, 400], default: [10, 50, 100, 200, 400, 800, 1600, 3200]}
    measures:
      variance: {value: curvature().variance, label: gradient variance of one sample}
      peak_variance: {value: "max(across('variance', 'step'))", label: peak gradient variance}
      noise_scale: {value: curvature().noise_scale, label: gradient noise scale}
      eigenvalue: {value: curvature().top_eigenvalue, label: top Hessian eigenvalue}
  momentum:
    title: "Momentum SGD at long delays{% if built_in %}, at the published size{% endif %}"
    settings:
      let: {long_samples: {smoke: 320, quick: 24000, default: 1800000}, share: 1}
      problem: {smoke: Digits, quick: Digits, default: "MNIST(size=32, standardize=False, validation=0.02)"}
      problem.batch_size: {quick: 4, default: "{{ 32 if lag == 256 else 64 }}"}
      optimizer: SGD(momentum=0.9)
      delay: "{{ lag }}"
      budget.samples: "{{ long_samples }}"
      evaluate_every: "{{ long_samples }}"
    arms:
      Published rate: &published_rate {optimizer.lr: "{{ {32: 1.22e-4, 128: 5.0e-5, 256: 2.5e-5}[lag] }}"}
      Published rate, no delay: {smoke: omit, default: {<<: *published_rate, delay: 0}}
      Tuned: {smoke: omit, default: {optimizer.lr: "{{ lr_times_delay / lag }}", tune: {lr_times_delay: [0.006, 0.012, 0.024]}}}
    over:
      lag: {smoke: [32], quick: [32, 128], default: [32, 128, 256]}
    tune: {by: accuracy, seeds: {smoke: 1, quick: 1, default: 3}, extend: {smoke: 0, default: 2}}
  batch:
    laptop: omit
    quick: &batch_part
      title: Batch size and learning rate
      seeds: 1
      arms: *optimizers
      over:
        delay: {smoke: [8], laptop: [0, 8], paper: [0, 1, 2, 4, 6, 8, 16]}
        problem.batch_size: {smoke: [32], laptop: [32, 256], paper: [64, 128, 256, 512, 1024, 2048, 4096]}
        optimizer.lr: *learning_rates
      exclude:
        laptop: [{arm: SGDM, lr: 0.00032}]
        paper: [{arm: SGDM, batch_size: [2048, 4096]}, {arm: SGDM, delay: 16}, {arm: Adam, delay: [1, 2, 4, 6]}]
    default: *batch_part
  staleness:
    title: "Staleness of asynchronous workers{% if built_in %} (on the 8×8 digits, as only timing matters){% endif %}"
    settings:
      problem: Digits
      problem.batch_size: 1
      method: AsyncSGD
      optimizer.lr: 0.0001
      cluster.compute: Normal(seconds=1.0, deviation=0.2)
      budget.samples: {smoke: 20, default: "{{ 25 * workers }}"}
      evaluate_every: 100000
      let: {share: 1}
    over:
      workers: {smoke: [2], default: [2, 9, 33, 257]}
    measures:
      staleness_ratio: {value: staleness_mean / (workers - 1), label: mean staleness / (n − 1)}
entry: {parts: long, settings: {let: {share: 1}}}
claims:
  - claim: A delay of 8 steps more than halves the largest stable learning rate of both momentum SGD and Adam
    otherwise: For momentum SGD, Adam or both, a delay of 8 steps leaves at least half of the largest stable learning rate
    measure: stable_ratio
    # The measure is the same at every learning rate of a column, so select one.
    of: {delay: 8, lr: 0.001}
    is: lower
    than: 0.5
  - claim: The runs are long enough to tell, as some learning rate exceeds 90% accuracy at delay 8
    measure: best_accuracy
    of: {delay: 8, lr: 0.001}
    is: higher
    than: 0.9
  - claim: At delay 256, tuned Adam is more accurate than tuned momentum SGD
    headline: true
    measure: accuracy
    of: {part: long, arm: Adam, delay: max}
    is: higher
    than: {arm: SGDM}
    negligible: 0.002
  - claim: Tuned Adam loses less than one point of accuracy from delay 32 to 256
    measure: accuracy
    of: {part: long, arm: Adam, delay: max}
    is: higher
    than: {delay: min}
    margin: -0.01
  - claim: Warm-up does not make an unstable learning rate stable
    measure: accuracy
    of: {part: warmup, warmup: warm-up}
    is: lower
    than: 0.5
  - claim: Warm-up raises the share of runs that learn just above the stability limit
    headline: true
    measure: learns
    of: {part: warmup, warmup: warm-up}
    is: higher
    than: {warmup: no warm-up}
    negligible: 0.2
  - claim: Gradient variance sets the largest stable learning rate under delay, as 16 times the batch size more than doubles that rate
    headline: true
    measure: gain
    of: &large {part: tolerance, delay: 8, batch_size: 256, multiple: 1}
    is: higher
    than: 1
  - {claim: "Without delay, 16 times the batch size more than doubles the largest stable learning rate", measure: gain, of: {<<: *large, delay: 0}, is: higher, than: 1}
  - claim: With momentum SGD, delay costs a larger batch more of its stable learning rate
    measure: cost
    of: {<<: *large, arm: SGDM}
    is: higher
    than: {batch_size: min}
    negligible: 1
  - claim: With Adam, delay costs a larger batch more of its stable learning rate
    measure: cost
    of: {<<: *large, arm: Adam}
    is: higher
    than: {batch_size: min}
    negligible: 1
  - quick: omit
    default:
      claim: At delay 8 and equal steps, batch sizes of 512 and 1,024 end over one point below batch size 256, each at its best learning rate
      measure: best_accuracy
      of: {<<: *large, batch_size: [512, 1024]}
      is: lower
      than: {batch_size: 256}
      margin: 0.01
  - quick: omit
    default:
      claim: At delay 8, a batch size of 1,024 more than doubles the largest stable learning rate of batch size 16
      measure: gain
      of: {<<: *large, batch_size: 1024}
      is: higher
      than: 1
  - {claim: "At delay 8, gradient variance is highest at the start of training", measure: variance, of: {part: early, delay: 8, step: min}, is: higher, than: {step: &later {quick: [100, 400], default: [200, 800, 3200]}}}
  - {claim: "Without delay, gradient variance is highest at the start of training", measure: variance, of: {part: early, delay: 0, step: min}, is: higher, than: {step: *later}}
  - claim: Delay 8 raises the peak of the gradient variance in early training
    measure: peak_variance
    of: {part: early, delay: 8, step: min}
    is: higher
    than: {delay: 0}
  - {claim: Tuned momentum SGD stays below 90% accuracy beyond delay 32, headline: true, measure: accuracy, of: {part: momentum, arm: Tuned, lag: &beyond {quick: [128], default: [128, 256]}}, is: lower, than: 0.9}
  - claim: At the published learning rates, delays beyond 32 cost momentum SGD over 2 points against no delay
    measure: accuracy
    of: {part: momentum, arm: Published rate, lag: *beyond}
    is: lower
    than: {arm: "Published rate, no delay"}
    margin: 0.02
  - claim: The mean staleness of n equally fast workers is within 5% of n − 1
    measure: staleness_ratio
    of: {part: staleness}
    is: close
    than: 1
    margin: 0.05
figures:
  delay:
    title: Accuracy by delay and learning rate
    caption: "{% if built_in %}The published runs use batch size 64.{% endif %}"
    kind: heatmap
    x: delay
    y: lr
    value: accuracy
    limits: [0, 100]
    published:
      source: &jain Jain, Srinivasan and Barekatain, ICLR 2018 workshop
      file: delay.csv
      of: {batch_size: 64, lr: *learning_rates}
  batch:
    laptop: omit
    quick: &batch_figure
      title: Accuracy by batch size and learning rate
      caption: One seed per cell.
      kind: heatmap
      of: {part: batch}
      x: batch_size
      y: lr
      value: accuracy
      limits: [0, 100]
      published: {source: *jain, file: delay.csv, of: {laptop: {delay: [0, 8]}, smoke: {delay: 8, arm: Adam, lr: 0.001}}}
    default: *batch_figure
  long: {title: Long delays with tuned learning rates, kind: bar, of: {part: long}, x: delay, y: accuracy}
  tolerance: {title: Largest stable learning rate and best accuracy by batch size, of: {part: tolerance, multiple: 1}, x: batch_size, y: [limit, best_accuracy], panels: arm, log: [x, limit]}
  early: {title: Early training with and without delay, of: {part: early}, x: step, y: [variance, eigenvalue, accuracy], log: [x, variance, eigenvalue]}
  momentum: {title: Momentum SGD at long delays, of: {part: momentum}, x: lag, y: accuracy, log: x}
  warmup:
    title: Warm-up to an unstable learning rate
    caption: Delay 8. The learning rate reaches 0.01 (SGDM) or 0.0032 (Adam) halfway through the run.
    kind: curve
    of: {part: warmup}
    x: epoch
    y: accuracy
    panels: arm
    limits: [0, 100]
published:
  - source: *jain
    note: >-
      Stable learning rates are read from the published heat maps at batch size 64, after 30 epochs of SGDM or 20 of Adam.
      The tuned Adam runs use LeNet-5 and last 30 epochs, at batch size 64 for delay 32 and batch size 32 for delay 256. The
      long runs of SGDM use Adam's learning rates, and the one at delay 256 falls to about 70% by its end.
    rows:
      - {label: "Largest stable learning rate, SGDM, no delay", value: "0.032", measure: stable_lr, of: {arm: SGDM, delay: 0, lr: 0.01}}
      - paper: {label: "Largest stable learning rate, SGDM, delay 1", value: "0.032", measure: stable_lr, of: {arm: SGDM, delay: 1, lr: 0.001}}
      - paper: {label: "Largest stable learning rate, SGDM, delay 4", value: "0.01", measure: stable_lr, of: {arm: SGDM, delay: 4, lr: 0.001}}
      - {label: "Largest stable learning rate, SGDM, delay 8", value: "0.0032", measure: stable_lr, of: {arm: SGDM, delay: 8, lr: 0.001}}
      - {label: "Largest stable learning rate, Adam, no delay", value: "0.032", measure: stable_lr, of: {arm: Adam, delay: 0, lr: 0.01}}
      - {label: "Largest stable learning rate, Adam, delay 8", value: "0.001", measure: stable_lr, of: {arm: Adam, delay: 8, lr: 0.001}}
      - paper: {label: "Largest stable learning rate, Adam, delay 16", value: "0.001", measure: stable_lr, of: {arm: Adam, delay: 16, lr: 0.001}}
      - {label: "Accuracy of tuned Adam, delay 32", value: 98.21%, measure: accuracy, of: {part: long, arm: Adam, delay: 32}}
      - {label: "Accuracy of tuned Adam, delay 256", value: 97.94%, measure: accuracy, of: {part: long, arm: Adam, delay: 256}}
      - {label: "Accuracy of SGDM, delay 32", value: 94.45%, measure: accuracy, of: {part: momentum, arm: Published rate, lag: 32}}
      - {label: "Accuracy of SGDM, delay 128", value: 81.12%, measure: accuracy, of: {part: momentum, arm: Published rate, lag: 128}}
      - quick: omit
        default: {label: "Accuracy of SGDM, delay 256", value: 84.99%, measure: accuracy, of: {part: momentum, arm: Published rate, lag: 256}}
      - {label: Mean staleness of 257 workers, value: "256", measure: staleness_mean, of: {part: staleness, workers: 257}}
