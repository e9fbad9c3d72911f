"""Models, gradients, evaluation and checkpoints, shared by `simulate` and `run`.

Start with `experiment_setup.py`.
"""
