question: Which communication scheme is fastest as bandwidth falls and nodes are added?
description: >-
  A synchronous parameter server, direct and ring all-reduce, stochastic gradient push (SGP) and overlap SGP
  train on 4 to 32 simulated nodes. Messages are timed as those of ResNet-50 (102 MB). All-reduce overlaps
  with the backward pass in 25 MiB buckets, as in DistributedDataParallel.
notes:
  - >-
    Compute times are assumptions: 250 ms per gradient, two thirds of it in the backward pass, 1 ms per
    optimizer step and 0.5 ms to average a model. Gradients become ready at a constant rate. ResNet-50 has
    most of its parameters in its last layers, so it would overlap more.
  - laptop: >-
      {% if built_in and has('accuracy', 'congestion') %}Scaled down to a network of 19,210 parameters on the 8×8
      digits (360 test images), for {{ epochs }} epochs.{% endif %}
    paper: >-
      {% if built_in and has('accuracy', 'congestion') %}The paper's optimizer, for {{ epochs }} epochs, but ResNet-20
      on CIFAR-10, because ImageNet is not built in.{% endif %}
settings:
  problem: {default: Digits(hidden=256), paper: "CIFAR10(network='resnet20-bn', augment=True)"}
  let: {batch: {default: 16, paper: 256}}
  problem.batch_size: "{{ batch }}"
  optimizer: {paper: "SGD(momentum=0.9, nesterov=True, weight_decay=1e-4)"}
  cluster.compute: Lognormal(seconds=0.25, sigma=0.05)
  cluster.bandwidth: "{{ gbits * 125e6 }}"
  cluster.parameters: 25.6M
  cluster.backward: 0.67
  cluster.optimizer_seconds: 1ms
  cluster.average_seconds: 0.5ms
  evaluate_train: 0
  evaluate_every: 1000000
labels: {gbits: Gbit/s, workers: nodes, accuracy: test accuracy}
parts:
  speed:
    title: Time per step
    settings:
      let: {rounds: {smoke: 4, laptop: 20, paper: 200}}
      budget.samples: "{{ rounds * workers * batch }}"
    arms:
      Ring all-reduce: {method: AllReduceSGD, cluster.all_reduce: ring}
      SGP: {method: StochasticGradientPush}
      Overlap SGP: {method: StochasticGradientPush(overlap=1)}
      Direct all-reduce: {method: AllReduceSGD, cluster.all_reduce: direct}
      Parameter server: {method: SyncSGD}
      Ring without overlap: {method: AllReduceSGD, cluster.backward: 0}
    over:
      workers: {smoke: [4], laptop: [4, 16, 32], paper: [4, 8, 16, 32]}
      gbits: {smoke: [10], default: [0.1, 1, 10, 100]}
    measures:
      step_time: {value: 1000 * step_seconds, label: time per step, unit: ms}
      speedup: {value: "ref('step_time', arm='Ring all-reduce') / step_time", label: speedup over the ring, unit: ×}
      efficiency: {value: "ref('step_time', workers='min') / step_time", label: scaling efficiency, unit: "%"}
  accuracy:
    title: Accuracy after equal epochs
    seeds: {quick: 3, laptop: 8}
    settings:
      let: {gbits: 10, epochs: {smoke: 0.2, laptop: 40, paper: 90}}
      budget.epochs: "{{ epochs }}"
      schedule: {default: Cosine, paper: "Steps(epochs=[{{ epochs / 3 }}, {{ epochs * 2 / 3 }}, {{ epochs * 8 / 9 }}], warmup_epochs={{ epochs / 18 }})"}
      optimizer.lr: {paper: "{{ 0.1 * workers }}"}
    arms:
      Ring all-reduce: {method: AllReduceSGD}
      SGP: {method: StochasticGradientPush}
      Overlap SGP: {method: StochasticGradientPush(overlap=1)}
    over:
      workers: {smoke: [4], laptop: [4, 32], paper: [4, 8, 16, 32]}
    tune: {laptop: {over: {optimizer.lr: [0.5, 1.0]}, extend: 3, seeds: {quick: 1, laptop: 3}}}
  congestion:
    title: An asynchronous server on congested links
    seeds: {quick: 3, laptop: 8}
    settings:
      method: AsyncSGD
      workers: {smoke: 4, default: 16}
      let: {epochs: {smoke: 0.2, laptop: 40, paper: 90}}
      budget.epochs: "{{ epochs }}"
      schedule: Cosine
    over: {gbits: {smoke: [10], default: [1, 10, 100, 1000]}}
    tune: {smoke: omit, default: {over: {optimizer.lr: {laptop: [0.05, 0.1], paper: [0.002, 0.004]}}, extend: 3, seeds: {quick: 1, default: 3}}}
    measures:
      staleness: {value: staleness_mean, label: mean staleness}
      staleness_max: {value: staleness_max, label: maximum staleness}
      time: {value: seconds, label: training time, unit: s}
