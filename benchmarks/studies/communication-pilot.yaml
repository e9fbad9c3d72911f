question: Can the test loss of the communication benchmark separate methods?
description: The benchmark's settings on two seeds that it does not report. Halving the steps should cost over 0.05 in test loss.
seeds: 2
settings:
  let: {halvings: 0}
  problem: CharacterText(corpus=sotu, shuffle=true, validation=0.02, evaluated=2048, batch_size=8)
  workers: 8
  optimizer: AdamW(lr=0.01, betas=[0.9, 0.99], weight_decay=0.0, fused=True)
  clip_norm: 1.0
  clip_mean: true
  schedule: Cosine
  schedule.warmup: "{{ 10240 // 2 ** halvings }}"
  budget.samples: "{{ 163840 // 2 ** halvings }}"
  evaluate_every: 1000000000
parts:
  main:
    arms:
      All-reduce with half the steps: {method: AllReduceSGD, let: {halvings: 1}}
      All-reduce: {method: AllReduceSGD}
      DiLoCo: {method: "DiLoCo(local_steps=20, outer_lr=1.0, outer_momentum=0.7, outer_warmup=8)", optimizer.lr: 0.003}
