question: What does communicating less cost in loss, and when does it save time?
description: >-
  Eight workers train on the same samples with each method. Every method is compared with all-reduce under the same
  inner optimizer, AdamW or Muon. DiLoCo with Muon is MuLoCo. The controls without communication are one worker, also with
  DiLoCo's outer optimizer or with twice the steps, and eight workers that average only at the end. The control with DiLoCo's
  traffic is all-reduce that accumulates the gradients of a whole round, each of which counts as a step.
notes:
  - >-
    Every arm has the same tuning budget: coordinate descent from the middle of each list, for at most 24 full-length trials
    on one seed. DiLoCo, Streaming DiLoCo and SparseLoCo also tune two outer settings. They search the effective learning
    rate, which is the inner one times the outer optimizer's gain, so that an outer setting can move without changing the
    size of the update. Arms marked "lr only" keep the defaults of their other settings. DeMo takes sign steps instead
    of AdamW's, and is compared with all-reduce under AdamW.
  - >-
    Gradients are clipped at norm 1: the mean for all-reduce and PowerSGD, and otherwise each worker's. The learning rate warms up for
    a sixteenth of the run, then decays to zero. The tuned outer optimizers only average during that warm-up, for which SparseLoCo
    sends uncompressed changes; those bytes count. There is no weight decay. Losses are those of the workers' mean model.
  - >-
    {% if has('reference') %}The step ratio is a method's steps divided by those that all-reduce needs to end at the
    same loss. Reading that number from one learning curve would flatter the method, because the learning rate has not
    yet decayed. All-reduce therefore also runs complete, separately tuned schedules of 1/32 to 1/2 of the length, and
    their final losses are interpolated. A ratio of 1 means at most 1, and "not reached" means over 32.{% endif %}
  - >-
    {% if has('timing') %}The speedup is all-reduce's time to that loss divided by the method's. Times treat the model
    as one of 150 M parameters with 0.5 s per gradient, two thirds of it in the backward pass, which all-reduce
    overlaps. Compression and optimizer steps take no time. The step ratio is that of the model that was trained, and
    may not carry over. Each speedup is to the method's own final loss, so a larger one does not mean a better
    method.{% endif %}
  - laptop: >-
      {% if built_in %}A GPT of 0.11 M parameters trains on Tiny Shakespeare for {{ rounds }} rounds of
      {{ local_steps }} steps of {{ group * batch * 64 }} characters, which is
      {{ (rounds * local_steps * group * batch * 64 / 903000) | round(1) }} epochs. Its matrices are small, so
      low-rank and block compression save less than on a large model.{% endif %}
    quick: >-
      {% if built_in %}A GPT of 0.02 M parameters trains on Tiny Shakespeare for {{ rounds }} rounds of
      {{ local_steps }} steps of {{ group * batch * 16 }} characters, too few to rank methods.{% endif %}
    paper: >-
      {% if built_in %}A GPT of 3.2 M parameters trains on Tiny Shakespeare for {{ rounds }} rounds of
      {{ local_steps }} steps of {{ group * batch * 64 }} characters, which is
      {{ (rounds * local_steps * group * batch * 64 / 903000) | round }} epochs.{% endif %}
    smoke: "{% if built_in %}The smoke scale trains a small classifier, so that it needs no corpus.{% endif %}"
seeds: {smoke: 1, quick: 3, default: 4}
first_seed: {quick: 0, laptop: 200, default: 0}
settings:
  let:
    local_steps: &steps_per_round {smoke: 4, quick: 4, laptop: 20, paper: 30}
    rounds: {smoke: 2, quick: 16, default: 128}
    outer_warmup: {smoke: 1, quick: 1, default: 8}
    batch: 8
    group: {smoke: 2, default: 8}
    halvings: 0
    accumulated: 1
    AdamW: &adamw "AdamW(betas=[0.9, 0.99], weight_decay=0.0, fused=True)"
    Muon: "offbeat.optim.float32_muon_adamw(momentum=0.9, nesterov=False, betas=[0.9, 0.99])"
  problem:
    smoke: Digits
    quick: CharacterText(length=16, width=32, layers=1)
    laptop: CharacterText
    paper: CharacterText(width=256, layers=4)
  problem.batch_size: "{{ batch * accumulated }}"
  workers: "{{ group }}"
  clip_norm: 1.0
  clip_mean: true
  schedule: Cosine
  schedule.warmup: "{{ rounds * local_steps * group * batch // 2 ** halvings // 16 }}"
  budget.samples: "{{ max(1, rounds * local_steps // 2 ** halvings) * group * batch }}"
  evaluate_every: "{{ max(1, rounds // 16) * local_steps * group * batch }}"
  cluster.compute: "Constant(seconds={{ 0.5 * accumulated }})"
