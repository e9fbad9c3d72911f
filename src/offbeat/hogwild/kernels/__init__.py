"""The Numba kernels of Hogwild! training.

Start with `loops.py`.
"""
