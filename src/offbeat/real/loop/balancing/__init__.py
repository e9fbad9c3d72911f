"""Balanced batches: all ranks take DDP's steps, and divide each step's samples by speed.

`Balancer` is the entry point. Each pass over a loader is an `Epoch`, which is cut into *blocks* of
consecutive steps. One block ahead, each rank posts its step times to the job's store, along with
the sample indices that it gives away to faster ranks.

Start with `balancer.py`.
"""