labels: {loss: test loss, train_loss: training loss, gbits: Gbit/s, arm: method, inner: inner optimizer}
parts:
  main:
    title: Loss after the same number of steps
    settings:
      optimizer: &inner "{{ Muon if inner == 'Muon' else AdamW }}"
    arms: &arms
      All-reduce: {method: AllReduceSGD}
      Accumulated all-reduce: {method: AllReduceSGD, let: {accumulated: *steps_per_round}}  # --set local_steps does not change this.
      One worker: {method: SGD, let: {group: 1}}
      Average at the end: {method: LocalSGD, method.local_steps: "{{ rounds * local_steps }}"}
      Local SGD: {method: LocalSGD, method.local_steps: &period "{{ local_steps }}"}
      DiLoCo:
        <<: &diloco {method: DiLoCo, method.local_steps: *period, method.outer_warmup: &warmup "{{ outer_warmup }}"}
        optimizer.lr: &inner_lr "{{ effective_lr * (1 - outer_momentum) / outer_lr }}"
        tune: &outer
          optimizer.lr: null
          effective_lr: {smoke: [0.02], default: [0.000625, 0.00125, 0.0025, 0.005, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64]}
          method.outer_momentum: {smoke: [0.7], default: [0.0, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95]}
          method.outer_lr: {smoke: [0.8], default: [0.15, 0.25, 0.4, 0.6, 0.8, 1.0, 1.3, 1.7, 2.5]}
      One-worker DiLoCo: {<<: *diloco, let: {group: 1}, optimizer.lr: *inner_lr, tune: *outer}
      Streaming DiLoCo:
        <<: &streaming
          method: StreamingDiLoCo(fragments=4, overlap=1, compressor=E3M0, reduce_scatter=true)
          method.local_steps: *period
          method.outer_warmup: *warmup
        optimizer.lr: *inner_lr
        tune: *outer
      SparseLoCo:
        <<: &sparse {method: SparseLoCo, method.local_steps: *period, method.outer_warmup: *warmup}
        optimizer.lr: "{{ effective_lr / outer_lr ** 2 }}"
        tune:
          optimizer.lr: null
          effective_lr: &rates
            smoke: [0.01]
            default: [0.0003125, 0.000625, 0.00125, 0.0025, 0.005, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32]
          method.outer_lr: {smoke: [1.0], default: [0.5, 0.65, 0.8, 1.0, 1.2, 1.5, 1.8]}
          method.error_decay: {smoke: [0.95], default: [0.5, 0.8, 0.9, 0.95, 0.98, 0.995, 0.999]}
      Default DiLoCo (lr only): {method: DiLoCo, method.local_steps: *period}
      DES-LOC (lr only):
        method: DESLOC
        method.local_steps: *period
        method.state_steps: {exp_avg: "{{ 2 * local_steps }}", exp_avg_sq: "{{ 4 * local_steps }}"}
      SPARTA (lr only): {method: SPARTA}
      SGP (lr only): {method: StochasticGradientPush}
      PowerSGD (lr only): {method: PowerSGD}
      DeMo (lr only): {method: DeMo, optimizer: SGD}
    over: {inner: [AdamW, Muon]}
    exclude:
      - inner: Muon
        arm:
          [Average at the end, Streaming DiLoCo, SparseLoCo, Default DiLoCo (lr only), DES-LOC (lr only), SPARTA (lr only),
          SGP (lr only), PowerSGD (lr only), DeMo (lr only)]
    tune: &tuning
      over: {optimizer.lr: *rates}
      coordinates: true
      trials: 24
      settings: {evaluate_every: 1000000000}
    measures:
      gap: {value: "loss - ref('loss', arm='All-reduce')", label: loss gap}
      train_gap: {value: "train_loss - ref('train_loss', arm='All-reduce')", label: training loss gap}
      sent: {value: bytes / group / 1e6, label: sent per worker, unit: MB}
      step_ratio: {value: "rounds * local_steps / needed('length', 'loss', part='reference')", label: step ratio}
      train_ratio: {value: "rounds * local_steps / needed('length', 'train_loss', part='reference')", label: step ratio by training loss}
      slow: {value: "ref('step_speedup', part='timing', gbits=0.1) / step_ratio", label: speedup at 100 Mbit/s}
      medium: {value: "ref('step_speedup', part='timing', gbits=1) / step_ratio", label: speedup at 1 Gbit/s}
      fast: {value: "ref('step_speedup', part='timing', gbits=25) / step_ratio", label: speedup at 25 Gbit/s}
  reference:
    title: All-reduce with shorter schedules
    settings: {method: AllReduceSGD, optimizer: *inner}
    over:
      halvings: {smoke: [1, 0], default: [5, 4, 3, 2, 1, 0]}
      inner: [AdamW, Muon]
    tune: *tuning
    measures:
      length: {value: samples / group / batch, label: steps}
  alone:
    title: One worker with twice the steps, which take about as long as DiLoCo's run at 1 Gbit/s
    settings:
      let: {group: 1}
      method: SGD
      optimizer: *inner
      schedule.warmup: "{{ 2 * rounds * local_steps * batch // 16 }}"
      budget.samples: "{{ 2 * rounds * local_steps * batch }}"
    over: {inner: [AdamW, Muon]}
    tune: *tuning
  timing:
    title: Time per step
    seeds: 1
    settings:
      # The outer warm-up is again a sixteenth. A run ends with its last gradient, so one more step makes the last synchronization count.
      let: {batch: 1, timed_rounds: {smoke: 2, default: 16}, outer_warmup: 1}
      optimizer: *adamw
      optimizer.lr: 0.001
      budget.samples: &timed "{{ (timed_rounds * local_steps + accumulated) * group * batch }}"
      evaluate_every: *timed
      evaluate_train: 0
      cluster.bandwidth: "{{ gbits * 125e6 }}"
      cluster.parameters: 150M
      cluster.backward: "{{ 0.67 / accumulated }}"
    arms:
      <<: *arms
      Average at the end: {method: LocalSGD, method.local_steps: "{{ timed_rounds * local_steps + 2 }}"}
      DiLoCo: *diloco
      One-worker DiLoCo: {<<: *diloco, let: {group: 1}}
      Streaming DiLoCo: *streaming
      SparseLoCo: *sparse
    over:
      gbits: [0.1, 1, 25]
    measures:
      step_time: {value: (seconds - 0.5 * accumulated) / (timed_rounds * local_steps), label: time per step, unit: s}
      step_speedup: {value: "ref('step_time', arm='All-reduce') / step_time", label: speedup per step}
