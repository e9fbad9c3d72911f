"""Models, gradients, evaluation and checkpoints, shared by `simulate` and `run`."""
