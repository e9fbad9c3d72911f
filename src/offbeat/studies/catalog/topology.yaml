question: How does the topology of decentralized SGD change the best learning rate and the minimum?
description: >-
  {{ workers }} workers take an SGD step and then average with their neighbors. Six of the graphs are chosen so that
  two summaries disagree: two cliques joined by an edge have the smallest spectral gap but many effective neighbors,
  and the star has a larger gap but the fewest. The first part finds each graph's best constant learning rate for a
  fixed number of steps.{% if has('quadratic') %} The second checks exact rates on a quadratic.{% endif %} The others
  compare minima at training loss {{ target }}, at each graph's own rate, against a clique at that rate, and against
  SGD with as much noise. The last part compares the average model with one worker's.
notes:
  - >-
    Effective neighbors are the factor by which gossip lowers the variance of a worker's noise. They depend on a
    decay, which is fixed at 0.9 in advance, not fitted; one claim repeats the test at 0.5 and 0.99.
  - >-
    The best rate gives the lowest training loss of the average model over the last fifth of the run. It is
    unknown if it lies at an end of the grid; shift the grid with --set rate_scale.
  - The lazy graph is the exponential graph with a self-weight of 0.9. The star, the tree and the two cliques have Metropolis-Hastings weights.
  - >-
    Times are simulated. A gradient takes 10 ms on average and sending one model about 4 ms. The
    ranking by time depends on this ratio; the other results do not.
  - Non-IID shards divide each class in Dirichlet(0.3) proportions.
  - >-
    Normalized sharpness is the mean loss increase when each filter moves by a quarter of its norm
    in a random direction. Sharpness is measured on 1,024 training samples.
  - quick: >-
      {% if built_in %}Scaled down to a one-hidden-layer network on the 8×8 digits. Learning rates are {{ rate_scale }} times the
      grid's values.{% endif %}
    laptop: "{% if built_in %}A one-hidden-layer network on 8,000 Fashion-MNIST images.{% endif %}"
    paper: "{% if built_in %}ResNet-20 on CIFAR-10. This does not reproduce a particular paper.{% endif %}"
seeds: {smoke: 1, quick: 3, default: 5}
first_seed: {quick: 0, laptop: 100}
settings:
  let:
    target: {smoke: 2.25, quick: 0.1, laptop: 0.2, paper: 0.05}
    epochs: {smoke: 10, quick: 50, laptop: 120, paper: 250}
    workers: {smoke: 4, default: 16}
    rate_scale: {quick: 4, default: 1}
    batch: {smoke: 16, quick: 4, laptop: 8, paper: 32}
  problem:
    smoke: Digits(hidden=8, validation=0.8)
    quick: Digits
    laptop: FashionMNIST(network='mlp', limit=10000, validation=0.2, test_limit=2000)
    paper: CIFAR10(network='resnet20-bn', augment=True)
  problem.batch_size: "{{ batch }}"
  # With doubly stochastic weights, this is a gradient step followed by gossip, as in Vogels et al.
  method: StochasticGradientPush
  workers: "{{ workers }}"
  optimizer.lr: "{{ rate_scale * rate }}"
  evaluate_train: 1024
  cluster.bandwidth: {smoke: 2.5e6, quick: 2.5e6, laptop: 5.0e7, paper: 2.7e8}
labels: {accuracy: test accuracy, rate: learning rate}
measures:
  gap: {value: spectral_gap(), label: spectral gap}
  neighbors: {value: effective_neighbors(0.9), label: effective neighbors}
