"""Models, gradients and evaluation, built from an experiment."""
