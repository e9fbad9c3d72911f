question: How often do lock-free updates collide, and how much memory does a shared model take?
description: >-
  {% if has('collisions', 'steps') %}Simulated Hogwild! workers train linear SVMs of increasing density and a dense
  MLP. A write to one coordinate collides if another worker wrote that coordinate after it was read, and is lost if it
  is overwritten. A gradient collides if any of its writes does.{% endif %} {% if has('memory', 'largest') %}Real processes train a shared PyTorch model while their
  memory is sampled.{% endif %}
notes:
  - >-
    {% if has('collisions', 'steps') %}Every memory access is simulated, so the counts are exact for nominal access
    times. They are not hardware measurements.{% endif %}
  - >-
    {% if has('collisions') %}Collisions are counted at each problem's default step size, which is too large for the
    dense MLP with 40 workers. Seeds change the order of samples.{% endif %}
  - >-
    {% if has('steps') %}A second part gives each number of workers its best step size, by the final training
    objective of each seed.{% endif %}
  - >-
    {% if has('memory', 'largest') %}Memory is the peak proportional set size of workers and servers, excluding mapped
    files and the coordinator.{% endif %}
  - laptop: >-
      {% if built_in and has('collisions') %}Scaled down to {{ rows }} synthetic samples with {{ features }} features, an MLP on
      the 8×8 digits, and {{ epochs }} epochs.{% endif %}
    paper: >-
      {% if has('collisions') %}{{ epochs }} epochs on {{ rows }} synthetic samples with {{ features }} features. The
      paper trains for 20 epochs.{% endif %}
seeds: {smoke: 1, quick: 3, default: 6}
first_seed: {quick: 0, laptop: 100}
settings:
  let: {epochs: {smoke: 1, laptop: 5, paper: 20}}
parts:
  collisions:
    title: Collisions
    runner: hogwild
    settings:
      let:
        rows: {smoke: 100, laptop: 20000, paper: 100000}
        features: {smoke: 1000, laptop: 2000, paper: 10000}
      problem: "SparseSVM(rows={{ rows }}, features={{ features }}, noise=0.1)"
      epochs: "{{ epochs }}"
    arms:
      SVM 0.1% dense: {problem.nonzeros: "{{ features // 1000 }}"}
      SVM 1% dense: {problem.nonzeros: "{{ features // 100 }}"}
      SVM 10% dense: {problem.nonzeros: "{{ features // 10 }}"}
      SVM 1% with Zipf features: {problem.nonzeros: "{{ features // 100 }}", problem.skew: 0.75}
      Dense MLP: {laptop: {problem: Perceptron(hidden=8)}, paper: {problem: Perceptron(hidden=64)}}
    over:
      workers: {smoke: [1, 10], default: [1, 2, 10, 40]}
    measures:
      gradients: {value: gradient_collision_rate, label: gradients that collide, unit: "%"}
      collided: {value: collision_rate, label: writes that collide, unit: "%"}
      lost: {value: lost_rate, label: writes that are lost, unit: "%"}
      error: {value: test_error, label: test error, unit: "%"}
      relative: {value: "loss / ref('loss', workers=1)", label: objective relative to serial, unit: ×}
      delta: {value: delta, label: Delta}
  steps:
    title: The dense MLP by step size
    runner: hogwild
    settings:
      problem: {smoke: Perceptron(hidden=1), laptop: Perceptron(hidden=8), paper: Perceptron(hidden=64)}
      epochs: "{{ epochs }}"
    over:
      workers: {smoke: [1], default: [1, 10, 40]}
      step: {smoke: [0.01], default: [0.00125, 0.0025, 0.005, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32]}
    measures:
      collided: {value: collision_rate, label: writes that collide, unit: "%"}
      best_loss: {value: "min(across('loss', 'step'))", label: objective at the best step size}
      tuned: {value: "best_loss / ref('best_loss', workers=1)", label: best objective relative to serial, unit: ×}
  memory:
    title: Memory
    runner: memory
    seeds: {smoke: 1, default: 3}
    settings: &memory
      problem: "Digits(hidden={{ max(1, int(megabytes * 1e6 / 300)) }})"
      problem.batch_size: 4
      optimizer.lr: 1.0e-4
      budget.samples: "{{ 24 * workers }}"
      cluster.compute: Constant(seconds=0.04)
      inject: true
      evaluate_every: 1000000
      evaluate_train: 0
    arms: &methods
      Hogwild: {method: Hogwild}
      Parameter server: {laptop: {method: AsyncSGD}, paper: {method: AsyncSGD}}
    over:
      megabytes: {smoke: [0], laptop: [0, 10, 40], paper: [0, 10, 40, 160]}
      workers: &workers {smoke: [2], laptop: [1, 2, 4], paper: [1, 2, 4, 10]}
    measures:
      memory: &peak {value: peak_memory / 1e6, label: peak memory, unit: MB}
      copies: {value: "(memory - ref('memory', megabytes=0)) / megabytes", label: memory in model sizes}
  # These runs are shared with the previous part, unless the problem is overridden.
  largest:
    title: Memory with the largest model
    runner: memory
    seeds: {smoke: 1, default: 3}
    settings: {<<: *memory, let: {megabytes: {smoke: 0, laptop: 40, paper: 160}}}
    arms: *methods
    over: {workers: *workers}
    measures: {memory: *peak}
