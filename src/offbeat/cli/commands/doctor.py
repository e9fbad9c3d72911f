"""`offbeat doctor`: check this installation, and print a summary to paste into a bug report.

It checks that libraries still have the private names that offbeat uses, that every method gives the
CPU's result on the device, and, with several ranks, that short training jobs finish.
"""

from __future__ import annotations

import faulthandler
import importlib.util
import platform
import sys
from collections import defaultdict
from collections.abc import Sequence
from importlib import metadata

import torch
from torch.cuda.nccl import version as nccl_version

from ...experiments.training.validation import require_device
from ...methods import METHODS
from ...testing import check_device
from ...testing.jobs import JOB_METHODS, backend_for, check_job
from ...util.torch_private import TORCH
from ...util.version import __version__
from ..errors import UsageError, one_line, usage_errors
from ..parsers import command_parser, parse_command

PACKAGES = ("torch", "numpy", "numba", "transformers", "accelerate", "lightning", "ray")
EXTENSIONS = (
    "offbeat.tensors._conv_pool",
    "offbeat.tensors._vectors",
    "offbeat.transport.shm._queues",
)
PRIVATE_NAMES = {
    "accelerate": "offbeat.integrations.accelerate",
    "jsonargparse": "offbeat.experiments.parsing.argparse_private",
    "lightning": "offbeat.integrations.lightning",
    "ray": "offbeat.grid.ray_cluster",
    "transformers": "offbeat.integrations.transformers",
}
"""Maps a library to the module whose `LIBRARY` lists the private names that offbeat uses in it."""
TIMEOUT = 180
"""Seconds after which a check prints the stacks of all threads and exits."""


def doctor(options: Sequence[str]) -> int:
    """Run `offbeat doctor`. The exit code is 1 if a check fails."""
    parser = command_parser("doctor")
    parser.add_argument("--device", type=str, default="cpu", help="Device to check, such as cuda.")
    parser.add_argument(
        "--ranks",
        type=int | None,
        help="Ranks of the training jobs, or 0 for no jobs. Default: 2 to 4 on GPUs, 0 on the CPU.",
    )
    parsed = parse_command(parser, options)
    if parsed.ranks is not None and (parsed.ranks < 0 or parsed.ranks == 1):
        raise UsageError(f"--ranks is {parsed.ranks}; it must be 0 or at least 2")
    _report_versions()
    with usage_errors():
        require_device(parsed.device)
    device = torch.device(parsed.device)
    report("device", _describe_device(device))
    ranks: int | None = parsed.ranks
    if ranks is None:
        ranks = 0 if device.type == "cpu" else min(4, max(2, torch.accelerator.device_count()))
    # Use `&` instead of `and`, so that every check runs.
    passes = _check_private_names() & _check_methods(parsed.device)
    if ranks and sys.platform == "linux":
        passes &= _check_jobs(device.type, ranks)
    elif sys.platform == "linux":
        report("jobs", "untested; add --ranks 2 to check launch and distribute")
    else:
        report("jobs", "untested, because they require Linux")
    if device.type != "cpu":
        print("\noffbeat's own tests have never run on a GPU, so a report helps even if all is ok.")
    print("\nPaste this output into a bug report.")
    return int(not passes)


def report(name: str, text: str) -> None:
    print(f"{name:<18}{text}", flush=True)


def _check_private_names() -> bool:
    missing = [str(name.error()) for name in TORCH.missing()]
    for package, module in PRIVATE_NAMES.items() if sys.platform == "linux" else ():
        if importlib.util.find_spec(package) is not None:
            try:
                importlib.import_module(module).LIBRARY.require_all()
            except ImportError as error:
                missing.append(one_line(error))
    report("private names", "FAILED" if missing else "ok")
    for text in missing:
        report("", text)
    return not missing


def _check_methods(device: str) -> bool:
    print(f"\nSimulating each method twice on {device} and comparing with the CPU's serial result:")
    families = defaultdict[str, list[str]](list)
    for name, method in METHODS.items():
        families[method.family].append(name)
    passes = True
    for family, names in families.items():
        failures = [f"{name}: {text}" for name in names if (text := _method_error(name, device))]
        passed = f"{len(names) - len(failures)} of {len(names)} methods match"
        report(family, f"{'FAILED' if failures else 'ok'}, {passed}")
        for failure in failures:
            report("", failure)
        passes &= not failures
    return passes


def _method_error(name: str, device: str) -> str | None:
    """Check one method on the device. Return the error message, or None if it passes."""
    faulthandler.dump_traceback_later(TIMEOUT, exit=True, file=2)
    try:
        check_device(METHODS[name](), device)
    except (AssertionError, RuntimeError, TypeError, ValueError) as error:
        return one_line(error)
    finally:
        faulthandler.cancel_dump_traceback_later()
    return None


def _check_jobs(device_type: str, ranks: int) -> bool:
    print(f"\nTraining on {ranks} ranks, saving before a barrier, and raising on one rank:")
    backend, passes = backend_for(device_type, ranks), True
    report("backend", f"{backend} on {ranks} ranks")
    if device_type == "cuda" and backend != "nccl":
        report("NCCL", "untested; it needs a GPU for each rank")
    for method in JOB_METHODS:
        for command in ("launch", "distribute"):
            try:
                check_job(method, device_type, ranks, launches=command == "launch", limit=TIMEOUT)
                report(command, f"ok, {method}")
            except AssertionError as error:
                report(command, f"FAILED, {method}: {error}")
                passes = False
    return passes


def _report_versions() -> None:
    report("offbeat", __version__)
    report("Python", f"{platform.python_version()} on {platform.platform()}")
    for package in PACKAGES:
        try:
            report(package, metadata.version(package))
        except metadata.PackageNotFoundError:
            report(package, "not installed")
    built = [name.rpartition(".")[2] for name in EXTENSIONS if _is_built(name)]
    report("C extensions", ", ".join(built) or "none")


def _is_built(extension: str) -> bool:
    try:
        return importlib.util.find_spec(extension) is not None
    except (ImportError, AttributeError):  # The transport imports only on Linux.
        return False


def _describe_device(device: torch.device) -> str:
    if device.type == "cpu":
        return f"cpu ({torch.backends.cpu.get_cpu_capability()})"
    if device.type != "cuda":
        return str(device)
    nccl = nccl_version() if torch.distributed.is_nccl_available() else None
    return (
        f"{device} ({torch.cuda.get_device_name(device)}, {torch.cuda.device_count()} visible, "
        f"CUDA {torch.version.cuda}, cuDNN {torch.backends.cudnn.version()}, NCCL {nccl})"
    )
