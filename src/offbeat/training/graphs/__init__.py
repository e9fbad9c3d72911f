"""Replay gradients as CUDA graphs on several streams, for `simulator.graph_backend`.

A *lane* is a stream, static buffers, generator states and a graph that gathers a batch and runs
the forward and the backward pass. A replay costs the host one call, and the lanes run at once.
A lane has a graph for each form of batch, and replays one for each micro-batch of a gradient.

A graph records the kernels of the serial backend. If these are deterministic, the results are
bitwise identical to its results for any number of lanes, so that number may depend on free memory.

Start with `lanes.py`.
"""
