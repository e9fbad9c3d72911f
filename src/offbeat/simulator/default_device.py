"""The device of a simulation whose call names none, and the hint to use an idle GPU."""

from __future__ import annotations

import os
import time
import warnings
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

import torch

from ..experiments.experiment import Experiment
from ..experiments.identity.reachable import keeping_generators
from ..problems.own import is_own_problem
from ..system.platforms import is_linux
from ..training.determinism import seeded
from ..util.devices import using_threads
from ..util.notices import for_caller, say_once
from ..util.torch_private import count_gpus_with_nvml

LONG_SECONDS = 60.0
"""The duration from which a GPU is worth mentioning."""
MIN_MEASURED_SECONDS = 5.0
"""An earlier estimate of the duration would mostly measure the start."""


def visible_gpu() -> str | None:
    """Return the type of this machine's GPU, without initializing CUDA, which breaks forks."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        return None
    with warnings.catch_warnings(action="ignore"):  # Counting warns if there is no driver.
        if accelerator.type == "cuda" and is_linux() and not torch.version.hip:
            is_visible = torch.cuda.is_initialized() or _has_unused_gpu()
        else:  # Only Linux forks, and only there does PyTorch find NVML.
            is_visible = torch.get_device_module(accelerator).device_count() > 0
    return accelerator.type if is_visible else None


def _has_unused_gpu() -> bool:
    is_slice = os.environ.get("CUDA_VISIBLE_DEVICES", "").startswith("MIG-")
    return is_slice or count_gpus_with_nvml() > 0  # PyTorch counts no MIG slice with NVML.


def with_default_device(experiments: Sequence[Experiment], saved: str | None) -> list[Experiment]:
    """Give the experiments of a call without a device the `saved` one, or that of their model.

    They all get the same one, which the first decides.
    """
    if saved is not None:
        return [replace(experiment, device=saved) for experiment in experiments]
    gpu = visible_gpu()
    if gpu is None:
        return list(experiments)
    device = _device_of_model(experiments[0], gpu)
    return [replace(each, device=device, _ignores_gpu=device == "cpu") for each in experiments]


def _device_of_model(experiment: Experiment, gpu: str) -> str:
    if not is_own_problem(experiment.problem):
        return "cpu"
    # The run reports what is wrong with the factory.
    with suppress(Exception), _leaving_no_draws(experiment, gpu), using_threads(1):
        for parameter in experiment.problem.model().parameters():
            if parameter.device.type == gpu:
                # Without an index, `jobs` can use every GPU.
                is_current = parameter.device == torch.empty(0, device=gpu).device
                return gpu if is_current else str(parameter.device)
    return "cpu"


@contextmanager
def _leaving_no_draws(experiment: Experiment, gpu: str) -> Generator[None]:
    is_unused = gpu == "cuda" and not torch.cuda.is_initialized()
    device = torch.device("cpu" if is_unused else gpu)
    with keeping_generators(experiment, seed=0), seeded(experiment.seed, device):
        yield
    if is_unused and torch.cuda.is_initialized():  # The factory may have drawn there.
        torch.cuda.manual_seed(torch.cuda.initial_seed())


class GpuHint:
    """Says once how to select the GPU, if work on the CPU is going to take long."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._is_said = False

    def update(self, experiment: Experiment, fraction: float) -> None:
        """Report that this fraction of the work is done."""
        elapsed = time.monotonic() - self._began
        is_long = elapsed > max(MIN_MEASURED_SECONDS, fraction * LONG_SECONDS)
        if is_long and experiment._ignores_gpu and not self._is_said:
            self._is_said = True
            gpu = torch.accelerator.current_accelerator()
            setting = for_caller(f'device="{gpu}"', f"--device {gpu}")
            say_once(f"this will take over a minute on the CPU; to use your GPU, pass {setting}")
