"""Seeing a GPU. `tests/accelerators` has the cases that then train on one."""

import sys

import pytest
import torch

from offbeat.simulator import default_device


@pytest.mark.parametrize(
    ("system", "visible", "nvml", "runtime", "expected"),
    [
        ("win32", "0", -1, 1, "cuda"),
        ("win32", "0", -1, 0, None),
        ("linux", "MIG-8932f937", -1, None, "cuda"),
        ("linux", "0", 1, None, "cuda"),
        ("linux", "0", -1, None, None),
    ],
)
def test_a_gpu_is_visible_without_asking_the_runtime_where_processes_fork(
    system, visible, nvml, runtime, expected, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", system)
        patch.setenv("CUDA_VISIBLE_DEVICES", visible)
        patch.setattr(torch.version, "hip", None)
        patch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
        patch.setattr(torch.cuda, "is_initialized", lambda: False)
        patch.setattr(torch.cuda, "device_count", lambda: runtime)
        patch.setattr(default_device, "count_gpus_with_nvml", lambda: nvml)
        assert default_device.visible_gpu() == expected