claims:
  - claim: With AdamW, tuned DiLoCo ends with a higher loss than all-reduce after as many steps
    measure: loss
    of: {arm: DiLoCo, inner: AdamW}
    is: higher
    than: {arm: All-reduce}
    negligible: 0.01
  - claim: At 1 Gbit/s, DiLoCo with AdamW reaches its final loss in under half the time that all-reduce needs
    headline: true
    measure: medium
    of: {arm: DiLoCo, inner: AdamW}
    is: higher
    than: 2
  - claim: At 25 Gbit/s, all-reduce reaches that loss sooner
    headline: true
    measure: fast
    of: {arm: DiLoCo, inner: AdamW}
    is: lower
    than: 1
  - claim: With either optimizer, DiLoCo ends below all-reduce that accumulates gradients to send as little
    headline: true
    measure: loss
    of: {arm: DiLoCo}
    is: lower
    than: {arm: Accumulated all-reduce}
    negligible: 0.01
  - claim: With either optimizer, DiLoCo ends below one worker that has as much time as it takes at 1 Gbit/s
    measure: loss
    of: {arm: DiLoCo}
    is: lower
    than: {part: alone}
    negligible: 0.01
  - claim: With either optimizer, DiLoCo needs over 1.2 times all-reduce's steps for its final loss
    measure: step_ratio
    of: {arm: DiLoCo}
    is: higher
    than: 1.2
  - claim: It also does so by training loss, which overfitting cannot mask
    measure: train_ratio
    of: {arm: DiLoCo}
    is: higher
    than: 1.2
  - claim: >-
      {% if has('reference') %}The step ratio is well defined, as all-reduce's loss still falls by over 0.01 from half
      the steps to all{% endif %}
    measure: loss
    of: {part: reference, halvings: 0}
    is: lower
    than: {halvings: 1}
    margin: 0.01
  - claim: With either optimizer, one worker ends more than 0.05 above all-reduce
    measure: loss
    of: {arm: One worker}
    is: higher
    than: {arm: All-reduce}
    margin: 0.05
  - claim: Averaging only at the end is worse than Local SGD
    measure: loss
    of: {arm: Average at the end}
    is: higher
    than: {arm: Local SGD}
  - claim: With either optimizer, DiLoCo ends below one worker
    measure: loss
    of: {arm: DiLoCo}
    is: lower
    than: {arm: One worker}
    negligible: 0.01
  - claim: The outer optimizer alone does not explain that, as DiLoCo also ends below one-worker DiLoCo
    measure: loss
    of: {arm: DiLoCo}
    is: lower
    than: {arm: One-worker DiLoCo}
    negligible: 0.01
  - claim: Every other method ends below one worker
    measure: loss
    of:
      arm: [Local SGD, Streaming DiLoCo, SparseLoCo, DES-LOC (lr only), SPARTA (lr only), SGP (lr only), PowerSGD (lr only), DeMo (lr only)]
    is: lower
    than: {arm: One worker}
  - claim: With either optimizer, DiLoCo ends below Local SGD, which sends as much
    measure: loss
    of: {arm: DiLoCo}
    is: lower
    than: {arm: Local SGD}
    negligible: 0.01
  - claim: An outer warm-up with tuned outer settings improves on DiLoCo's defaults
    measure: loss
    of: {arm: DiLoCo, inner: AdamW}
    is: lower
    than: {arm: Default DiLoCo (lr only)}
    negligible: 0.01
  - claim: "MuLoCo's ordering, 1 of 3: all-reduce ends lower with Muon than with AdamW"
    measure: loss
    of: {arm: All-reduce, inner: Muon}
    is: lower
    than: {inner: AdamW}
    negligible: 0.01
  - claim: "MuLoCo's ordering, 2 of 3: all-reduce with AdamW ends below MuLoCo"
    measure: loss
    of: {arm: All-reduce, inner: AdamW}
    is: lower
    than: {arm: DiLoCo, inner: Muon}
    negligible: 0.01
  - claim: "MuLoCo's ordering, 3 of 3: MuLoCo ends below DiLoCo with AdamW"
    measure: loss
    of: {arm: DiLoCo, inner: Muon}
    is: lower
    than: {inner: AdamW}
    negligible: 0.01
  - claim: DiLoCo loses less against its own all-reduce baseline with Muon than with AdamW
    measure: gap
    of: {arm: DiLoCo, inner: Muon}
    is: lower
    than: {inner: AdamW}
    negligible: 0.01
  - claim: Streaming DiLoCo with 4-bit values ends less than 0.02 above DiLoCo
    measure: loss
    of: {arm: Streaming DiLoCo}
    is: lower
    than: {arm: DiLoCo}
    margin: -0.02
  - claim: SparseLoCo ends less than 0.02 above DiLoCo
    measure: loss
    of: {arm: SparseLoCo}
    is: lower
    than: {arm: DiLoCo}
    margin: -0.02
