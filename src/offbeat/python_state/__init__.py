"""Give each worker its own Python state, such as a step counter, in one shared model and loss.

Under DDP, each process has its own model and loss. An instance for each worker would multiply the
memory of frozen weights. Instead, what a worker has changed so far is put in place before its
gradient, and taken out again afterwards.

Global variables, closures and iterators stay shared.

Evaluations, `run.model()`, `track`, `analyze` and `progress` see the state of the worker with the
most gradients. Only `track` and `progress` can change it: what they set replaces that value for all
workers. A list that training only fills is copied for each gradient, so empty it in one of them.

`baseline.py` finds and undoes changes, and `packing.py` turns them into plain data. `workers.py`
keeps them for each worker, and `instances.py` lends them to other instances of the model.

Start with `baseline.py`.
"""
