"""Probes: measurements of a saved run that a study file can call, such as `curvature()`.

A probe takes the run and the arguments written in the study file. It returns a number, or a
dictionary of numbers that a measure reads as `probe().key`. `Measurements` caches the result.

`PROBES` lists them. Three describe the method's topology: `spectral_gap()`, which is per round,
`effective_neighbors(decay)` and `quadratic_rate(lr, noise)`. `sharpness()` analyzes the minimum;
its keys are listed in `analysis.runs.sharpness`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from ..analysis.coordinates import sensitivity
from ..analysis.objective import objective
from ..analysis.runs import (
    Settings,
    analyze,
    load_model_and_samples,
    loss_function_of,
    seeded_batches,
    sharpness,
)
from ..runs.run import Run
from ..topology import noise
from ..topology.spectra import contraction

STALE_ERROR_BATCHES = 32
"""The number of minibatches over which `stale_error` averages."""


def _topology_probe(function: Callable[..., float]) -> Callable[..., float]:
    """Turn `function(topology, size)` into a probe. It returns NaN if there is no topology."""

    def probe(run: Run, *args: float, **kwargs: float) -> float:
        topology = getattr(run.experiment.method, "topology", None)
        if topology is None:
            return math.nan
        return function(topology, run.experiment.cluster.workers, *args, **kwargs)

    return probe


def curvature(run: Run, samples: int = 1024) -> dict[str, float]:
    """Return the top Hessian eigenvalue and the gradient noise on up to `samples` samples.

    "variance" is that of one sample's gradient, and "noise_scale" is the batch size at which the
    noise is as large as the gradient.
    """
    settings = Settings(measures=("eigenvalues", "noise"), eigenvalues=1, samples=samples)
    analysis = analyze(run, settings)
    return {
        "top_eigenvalue": analysis.summary().get("top_eigenvalue", math.nan),
        "variance": analysis.noise.variance if analysis.noise else math.nan,
        "noise_scale": analysis.noise.scale if analysis.noise else math.nan,
    }


def layer_sensitivity(run: Run) -> dict[str, float]:
    """Return how fast the gradient changes per standardized coordinate of three parameter tensors.

    These are the "first" and the "last" weight matrix, and the tensor with the "largest" value.
    """
    model, samples, batch_size = load_model_and_samples(run, Settings())
    batches = seeded_batches(samples, batch_size, 0)
    by_layer = sensitivity(model, loss_function_of(run.experiment.problem), batches, by="layer")
    weights = [by_layer[n] for n, p in model.named_parameters() if p.ndim > 1 and n in by_layer]
    first, last = (weights[0], weights[-1]) if weights else (math.nan, math.nan)
    return {"first": first, "last": last, "largest": max(by_layer.values())}


def stale_error(run: Run, delay: int) -> dict[str, float]:
    """Return how well two diagonal Hessians predict the change of a gradient g over `delay` steps.

    The steps move the final model by dx, with the run's optimizer at its peak learning rate. Each
    value is the cosine between the actual change of g and a prediction, averaged over minibatches.
    "outer_product" predicts g * g * dx, as DC-ASGD does, and "identity" predicts dx.
    """
    problem, size = run.experiment.problem, run.experiment.batch_size
    model, samples, _ = load_model_and_samples(
        run, Settings(samples=STALE_ERROR_BATCHES * size, batch_size=size)
    )
    batches = seeded_batches(samples, size, 0)
    cosines: list[Tensor] = []
    with objective(model, loss_function_of(problem), batches[:1]) as loss_at:

        def gradient(x: Tensor, index: int) -> Tensor:
            loss_at.batches = [batches[index % len(batches)]]
            return loss_at.loss_and_gradient(x.detach())[1]

        for trial in range(STALE_ERROR_BATCHES):
            start = loss_at.center  # The final model's parameters.
            x, stale = nn.Parameter(start.clone()), gradient(start, trial)
            optimizer = run.experiment.optimizer([x])
            for step in range(1, delay + 1):
                x.grad = gradient(x, trial + step)
                optimizer.step()
            dx, change = x.detach() - start, gradient(x, trial) - stale
            predictions = torch.stack([stale * stale * dx, dx]).double()
            cosines.append(torch.cosine_similarity(predictions, change, eps=1e-100))
    outer_product, identity = torch.stack(cosines).mean(0).tolist()
    return {"outer_product": outer_product, "identity": identity}


PROBES: dict[str, Callable[..., Any]] = {
    "sharpness": sharpness,
    "layer_sensitivity": layer_sensitivity,
    "stale_error": stale_error,
    "curvature": curvature,
    "spectral_gap": _topology_probe(lambda topology, size: 1 - contraction(topology, size)),
    "effective_neighbors": _topology_probe(noise.effective_neighbors),
    "quadratic_rate": _topology_probe(noise.quadratic_rate),
}