parts:
  rates:
    title: The best learning rate of each graph
    settings:
      let: {samples: {smoke: 128, quick: 8000, laptop: 102400, paper: 1280000}}
      budget.samples: "{{ samples }}"
      evaluate_every: "{{ samples // 25 }}"
    arms:
      <<: &graphs
        Star: &star {method.topology: MetropolisHastings(topology=Star())}
        Lazy: {smoke: omit, default: {method.topology: "SelfWeight(topology=Exponential(), weight=0.9)"}}
        Ring: {smoke: omit, default: &ring {method.topology: Ring}}
        One-peer exponential: {smoke: omit, default: {method.topology: OnePeerExponential}}
        Two cliques: {smoke: omit, default: &two {method.topology: MetropolisHastings(topology=TwoCliques())}}
        Clique: &clique {method.topology: Complete}
      Tree: {smoke: omit, default: {method.topology: MetropolisHastings(topology=Tree())}}
      Hypercube: {smoke: omit, default: {method.topology: Hypercube}}
    over:
      rate:
        smoke: [0.1]
        quick: [0.035, 0.071, 0.1, 0.14, 0.2, 0.28, 0.4, 0.8]
        default: [0.035, 0.05, 0.071, 0.1, 0.14, 0.2, 0.28, 0.4, 0.57, 0.8]
    measures:
      final: {value: "tail('train_loss', 5)", label: final training loss}
      lowest: {value: "min(across('final', 'rate'))", label: lowest final training loss of any rate}
      best_rate:
        value: >-
          nan if lowest in [ref('final', rate='min'), ref('final', rate='max')]
          else rate_scale * largest('rate', 'final == lowest')
        label: best learning rate
      by_gap: {value: "corr(across('log(best_rate)', 'arm'), across('log(gap)', 'arm'))", label: correlation with the spectral gap}
      by_neighbors:
        value: corr(across('log(best_rate)', 'arm'), across('log(neighbors)', 'arm'))
        label: correlation with effective neighbors
      lead: {value: by_neighbors - by_gap, label: lead of effective neighbors in correlation}
      least_lead:
        value: >-
          min(corr(across('log(best_rate)', 'arm'), across('log(effective_neighbors(0.5))', 'arm')),
          corr(across('log(best_rate)', 'arm'), across('log(effective_neighbors(0.99))', 'arm'))) - by_gap
        label: smaller lead at decays 0.5 and 0.99
  quadratic:
    title: The isotropic quadratic of Vogels et al., with noise level 200
    seeds: {smoke: 1, quick: 3, default: 30}
    settings:
      # One pass, so that every gradient has a fresh sample.
      let: {draws: {smoke: 16, default: 3200}}
      problem: SparseRegression(network='linear', dimension=198, nonzero=198)
      problem.samples: "{{ draws }}"
      problem.seed: "{{ seed }}"
      problem.batch_size: 1
      optimizer.lr: "{{ rate }}"
      budget.samples: "{{ draws }}"
      evaluate_every: "{{ draws // 2 }}"
    arms: *graphs
    over:
      rate: {smoke: [0.005], default: [0.01, 0.02, 0.03, 0.04, 0.08]}
    # The exact rate is negative at these points.
    exclude: {smoke: omit, default: [{arm: Star, rate: 0.03}, {arm: [Star, Lazy], rate: [0.04, 0.08]}, {arm: [Ring, One-peer exponential], rate: 0.08}]}
    measures:
      exact: {value: "quadratic_rate(rate, 200)", label: exact convergence rate}
      measured:
        value: 1 - (distance_to_truth / at('distance_to_truth', 'samples', draws / 2)) ** (4 * workers / draws)
        label: measured convergence rate
      agreement: {value: measured / exact, label: measured over exact rate}
  main:
    title: The minimum at each graph's fastest learning rate
    settings: &to_target
      budget.epochs: "{{ epochs }}"
      budget.train_loss: "{{ target }}"
      evaluate_every: {smoke: 128, quick: 512, laptop: 4096, paper: 25600}
    arms:
      Star: {<<: *star, tune: {rate: {smoke: [0.5], default: [0.071, 0.1, 0.14]}}}
      Ring: {smoke: omit, default: {<<: *ring, tune: {rate: [0.14, 0.2, 0.28]}}}
      Two cliques: {smoke: omit, default: *two}
      Clique: *clique
    over: &shards
      shards:
        IID: {}
        non-IID: {smoke: omit, default: {partition: Dirichlet(alpha=0.3)}}
    tune:
      over: {rate: {smoke: [0.5], default: [0.2, 0.28, 0.4]}}
      by: passes
      seeds: {smoke: 1, quick: 1, default: 3}
      extend: {smoke: 0, default: 4}
    measures:
      <<: &minimum
        passes: {value: "at('epoch', 'train_loss', target)", label: epochs to the target loss}
        reached: 1 if best('train_loss') <= target else nan
        eigenvalue: {value: reached * sharpness().top_eigenvalue, label: top Hessian eigenvalue}
        normalized: {value: reached * sharpness().normalized, label: normalized sharpness}
        norm: {value: "at('parameter_norm', 'train_loss', target)", label: parameter norm}
        loss_at_target: {value: "at('loss', 'train_loss', target)", label: held-out loss}
      time: {value: "time_to('train_loss', target)", label: time to the target loss, unit: s}
      relative_eigenvalue: {value: "eigenvalue / ref('eigenvalue', arm='Clique')", label: top eigenvalue relative to the clique}
      relative_normalized: {value: "normalized / ref('normalized', arm='Clique')", label: normalized sharpness relative to the clique}
      relative_norm: {value: "norm / ref('norm', arm='Clique')", label: parameter norm relative to the clique}
  control:
    title: A clique at the learning rate of each other graph
    settings: {<<: [*to_target, *clique], reuse: {part: main}}
    arms: {Star: {}, Ring: {smoke: omit, default: {}}, Two cliques: {smoke: omit, default: {}}}
    over: *shards
    measures:
      <<: *minimum
      eigenvalue_ratio: {value: "ref('eigenvalue', part='main') / eigenvalue", label: top eigenvalue of the graph over this clique's}
      norm_ratio: {value: "ref('norm', part='main') / norm", label: parameter norm of the graph over this clique's}
  noise:
    title: One model at each graph's learning rate, with the batch size times the graph's effective neighbors
    settings:
      <<: *to_target
      reuse: {part: main, shards: IID}
      method: SGD
      workers: 1
      problem.batch_size: "{{ round(batch * shared) }}"
    # The effective neighbors of 16 workers at decay 0.9.
    arms: {Star: {let: {shared: 2.3}}, Ring: {smoke: omit, default: {let: {shared: 6.6}}}, Two cliques: {smoke: omit, default: {let: {shared: 9.5}}}}
    measures:
      <<: *minimum
      eigenvalue_ratio: {value: "ref('eigenvalue', part='main', shards='IID') / eigenvalue", label: top eigenvalue of the graph over this model's}
      norm_ratio: {value: "ref('norm', part='main', shards='IID') / norm", label: parameter norm of the graph over this model's}
  single:
    title: The average model and one worker's in the same run, and a clique after as many steps at the same rate
    settings:
      reuse: {part: main, shards: IID}
      budget.epochs: "{{ epochs // 4 }}"
    arms: {Star: *star, Ring: {smoke: omit, default: *ring}}
    over:
      evaluated:
        average: {}
        one worker: {method: offbeat.studies.one_worker.LastWorkerSGP}
        clique: {smoke: omit, default: *clique}
    measures:
      eigenvalue: {value: curvature().top_eigenvalue, label: top Hessian eigenvalue}
      final: {value: train_loss, label: final training loss}
      over_average: {value: "eigenvalue / ref('eigenvalue', evaluated='average')", label: top eigenvalue over the average model's}
entry: {parts: main}
claims:
  # Measures over all rates or graphs are the same at each, so these claims select one.
  - {claim: Effective neighbors predict the best learning rate better than the spectral gap, otherwise: Effective neighbors predict the best learning rate no better than the spectral gap, measure: lead, of: &any {arm: Clique, rate: min}, is: higher, than: 0}
  - {claim: "At decays 0.5 and 0.99, effective neighbors predict the best learning rate better than the spectral gap", measure: least_lead, of: *any, is: higher, than: 0}
  - {claim: "Effective neighbors predict the best learning rate well, with a correlation of logarithms above 0.8", measure: by_neighbors, of: *any, is: higher, than: 0.8}
  - claim: Two cliques have a larger best learning rate than the star and the lazy graph, despite a smaller spectral gap
    measure: best_rate
    of: {arm: Two cliques, rate: min}
    is: higher
    than: {arm: [Star, Lazy]}
  - claim: Degree does not explain the best learning rate, as the ring has a larger best learning rate than the lazy graph, with half the neighbors
    measure: best_rate
    of: {arm: Ring, rate: min}
    is: higher
    than: {arm: Lazy}
  - {claim: Two cliques reach a lower training loss than the star and the lazy graph, measure: lowest, of: {arm: Two cliques, rate: min}, is: lower, than: {arm: [Star, Lazy]}}
  - {claim: "On the quadratic, training converges within 10% of the exact rate", measure: agreement, of: {part: quadratic}, is: close, than: 1, margin: 0.1}
  - claim: At their own rates and with IID shards, graphs with fewer effective neighbors reach flatter minima
    headline: true
    measure: relative_eigenvalue
    of: {part: main, shards: IID}
    <<: &rises {is: increasing, along: neighbors, negligible: 0.1}
  - {claim: "At their own rates and with non-IID shards, graphs with fewer effective neighbors reach flatter minima", measure: relative_eigenvalue, of: {part: main, shards: non-IID}, <<: *rises}
  - {claim: Graphs with fewer effective neighbors reach flatter minima after normalizing for parameter scale, measure: relative_normalized, of: {part: main}, <<: *rises}
  - {claim: Graphs with fewer effective neighbors have a lower held-out loss at equal training loss, measure: loss_at_target, of: {part: main}, <<: *rises, negligible: 0.02}
  - {claim: Graphs with fewer effective neighbors reach a larger parameter norm, headline: true, measure: relative_norm, of: {part: main}, <<: *rises, is: decreasing, negligible: 0.02}
  - claim: The graph matters beyond its learning rate, as the star and the ring are flatter than a clique at the same rate
    headline: true
    measure: eigenvalue_ratio
    of: &sparse {part: control, arm: [Star, Ring]}
    is: lower
    than: 1
    negligible: 0.1
  - {claim: The star and the ring have a larger parameter norm than a clique at the same rate, measure: norm_ratio, of: *sparse, is: higher, than: 1, negligible: 0.02}
  - claim: Gradient noise does not explain the flatness of sparse graphs, as the star and the ring are flatter than SGD with as much noise as their workers
    headline: true
    measure: eigenvalue_ratio
    of: {part: noise, arm: [Star, Ring]}
    is: lower
    than: 1
    negligible: 0.1
  - {claim: The star and the ring have a larger parameter norm than SGD with as much noise as their workers, measure: norm_ratio, of: {part: noise, arm: [Star, Ring]}, is: higher, than: 1, negligible: 0.02}
  - claim: Averaging does not explain the flatness of sparse graphs, as one worker's model is flatter than a clique's after as many steps
    measure: eigenvalue
    of: {part: single, evaluated: one worker}
    is: lower
    than: {evaluated: {smoke: average, default: clique}}
  - {claim: One worker's model is less than a quarter sharper than the average of all workers' models, measure: over_average, of: {part: single, evaluated: one worker}, is: lower, than: 1.25}
  - {claim: "On the simulated links, the ring reaches the target loss sooner than the clique", measure: time, of: {part: main, arm: Ring}, is: lower, than: {arm: Clique}}
figures:
  rates: {title: Training loss against the learning rate, x: rate, y: final, log: [x, y]}
  neighbors: {title: The best learning rate against effective neighbors, kind: scatter, of: {rate: min}, x: neighbors, y: best_rate, log: [x, y]}
  gap: {title: The best learning rate against the spectral gap, kind: scatter, of: {rate: min}, x: gap, y: best_rate, log: [x, y]}
  quadratic: {title: Convergence on the quadratic, of: {part: quadratic}, x: rate, y: [exact, measured], log: [x, y]}
  topology:
    title: The minimum at each graph's own learning rate
    caption: The star is on the left and the clique on the right.
    of: {part: main}
    x: neighbors
    y: [eigenvalue, normalized, norm, loss_at_target, accuracy, time]
    log: x
published:
  - source: Vogels, Hendrikx and Jaggi, NeurIPS 2022
    note: >-
      Their Fashion-MNIST grid, in epfml/topology-in-decentralized-learning, has 64 workers, batch size 16 and 5,000 hidden
      units, and evaluates a moving average of one worker's model. This study tests their claim, not their numbers.
