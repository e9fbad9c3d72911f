"""Measure each worker's steps, and collect them on rank 0.

A row of metrics.csv is a mean over all workers and at least ten steps. workers.csv has at most one
row per worker and second. These are their columns:

- `steps` and `samples`: optimizer steps of all workers, including those that a scaler skipped.
- `worker_loss`: the training loss of the workers' own models. It leaves out skipped steps and
  discarded gradients. Balanced batches weight it by batch size, if each worker is one rank.
- `loss` and `consensus`: the consensus model's loss and the distance to it; see `coordinates.py`.
- `learning_rate`: that of the first parameter group.
- `wait_seconds`: the time per step spent waiting in `step()`, `backward()` and collectives. On a
  GPU it includes the optimizer's kernels, except under `AllReduceSGD`. A worker's last step
  includes its wait for the end of the job.
- `compute_seconds`: the rest of a step, with loading and evaluation.
- `bytes`: the bytes sent so far. Under plain DDP, they are those of a ring all-reduce.
- `staleness`: the steps by which a gradient is out of date. It can be high in rank 0's first step,
  which opens the directory.

Each rank's clock starts in its own first step, so timelines can be shifted against each other.
Values of `node.record` are read once per step, so they miss some of a server's updates. With
several optimizers, or several ranks per worker, the figures are those of the first.

After a resume with the same script and method, the curves continue the earlier ones. The timeline,
workers.csv and the summary cover only the last attempt. If recording fails, the job warns once and
continues.

Start with `monitor.py`.
"""