figures:
  communication: {title: Loss gap and step ratio against traffic, kind: scatter, x: sent, y: [gap, step_ratio], panels: inner, log: x}
  times: {title: Speedup over all-reduce to the same loss, kind: bar, x: arm, y: [slow, medium, fast]}
  reference: {title: Final loss of all-reduce against the length of its schedule, of: {part: reference}, x: length, y: loss, log: x}
  curves:
    title: Learning curves
    kind: curve
    of: {arm: [All-reduce, Accumulated all-reduce, Local SGD, DiLoCo, Default DiLoCo (lr only)]}
    x: epoch
    y: [loss, train_loss]
    panels: inner
published:
  - source: Thérien et al. 2025, MuLoCo's project page
    note: >-
      Final loss per token of a 150 M-parameter Llama, so only the order is comparable. The authors use 16 workers, 30 local steps, weight
      decay, a decay to a tenth of the learning rate and no outer warm-up. Clipping, AdamW's betas and Muon's momentum are as in their code.
      They scale Muon's updates by another rule, and their batch size differs between methods.
    measure: loss
    rows:
      - {label: All-reduce with Muon, value: "3.124", of: {arm: All-reduce, inner: Muon}}
      - {label: All-reduce with AdamW, value: "3.158", of: {arm: All-reduce, inner: AdamW}}
      - {label: MuLoCo, value: "3.222", of: {arm: DiLoCo, inner: Muon}}
      - {label: DiLoCo, value: "3.326", of: {arm: DiLoCo, inner: AdamW}}
