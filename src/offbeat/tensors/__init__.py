"""Flat parameter vectors, and the optimizers and kernels that update them.

Start with `parameters.py`.
"""
