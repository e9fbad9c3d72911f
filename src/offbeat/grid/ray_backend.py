"""Run batches of simulations on Ray, and save the files that they return on this machine."""

from __future__ import annotations

import itertools
import math
import os
import pickle
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from torch import Tensor

from ..system.pickling import RemoteCall
from ..util.notices import say
from .backends import BackendError, Finished, Ray, Submit
from .ray_cluster import ORIGINAL_HOME_VARIABLE, connected, require_reachable
from .shared_globals import shared_globals
from .shipping import UserCode, run_remotely, save_files
from .tasks import Batch

RETRIES = 3
"""How often Ray reruns a batch whose process or node died."""
MAX_PENDING_BATCHES = 4096
POLL_SECONDS = 5.0


@contextmanager
def ray_pool(settings: Ray, jobs: int) -> Generator[Submit]:
    """Run batches on Ray. A local instance has enough CPUs for `jobs` of them at a time."""
    driver: _Driver | None = None
    with ExitStack() as stack:

        def submit(batches: Sequence[Batch]) -> Finished:
            nonlocal driver
            if driver is None:  # Connect only when there is something to run.
                cpus = max(_required_resources(settings, batch)["CPU"] for batch in batches)
                ray = stack.enter_context(connected(settings, math.ceil(jobs * cpus)))
                driver = _Driver(ray, settings)
                stack.callback(driver.cancel)
            return driver.run(batches)

        yield submit


def _required_resources(settings: Ray, batch: Batch) -> dict[str, float]:
    """Return the resources to reserve for a batch."""
    threads = max((experiment.threads for experiment in batch.experiments), default=1)
    cuda = any(experiment.device.startswith("cuda") for experiment in batch.experiments)
    return {
        "CPU": settings.cpus or threads,
        "GPU": int(cuda) if settings.gpus is None else settings.gpus,
    }


class _Upload(NamedTuple):
    tensor: Tensor  # Kept alive, so that no other tensor gets its `id`.
    reference: Any  # To the copy in Ray's object store.


class _Driver:
    """Submits batches to a connected Ray cluster, and saves their results as they finish."""

    def __init__(self, ray: Any, settings: Ray) -> None:
        self._ray = ray
        self._settings = settings
        self._cpu_function = ray.remote(max_retries=RETRIES)(_entry_point())
        # A reused worker process would keep its first GPU, so each GPU batch gets a new one. That
        # takes a second remote function, because `options()` cannot set `max_calls`.
        self._gpu_function = ray.remote(max_retries=RETRIES, max_calls=1)(_entry_point())
        self._user_code = ray.put(pickle.dumps(UserCode()))
        self._uploads: dict[int, _Upload] = {}
        self._pending: dict[Any, tuple[Batch, RemoteCall]] = {}
        """The submitted batches, by the Ray reference to their result."""
        self._checked_resources: list[dict[str, float]] = []
        # `run` probes the head node, except under Ray Client, where it need not be reachable.
        is_client = ray.util.client.ray.is_connected()
        self._head_node: str | None = None if is_client else ray.get_runtime_context().gcs_address

    def run(self, batches: Sequence[Batch]) -> Finished:
        """Yield each batch with its results, in the order in which they finish."""
        waiting = iter(batches)
        while True:
            for batch in itertools.islice(waiting, MAX_PENDING_BATCHES - len(self._pending)):
                self._start(batch)
            if not self._pending:
                return
            ready, _ = self._ray.wait(list(self._pending), timeout=POLL_SECONDS)
            if ready:
                yield self._collect(ready[0])
            elif self._head_node is not None:
                require_reachable(self._head_node)

    def cancel(self) -> None:
        for reference in self._pending:
            self._ray.cancel(reference, force=True)

    def _start(self, batch: Batch) -> None:
        needed = _required_resources(self._settings, batch)
        if needed not in self._checked_resources:
            self._check_capacity(needed)
            self._checked_resources.append(needed)
        call = RemoteCall(run_remotely, (batch, shared_globals(batch)))
        for tensor in call.tensors:  # In-memory data is uploaded once, not with every batch.
            if id(tensor) not in self._uploads:
                self._uploads[id(tensor)] = _Upload(tensor, self._ray.put(tensor))
        tensors = [self._uploads[id(tensor)].reference for tensor in call.tensors]
        function = self._gpu_function if needed["GPU"] else self._cpu_function
        function = function.options(num_cpus=needed["CPU"], num_gpus=needed["GPU"])
        self._pending[function.remote(self._user_code, call.request, *tensors)] = batch, call

    def _check_capacity(self, needed: dict[str, float]) -> None:
        """If no node has these resources, raise on a local cluster and warn on any other."""
        nodes = [node for node in self._ray.nodes() if node["Alive"]]
        for node in nodes:
            if all(node["Resources"].get(name, 0) >= amount for name, amount in needed.items()):
                return
        problem = f"no Ray node has the {needed['CPU']:g} CPUs and {needed['GPU']:g} GPUs of a cell"
        if all(node["NodeManagerAddress"] in ("127.0.0.1", "::1") for node in nodes):
            raise BackendError(f"{problem}; lower --cpus-per-cell or --gpus-per-cell")
        say(f"{problem}; waiting for one to join the cluster")

    def _collect(self, reference: Any) -> tuple[Batch, list[Any]]:
        """Save the files of a finished batch and return its results, or raise its error."""
        batch, call = self._pending.pop(reference)
        errors = self._ray.exceptions
        try:
            results, files = call.result(self._ray.get(reference))
        except errors.RayError as error:
            cause = getattr(error, "cause", error)
            if isinstance(cause, ValueError | BackendError):
                raise cause from None
            reason = f"{type(cause).__name__}: {str(cause).strip()}".splitlines()[0]
            advice = "; install it on every node" if isinstance(cause, ImportError) else ""
            name = batch.tasks[0].name
            raise BackendError(f"Ray could not run {name}: {reason}{advice}") from error
        for task in batch.tasks:
            if task.folder is not None:
                save_files(task.folder, files[task.folder])
        return batch, results


def _entry_point() -> Callable[..., bytes]:
    """Return the function that runs a batch on a node."""

    # A nested function is sent by value, so a node without offbeat reports a plain ImportError.
    def offbeat_cells(code: bytes, request: bytes, *tensors: Any) -> bytes:
        if home := os.environ.get(ORIGINAL_HOME_VARIABLE):
            os.environ.update(HOME=home, USERPROFILE=home)
        from offbeat.system.pickling import RemoteCall

        pickle.loads(code).install()
        return RemoteCall.execute(request, tensors)

    return offbeat_cells
