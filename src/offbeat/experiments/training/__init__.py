"""What `simulate` and `run` share: models, gradients, evaluation and checkpoints."""
