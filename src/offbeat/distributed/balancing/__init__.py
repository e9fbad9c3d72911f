"""Balanced batches: all ranks take DDP's steps, and divide each step's samples by speed.

`Balancer` is the entry point. Each pass over a loader is an `Epoch`, whose ranks post their step
times and their surplus indices to the job's store, a block of steps before they are needed.
"""