labels: {megabytes: model MB, step: step size, loss: objective}
entry: null
claims:
  - claim: With 10 workers, single writes to sparse SVMs collide less than a fifth as often as writes to a dense MLP
    measure: collided
    of: {arm: [SVM 0.1% dense, SVM 1% dense], workers: 10}
    is: lower
    than: {arm: Dense MLP}
    factor: 0.2
  - claim: With 10 workers, fewer than a fifth of the whole gradients of sparse SVMs collide
    headline: true
    measure: gradients
    of: {arm: [SVM 0.1% dense, SVM 1% dense], workers: 10}
    is: lower
    than: 0.2
  - claim: The SVMs learn, as their test error is below 20% with any number of workers
    measure: error
    of: {arm: [SVM 0.1% dense, SVM 1% dense, SVM 10% dense, SVM 1% with Zipf features]}
    is: lower
    than: 0.2
  - claim: The share of writes that collide increases with density
    measure: collided
    of: {arm: [SVM 0.1% dense, SVM 1% dense, SVM 10% dense, Dense MLP], workers: [2, 10, 40]}
    is: increasing
    along: arm
  - claim: With 10 workers, sparse SVMs end within 2% of the serial objective
    measure: relative
    of: {arm: [SVM 0.1% dense, SVM 1% dense, SVM 1% with Zipf features], workers: 10}
    is: close
    than: 1
    margin: 0.02
  - claim: With the best step size for each, 10 and 40 workers end within 10% of the dense MLP's serial objective
    headline: true
    measure: tuned
    of: {part: steps, workers: [10, 40], step: 0.01}
    is: lower
    than: 1.1
  - claim: Even at the smallest step size, most writes of 10 workers to the dense MLP collide
    measure: collided
    of: {part: steps, workers: 10, step: min}
    is: higher
    than: 0.5
  - claim: With 10 workers and the default step size, the dense MLP ends within 2% of the serial objective
    measure: relative
    of: {arm: Dense MLP, workers: 10}
    is: close
    than: 1
    margin: 0.02
  - claim: Four Hogwild processes need less than twice the model-related memory of one
    headline: true
    measure: copies
    of: {part: memory, arm: Hogwild, workers: 4, megabytes: max}
    is: lower
    than: {workers: 1}
    factor: 2
  - claim: Hogwild needs less memory than a parameter server with as many workers
    measure: memory
    of: {part: largest, arm: Hogwild}
    is: lower
    than: {arm: Parameter server}
figures:
  hogwild:
    title: Collisions, lost writes and their effect
    of: {workers: {smoke: 10, default: [2, 10, 40]}}
    x: workers
    y: [gradients, collided, lost, error]
    log: [x, collided]
  steps: {title: Final objective of the dense MLP, of: {part: steps}, x: step, y: loss, log: [x, y]}
  memory: {title: Memory of real processes, of: {part: memory}, x: megabytes, y: memory, panels: arm}
published:
  - source: Niu et al. 2011, Figure 2
    note: >-
      The paper reports no collision counts. It compares training error with round-robin updates for an SVM on
      RCV1 with 10 cores; ours compares the objective with serial SGD on synthetic Zipf features.
    rows:
      - label: Lock-free relative to synchronized
        value: 1.00× (0.297 for both)
        measure: relative
        of: {arm: SVM 1% with Zipf features, workers: 10}
