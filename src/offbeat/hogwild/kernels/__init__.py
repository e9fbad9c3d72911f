"""The Numba kernels of Hogwild! training."""
