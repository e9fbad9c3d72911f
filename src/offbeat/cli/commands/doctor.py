"""`offbeat doctor`: check this installation, and print a summary to paste into a bug report.

It checks that libraries still have the private names that offbeat uses, that typical models and
every method give the CPU's result on the device, and that a real run and short jobs finish.

The jobs run on Linux, under both `offbeat launch` and `distribute`, with one rank per GPU. Ranks
that have to share a GPU use Gloo, and NCCL is then reported as untested.
"""

from __future__ import annotations

import faulthandler
import importlib.util
import platform
import sys
from collections import defaultdict
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from importlib import metadata

import torch
from torch.cuda.nccl import version as nccl_version

from ...api import run_experiment
from ...methods import METHODS, AllReduceSGD
from ...testing import check_device, simulated, small_experiment
from ...testing.jobs import JOB_METHODS, backend_for, check_job
from ...testing.own_models import OWN_MODELS, check_own_model
from ...training.thread_kernels import kernels_available, thread_kernels
from ...training.validation import require_device
from ...util.errors import RunError
from ...util.progress import progress_bar
from ...util.torch_private import TORCH
from ...util.version import __version__
from ..errors import UsageError, one_line, usage_errors
from ..parsers import command_parser, parse_command

PACKAGES = ("torch", "numpy", "numba", "transformers", "accelerate", "lightning", "ray")
EXTENSIONS = (
    "offbeat.tensors._conv_pool",
    "offbeat.tensors._vectors",
    "offbeat.real.transport.shm._queues",
)
PRIVATE_NAMES = {
    "accelerate": "offbeat.integrations.accelerate",
    "jsonargparse": "offbeat.experiments.parsing.argparse_private",
    "lightning": "offbeat.integrations.lightning",
    "numba": "offbeat.hogwild.kernels.compiling",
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
    passes = device.type == "cpu" or _check_own_models(parsed.device)
    passes &= _check_private_names() & _check_thread_kernels() & _check_methods(parsed.device)
    passes &= _check_real_run()
    if ranks and sys.platform == "linux":
        passes &= _check_jobs(device.type, ranks)
    elif sys.platform == "linux":
        report("jobs", "untested; add --ranks 2 to check launch and distribute")
    else:
        report("jobs", "untested, because they require Linux")
    if device.type != "cpu":
        print("\noffbeat has run on only one kind of GPU, so a report helps even if all is ok.")
    print("\nPaste this output into a bug report.")
    return int(not passes)


def report(name: str, text: str) -> None:
    print(f"{name:<18}{text}", flush=True)


def _in_progress(label: str, names: Sequence[str]) -> Generator[str]:
    """Yield the names, and show the current one in a progress bar."""
    with progress_bar(label, transient=True) as bar:
        for done, name in enumerate(names):
            if bar:
                bar(done / len(names), name)
            yield name


@contextmanager
def _time_limit() -> Generator[None]:
    faulthandler.dump_traceback_later(TIMEOUT, exit=True, file=2)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()


def _check_own_models(device: str) -> bool:
    print(f"\nSimulating typical models on {device} and comparing with the CPU:", flush=True)
    passes = True
    for name, factory in OWN_MODELS.items():
        try:
            with _time_limit():
                report(name, f"ok, {check_own_model(factory, device)}")
        except Exception as error:
            report(name, f"FAILED, {one_line(error)}")
            passes = False
    print()
    return passes


def _check_thread_kernels() -> bool:
    """Check that dropout draws the same mask from a thread's generator as from the global one."""
    if not kernels_available():
        report("thread kernels", "unavailable, so models with dropout run on one thread")
        return True
    generator = torch.default_generator.clone_state()
    try:
        expected = torch.dropout(torch.ones(64), 0.5, train=True)
        with thread_kernels(generator):
            mask = torch.dropout(torch.ones(64), 0.5, train=True)
        failure = None if torch.equal(mask, expected) else "dropout ignores the thread's generator"
    except (RuntimeError, TypeError) as error:
        failure = one_line(error)
    report("thread kernels", f"FAILED, {failure}" if failure else "ok")
    return not failure


def _check_private_names() -> bool:
    missing = [str(name.error()) for name in TORCH.missing()]
    packages = list(PRIVATE_NAMES) if sys.platform == "linux" else []
    for package in _in_progress("private names", packages):
        if importlib.util.find_spec(package) is not None:
            try:
                importlib.import_module(PRIVATE_NAMES[package]).LIBRARY.require_all()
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
        errors = {name: _method_error(name, device) for name in _in_progress(family, names)}
        failures = [f"{name}: {text}" for name, text in errors.items() if text]
        passed = f"{len(names) - len(failures)} of {len(names)} methods match"
        report(family, f"{'FAILED' if failures else 'ok'}, {passed}")
        for failure in failures:
            report("", failure)
        passes &= not failures
    return passes


def _method_error(name: str, device: str) -> str | None:
    """Check one method on the device. Return the error message, or None if it passes."""
    try:
        with _time_limit():
            check_device(METHODS[name](), device)
    except (AssertionError, RuntimeError, TypeError, ValueError) as error:
        return one_line(error)
    return None


def _check_real_run() -> bool:
    """Check that two processes on the CPU train the same model as the simulator."""
    experiment = small_experiment(AllReduceSGD(), workers=2)
    try:
        real = run_experiment(experiment, progress=False)
        failure = real.error
        if not failure and not torch.allclose(real.vector, simulated(experiment).vector):
            failure = "the model differs from the simulator's"
    except (OSError, RunError, ValueError) as error:
        failure = one_line(error)
    report("real run", f"FAILED, {failure}" if failure else "ok")
    return not failure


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
    built = [name.rpartition(".")[2] for name in EXTENSIONS if importlib.util.find_spec(name)]
    report("C extensions", ", ".join(built) or "none")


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
