question: Does the topology of decentralized SGD change the minimum that it reaches?
description: >-
  D-PSGD runs on 16 workers in a circle, each linked to its 2, 4, 8 or 15 nearest neighbors. Every
  run stops when the average model reaches the same training loss. For each partition of the data,
  all topologies share one constant learning rate, tuned on the ring for validation loss.
notes:
  - >-
    Times are simulated. A gradient takes 10 ms on average and sending one model about 4 ms. The
    ranking by time depends on this ratio; the other results do not.
  - Non-IID shards divide each class in Dirichlet(0.3) proportions.
  - >-
    Normalized sharpness is the mean loss increase when each filter moves by a quarter of its norm
    in a random direction. Sharpness is measured on 1,024 training samples.
  - laptop: Scaled down to a one-hidden-layer network on the 8×8 digits, trained to a loss of 0.05.
    paper: ResNet-20 on CIFAR-10, trained to a loss of 0.05. This does not reproduce a particular paper.
seeds: {smoke: 1, default: 5}
settings:
  let: {target: {smoke: 2.25, default: 0.05}}
  problem:
    smoke: Digits(hidden=8, validation=0.8)
    laptop: Digits
    paper: CIFAR10(network='resnet20-bn', batch_size=32, augment=True)
  method: DPSGD
  workers: {smoke: 4, default: 16}
  budget.epochs: {smoke: 10, default: 250}
  budget.train_loss: "{{ target }}"
  evaluate_train: 1024
  evaluate_every: {smoke: 128, laptop: 1024, paper: 25600}
  cluster.bandwidth: {default: 2.5e6, paper: 2.7e8}
labels: {accuracy: test accuracy}
measures:
  loss_at_target: {value: "at('loss', 'train_loss', target)", label: held-out loss}
  gap: {value: spectral_gap(), label: spectral gap}
  eigenvalue: {value: sharpness().top_eigenvalue, label: top Hessian eigenvalue}
  normalized: {value: sharpness().normalized, label: normalized sharpness}
  generalization: {value: loss - train_loss, label: test − training loss}
  time: {value: "time_to('train_loss', target)", label: time to the target loss, unit: s}
parts:
  main:
    title: Ring to clique
    measures:
      train_loss: {value: train_loss, label: training loss}
      epochs: "at('epoch', 'train_loss', target)"
    arms:
      Ring: {method.topology: Ring}
      4 neighbors:
        laptop: &four {method.topology: "SmallWorld(neighbors=4, rewiring=0.0)"}
        paper: *four
      8 neighbors:
        laptop: &eight {method.topology: "SmallWorld(neighbors=8, rewiring=0.0)"}
        paper: *eight
      Clique: {method.topology: Complete}
    over:
      shards:
        IID: {}
        non-IID: {partition: Dirichlet(alpha=0.3)}
    tune:
      over: {optimizer.lr: {smoke: [0.5], laptop: [0.4, 0.8, 1.6], paper: [0.1, 0.2, 0.4]}}
      by: loss_at_target
      at: {arm: Ring}
      extend: {smoke: 0, default: 2}
claims:
  - claim: With IID shards, sparser topologies reach flatter minima
    measure: eigenvalue
    of: {shards: IID}
    is: increasing
    along: gap
  - claim: With non-IID shards, sparser topologies reach flatter minima
    measure: eigenvalue
    of: {shards: non-IID}
    is: increasing
    along: gap
  - claim: Sparser topologies are also flatter after normalizing for parameter scale
    measure: normalized
    is: increasing
    along: gap
  - claim: Sparser topologies have a smaller gap between test and training loss
    measure: generalization
    is: increasing
    along: gap
  - claim: Sparser topologies reach a smaller parameter norm
    measure: parameter_norm
    is: increasing
    along: gap
  - claim: On these links, the ring reaches the target loss sooner than the clique
    measure: time
    of: {arm: Ring}
    is: lower
    than: {arm: Clique}
figures:
  topology:
    title: The minimum against the spectral gap
    caption: The ring is on the left and the clique on the right.
    x: gap
    y: [eigenvalue, normalized, parameter_norm, generalization, accuracy, time]
    log: x
