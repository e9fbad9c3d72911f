question: Is it staleness or the smaller batch that hurts an asynchronous Transformer, and does accumulation repair it?
description: >-
  With four workers, asynchronous Adam differs from synchronous Adam in two ways: gradients are three updates old, and
  each update uses 1/{{ gradients_per_update }} of the batch. "Small batch only" is a single worker. "Stale only"
  accumulates {{ gradients_per_update }} gradients on each worker. Global accumulation does so on the server, which
  restores the batch size and cuts staleness to {{ 3 / gradients_per_update }}. All arms see the same number of
  samples. Runs an eighth as long show how much of each gap is due to early training.
notes:
  - The learning rate is tuned for each arm and length, on runs of that length. Warm-up lasts the same number of updates in every arm, and is followed by linear decay.
  - quick: >-
      Full runs see {{ samples }} samples, which is {{ samples // (gradients_per_update * batch) }} or
      {{ samples // batch }} updates.
    laptop: >-
      Full runs see {{ samples }} samples, which is {% if built_in %}{{ samples / 29000 }} epochs, and
      {% endif %}{{ samples // (gradients_per_update * batch) }} or {{ samples // batch }} updates.
  - "{% if built_in %}Claims use the test loss in nats per token, which is less noisy than BLEU.{% endif %}"
  - smoke: "{% if built_in %}The smoke scale trains a small classifier, so that it needs no corpus.{% endif %}"
    laptop: >-
      {% if built_in %}Scaled down to one encoder and one decoder layer of width 48 and 1,000 subwords, on the
      German-English pairs of Multi30k. BLEU is from greedy translations of 500 test sentences.{% endif %}
    paper: >-
      {% if built_in %}Needs WMT17 as wmt17/{train,validation,test}.{en,de}. Unlike Aji and Heafield 2019, it uses
      linear instead of inverse square root decay. The architecture is a pre-norm Transformer base with greedy
      decoding.{% endif %}
seeds: {smoke: 1, quick: 3, laptop: 4, paper: 3}
first_seed: {quick: 0, laptop: 200}
settings:
  let:
    samples: {smoke: 256, quick: 12800, laptop: 232000}
    epochs: {paper: 8}
    batch: {default: 16, paper: 250}
    warmup_updates: {smoke: 1, quick: 48, laptop: 304, paper: 16000}
    gradients_per_update: 4
  problem:
    smoke: Digits
    laptop: Translation(vocabulary=1000, width=48, layers=1, heads=2, dropout=0.0, length=32, evaluated=500, bleu_sentences=500)
    paper: >-
      Translation(source='en', target='de', train='wmt17/train', validation='wmt17/validation', test='wmt17/test',
      vocabulary=36000, width=512, layers=6, heads=8, length=100, evaluated=None, bleu_sentences=None)
  problem.batch_size: "{{ batch }}"
  workers: 4
  optimizer: Adam(betas=[0.9, 0.98], fused=True)
  schedule: Polynomial
  schedule.warmup: "{{ int(length * warmup_updates) * gradients_per_update * batch }}"
  budget.samples: &samples {default: "{{ int(length * samples) }}", paper: omit}
  budget.epochs: {paper: "{{ length * epochs }}"}
  evaluate_every: *samples
  evaluate_train: 0
  cluster.bandwidth: 1.0e12
labels: {loss: test loss, bleu: {laptop: BLEU, paper: BLEU}, staleness_mean: mean staleness, length: relative run length}
parts:
  main:
    title: Staleness and batch size, separately and together
    arms:
      Synchronous: {method: SyncSGD, tune: {optimizer.lr: {laptop: [0.008, 0.016]}}}
      Small batch only: &small {method: SGD, workers: 1, let: {gradients_per_update: 1}}
      Stale only: &stale {method: "AccumulatedAsyncSGD(global_accumulation=1, local_accumulation=4)"}
      Asynchronous:
        method: AsyncSGD
        let: {gradients_per_update: 1}
        tune: {optimizer.lr: {laptop: [0.001, 0.002]}}
      Global accumulation: &global {method: AccumulatedAsyncSGD(global_accumulation=4)}
      Local and global: &both {paper: {method: "AccumulatedAsyncSGD(global_accumulation=2, local_accumulation=2)"}}
    over: {length: {smoke: [1], default: [0.125, 1]}}
    tune:
      over:
        optimizer.lr: {smoke: [0.01], laptop: [0.004, 0.008], paper: [0.0002, 0.0003, 0.0006, 0.0012]}
      extend: {smoke: 0, quick: 2, default: 4}
      seeds: {smoke: 1, quick: 1, default: 3}
      settings: {problem.bleu_sentences: {laptop: 0, paper: 0}}
    measures:
      gap: {value: "loss - ref('loss', arm='Synchronous')", label: test loss above synchronous training}
  # The same runs. A problem without BLEU skips only this part.
  translation:
    title: Translation quality of the full runs
    settings: {reuse: {part: main}}
    arms:
      Synchronous: {method: SyncSGD}
      Small batch only: *small
      Stale only: *stale
      Asynchronous: {method: AsyncSGD, let: {gradients_per_update: 1}}
      Global accumulation: *global
      Local and global: *both
    over: {length: [1]}
claims:
  - claim: Staleness alone hurts more than the smaller batch alone
    otherwise: Staleness alone hurts no more than the smaller batch alone
    measure: loss
    of: {arm: Stale only, length: 1}
    is: higher
    than: {arm: Small batch only}
  - claim: Stale gradients give a higher loss than synchronous training, at either batch size
    measure: loss
    of: {arm: [Stale only, Asynchronous], length: 1}
    is: higher
    than: {arm: Synchronous}
  - claim: The smaller batch alone gives a higher loss than synchronous training
    measure: loss
    of: {arm: Small batch only, length: 1}
    is: higher
    than: {arm: Synchronous}
  - claim: Global accumulation improves on plain asynchronous training
    headline: true
    measure: loss
    of: {arm: Global accumulation, length: 1}
    is: lower
    than: {arm: Asynchronous}
  - claim: Global accumulation ends less than 0.05 nats above synchronous training
    headline: true
    measure: loss
    of: {arm: Global accumulation, length: 1}
    is: lower
    than: {arm: Synchronous}
    margin: -0.05
  - claim: The gap between global accumulation and synchronous training is smaller in the longer runs
    measure: gap
    of: {arm: Global accumulation, length: 1}
    is: lower
    than: {length: min}
figures:
  length: {title: Test loss by run length, x: length, y: [loss, gap], log: x}
  transformer:
    title: Translation quality after the same number of sentences
    kind: bar
    of: {part: translation}
    x: arm
    y: {smoke: [loss], default: [loss, bleu]}
published:
  - source: Aji and Heafield 2019, Table 3
    note: >-
      Best validation BLEU on WMT17 English-German with four GPUs; ours is test BLEU. On the paper's test set (Table 4),
      synchronous training leads with 28.81, against 28.66 with global accumulation and 24.68 without.
    measure: {smoke: loss, default: bleu}
    of: {part: translation}
    rows:
      - {label: Synchronous, value: "35.66", of: {arm: Synchronous}}
      - {label: Asynchronous, value: "30.72", of: {arm: Asynchronous}}
      - {label: Local accumulation (stale only), value: "30.98", of: {arm: Stale only}}
      - {label: Global accumulation, value: "35.84", of: {arm: Global accumulation}}
      - paper: {label: Local and global accumulation, value: "35.68", of: {arm: Local and global}}
  - source: Aji and Heafield 2019, Table 3
    note: Mean staleness in updates.
    measure: staleness_mean
    of: {part: translation}
    rows:
      - {label: Asynchronous, value: "3", of: {arm: Asynchronous}}
      - {label: Local accumulation (stale only), value: "3", of: {arm: Stale only}}
      - {label: Global accumulation, value: "0.75", of: {arm: Global accumulation}}