entry: {by: step_time}
claims:
  - claim: On 32 nodes at 10 Gbit/s and below, SGP and overlap SGP take less time per step than ring all-reduce
    otherwise: On 32 nodes at 10 Gbit/s and below, SGP or overlap SGP is not always faster than ring all-reduce
    measure: step_time
    of: {arm: [SGP, Overlap SGP], gbits: [0.1, 1, 10], workers: 32}
    is: lower
    than: {arm: Ring all-reduce}
  - claim: At 100 Gbit/s, ring all-reduce is within 15% of SGP
    measure: step_time
    of: {arm: Ring all-reduce, gbits: 100}
    is: lower
    than: {arm: SGP}
    factor: 1.15
  - claim: Overlap makes SGP faster at 1 and 10 Gbit/s
    measure: step_time
    of: {arm: Overlap SGP, gbits: [1, 10]}
    is: lower
    than: {arm: SGP}
  - claim: At 1 Gbit/s, the server and direct all-reduce take over five times longer per step on 32 nodes than on 4
    measure: step_time
    of: {arm: [Parameter server, Direct all-reduce], gbits: 1, workers: 32}
    is: higher
    than: {workers: 4}
    factor: 5
  - claim: Ring all-reduce and SGP take less than 1.5 times longer per step on 32 nodes than on 4
    measure: step_time
    of: {arm: [Ring all-reduce, SGP, Overlap SGP], workers: 32}
    is: lower
    than: {workers: 4}
    factor: 1.5
  - claim: SGP and overlap SGP end less than 1.2 points of accuracy below all-reduce
    measure: accuracy
    of: {part: accuracy, arm: [SGP, Overlap SGP]}
    is: higher
    than: {arm: Ring all-reduce}
    margin: -0.012
  - claim: After equal epochs, congestion changes the accuracy of an asynchronous server by less than one point
    measure: accuracy
    of: {part: congestion, gbits: [1, 10]}
    is: close
    than: {gbits: max}
    margin: 0.01
  - claim: Congestion changes the server's mean staleness by less than one update
    measure: staleness
    of: {part: congestion, gbits: [1, 10]}
    is: close
    than: {gbits: max}
    margin: 1
figures:
  bandwidth: {title: Time per step against bandwidth, x: gbits, y: step_time, panels: workers, log: [x, y]}
  accuracy: {title: Accuracy after equal epochs, of: {part: accuracy}, x: workers, y: accuracy, log: x}
  congestion: {title: An asynchronous server with 16 workers, of: {part: congestion}, x: gbits, y: [time, staleness, accuracy], log: [x, time]}
published:
  - source: Assran et al., Stochastic Gradient Push (workshop abstract)
    note: ResNet-50 on ImageNet, on 32 nodes with 10 Gbit/s Ethernet.
    of: {arm: SGP, workers: 32, gbits: 10}
    rows:
      - {label: SGP's speedup over all-reduce, value: up to 3×, measure: speedup}
      - {label: SGP's scaling efficiency from 4 to 32 nodes, value: 88.6%, measure: efficiency}
  - source: Wang et al. 2020, SlowMo
    note: >-
      Time per step on ImageNet. Ours is for 32 nodes at 10 Gbit/s. Its 250 ms of compute is an assumption,
      so compare the differences between rows.
    measure: step_time
    of: {workers: 32, gbits: 10}
    rows:
      - {label: All-reduce, value: 420 ms, of: {arm: Ring all-reduce}}
      - {label: SGP, value: 304 ms, of: {arm: SGP}}
      - {label: Overlap SGP, value: 271 ms, of: {arm: Overlap SGP}}
