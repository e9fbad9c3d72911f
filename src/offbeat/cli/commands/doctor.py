"""`offbeat doctor [--device cuda]`"""

from __future__ import annotations

import importlib.util
import platform
from collections import defaultdict
from collections.abc import Sequence
from importlib import metadata

import torch

from ...methods import METHODS
from ...runtime.training.validation import require_device
from ...testing import check_device
from ...util.version import __version__
from ..errors import UsageError, one_line
from ..parsers import command_parser, parsed_options

PACKAGES = ("torch", "numpy", "numba", "transformers", "accelerate", "lightning", "ray")
EXTENSIONS = (
    "offbeat.tensors._conv_pool",
    "offbeat.tensors._vectors",
    "offbeat.transport.shm._queues",
)


def doctor(options: Sequence[str]) -> int:
    """Run `offbeat doctor`. The exit code is 1 if a check fails."""
    parser = command_parser("doctor")
    parser.add_argument("--device", type=str, default="cpu", help="Device to check, such as cuda.")
    device: str = parsed_options(parser, parser.parse_args, options).device
    _print_versions()
    try:
        require_device(device)
    except ValueError as error:
        raise UsageError(str(error)) from error
    _print("device", _describe(torch.device(device)))
    if torch.device(device).type != "cpu":
        _print("", "offbeat's own tests have never run on a GPU; please report this output")
    print(f"\nSimulating each method twice on {device} and comparing with the CPU's serial result:")
    families = defaultdict[str, list[str]](list)
    for name, method in METHODS.items():
        families[method.family].append(name)
    has_failed = False
    for family, names in families.items():
        failures = [f"{name}: {text}" for name in names if (text := _failure(name, device))]
        passed = f"{len(names) - len(failures)} of {len(names)} methods match"
        _print(family, f"{'FAILED' if failures else 'ok'}, {passed}")
        for failure in failures:
            _print("", failure)
        has_failed |= bool(failures)
    return int(has_failed)


def _failure(name: str, device: str) -> str | None:
    try:
        check_device(METHODS[name](), device)
    except (AssertionError, RuntimeError, TypeError, ValueError) as error:
        return one_line(error)
    return None


def _print_versions() -> None:
    _print("offbeat", __version__)
    _print("Python", f"{platform.python_version()} on {platform.platform()}")
    for package in PACKAGES:
        try:
            _print(package, metadata.version(package))
        except metadata.PackageNotFoundError:
            _print(package, "not installed")
    built = [name.rpartition(".")[2] for name in EXTENSIONS if _is_built(name)]
    _print("C extensions", ", ".join(built) or "none")


def _is_built(extension: str) -> bool:
    try:
        return importlib.util.find_spec(extension) is not None
    except (ImportError, AttributeError):  # The transport imports only on Linux.
        return False


def _describe(device: torch.device) -> str:
    if device.type == "cpu":
        return f"cpu ({torch.backends.cpu.get_cpu_capability()})"
    if device.type != "cuda":
        return str(device)
    return (
        f"{device} ({torch.cuda.get_device_name(device)}, {torch.cuda.device_count()} visible, "
        f"CUDA {torch.version.cuda}, cuDNN {torch.backends.cudnn.version()})"
    )


def _print(name: str, text: str) -> None:
    print(f"{name:<18}{text}", flush=True)
