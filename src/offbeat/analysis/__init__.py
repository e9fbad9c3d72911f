"""Measure the shape of the loss around a model's parameters.

The functions take `(model, loss_function, batches, ...)`. `loss_function(outputs, targets)` returns
the mean loss of a batch, and `batches` is a finite iterable, such as a `DataLoader`, that is read
once and kept in memory. The model is evaluated in eval mode with respect to the parameters that
require gradients. The model and torch's random state are left unchanged.

Batches are weighted by their number of labels, or else by the length of their first dimension.
With time-major batches and float targets, pass batches of equal size, or analyze a run.

Every measure that uses the Hessian first checks one product against finite differences, because
autograd's second derivative can be wrong, as with a straight-through estimator. A model that draws
random numbers in eval mode is measured at one fixed draw. TF32 is turned off meanwhile.

With the default settings, a measure costs up to about a hundred passes over the batches. It holds
a fixed number of model-sized vectors.

Start with `objective.py`.
"""

from .ball import BallSharpness, ball_sharpness
from .coordinates import sensitivity
from .hessian import Estimate, SpectralDensity, hessian_eigenvalues, hessian_trace, spectral_density
from .noise import GradientNoise, gradient_noise_scale
from .runs import Analysis, Settings, analyze, path_between
from .slices import LossPath, LossSlice, loss_path, loss_slice

__all__ = [
    "Analysis",
    "BallSharpness",
    "Estimate",
    "GradientNoise",
    "LossPath",
    "LossSlice",
    "Settings",
    "SpectralDensity",
    "analyze",
    "ball_sharpness",
    "gradient_noise_scale",
    "hessian_eigenvalues",
    "hessian_trace",
    "loss_path",
    "loss_slice",
    "path_between",
    "sensitivity",
    "spectral_density",
]
