"""Capture work as a graph, and find out beforehand whether that can succeed.

The functions take the device's module, such as `torch.cuda`, from the device, so that the tests'
emulated one can stand in.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from ...util.devices import is_out_of_memory
from ...util.errors import user_code_location
from ...util.random_state import comparable_random_state
from ..determinism import seeded

SHORT_MEMORY = "memory is short"
_FAILED_GRAPHS: list[object] = []
"""Graphs whose capture could not be ended. The allocator may still refer to them."""


class NoGraph(Exception):
    """Its message says why gradients are not computed as graphs."""


def has_graphs(device: torch.device) -> bool:
    # A simulation with graphs has aborted the process under the cudaMallocAsync allocator.
    if device.type == "cuda" and torch.cuda.get_allocator_backend() != "native":
        return False
    return hasattr(torch.get_device_module(device), "CUDAGraph")


def default_generator(device: torch.device) -> torch.Generator:
    """Return the global generator of a device that has an index."""
    accelerator: Any = torch.get_device_module(device)
    return accelerator.default_generators[device.index]


def free_bytes(device: torch.device) -> int:
    """Return the memory that this process may still reserve."""
    accelerator: Any = torch.get_device_module(device)
    free, total = accelerator.mem_get_info(device)
    limit = total * accelerator.get_per_process_memory_fraction(device)
    return min(free, int(limit) - accelerator.memory_reserved(device))


def spare_bytes(device: torch.device, needed: int) -> int:
    """Return the free memory beyond `needed`. If that is negative, empty the cache first."""
    if free_bytes(device) < needed:
        accelerator: Any = torch.get_device_module(device)
        accelerator.empty_cache()
    return free_bytes(device) - needed


def warm_up(work: Callable[[], object], device: torch.device) -> None:
    """Run `work` eagerly, without changing any generator.

    Raises:
        NoGraph: if it waits for the device, which would break a capture, or draws on the CPU, which
            a replay would leave out.
    """
    with seeded(0, device):
        before = comparable_random_state()
        with explaining_failure(), _waits_forbidden(device):
            work()
        if comparable_random_state() != before:
            raise NoGraph("the code draws random numbers on the CPU")


@contextmanager
def explaining_failure() -> Generator[None]:
    """Turn any error into `NoGraph`. If the user's code is at fault, a serial run reports that."""
    try:
        yield
    except NoGraph:
        raise
    except Exception as error:
        if is_out_of_memory(error):
            raise NoGraph(SHORT_MEMORY) from error
        where = user_code_location(error)
        if "called a synchronizing" in str(error):
            raise NoGraph(f"the code reads or sends a tensor's values{where}") from error
        first_line = str(error).partition("\n")[0]
        raise NoGraph(f"the capture failed{where}: {first_line:.200}") from error


@contextmanager
def _waits_forbidden(device: torch.device) -> Generator[None]:
    accelerator: Any = torch.get_device_module(device)
    previous = accelerator.get_sync_debug_mode()
    try:
        with warnings.catch_warnings(action="ignore"):  # PyTorch calls this mode a prototype.
            accelerator.set_sync_debug_mode("error")
        yield
    finally:
        accelerator.set_sync_debug_mode(previous)


@contextmanager
def capturing(
    graph: Any, device: torch.device, states: Sequence[Any], pool: Any
) -> Generator[None]:
    """Record the current stream's work in `graph`. It may draw from these generator states.

    The first state is in use until the block selects another. The global state takes no part,
    because a failed capture would leave it unusable. `pool` is the memory of another graph, if any.
    """
    generator: Any = default_generator(device)
    with ExitStack() as stack:
        if gc.isenabled():  # Collecting another graph or pinned memory would break the capture.
            gc.disable()
            stack.callback(gc.enable)
        stack.callback(generator.graphsafe_set_state, generator.graphsafe_get_state())
        generator.graphsafe_set_state(states[0])
        if torch.__version__ < "2.14":  # Later versions register a state when it is first used.
            for state in states:
                graph.register_generator_state(state)
        graph.capture_begin(pool=pool, capture_error_mode="thread_local")
        try:
            yield
        finally:
            _FAILED_GRAPHS.append(graph)
            graph.capture_end()
            _FAILED_GRAPHS.remove(graph)
