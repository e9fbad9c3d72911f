"""Measure the step time of one method in a dry run, which is a simulation without training.

Each worker is measured over a window of the run that is representative of a long job. `_summarize`
then turns the trace's events within the windows into a `Prediction`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..cluster import Cluster
from ..core.method import Method
from ..core.suspensions import GradientRequest
from ..engine.clock import SECOND
from ..engine.tasks import Task
from ..util.errors import RunError
from .clusters import last_fault_seconds, parameter_count
from .cycles import cycle_of, merge_local_steps
from .dry_run import DryRun

MAX_MESSAGES = 30_000
"""After this many messages, a steady-state measurement stops at the end of the current period."""
MAX_EVENTS = 300_000
"""The number of gradients and messages after which the rest of a fault schedule is skipped."""


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """The predicted performance of one method.

    Args:
        step_seconds: The time in which the cluster computes one gradient per worker.
        slowest_step_seconds: The time per step of the slowest worker.
        throughput: Gradients per second, over all workers.
        utilization: The fraction of worker time spent in forward, backward and optimizer steps.
        bytes_per_step: Bytes sent per worker and step, including the replies of servers.
        staleness_mean: The mean number of optimizer steps between a gradient's start and its use.
        staleness_max: The largest staleness.
        busiest_link: "worker", "server" or "backbone".
        messages_per_round: Messages simulated for one gradient of every worker.
        notes: Caveats about this prediction.
        is_balanced: Whether the batches are balanced.
    """

    step_seconds: float
    slowest_step_seconds: float
    throughput: float
    utilization: float
    bytes_per_step: float
    staleness_mean: float
    staleness_max: int
    busiest_link: str
    messages_per_round: float
    notes: tuple[str, ...] = ()
    is_balanced: bool = False


def default_steps(cluster: Cluster) -> int:
    """Return the number of steps to measure. Many workers average out noise in few steps."""
    return min(256, max(16, 2048 // cluster.workers))


def predict(
    method: Method, cluster: Cluster, *, steps: int | None = None, seed: int = 0
) -> Prediction:
    """Simulate the timing of a method on exactly this cluster, without training.

    The result covers whole communication periods after a warm-up. With faults or outages, it
    covers the time from the start until shortly after the last one.

    Args:
        method: Any method, including your own.
        cluster: The cluster, with the model size in `parameters` or `shapes`.
        steps: Steps per worker to measure. Default: 16 to 256, depending on the cluster size.
        seed: Seed for compute times and the method's random choices.

    Raises:
        ValueError: If the configuration is invalid.
        RunError: If the method fails, for example because it does not tolerate a fault.
    """
    parameter_count(cluster)  # Raises if the model size is unknown.
    if steps is not None and steps < 1:
        raise ValueError(f"steps is {steps}; it must be at least 1")
    if method.shares_parameters:
        raise ValueError(f"{type(method).__name__} needs shared memory, so it cannot use a cluster")
    method.validate(cluster.workers)
    run_class = _FaultRun if cluster.faults or cluster.outages else _SteadyRun
    run = run_class(method, cluster, steps or default_steps(cluster), seed)
    run.complete()
    if not run.computed:
        raise RunError(f"{type(method).__name__} computed no gradient")
    return _summarize(run, run.windows())


@dataclass(frozen=True)
class _Windows:
    """Each worker's measured interval in nanoseconds, its step count, and its steps per second."""

    start: NDArray[np.float64]
    end: NDArray[np.float64]
    steps: NDArray[np.float64]
    rate: NDArray[np.float64]
    notes: tuple[str, ...] = ()

    def rate_weights(self, workers: NDArray[Any], times: NDArray[Any]) -> NDArray[np.float64]:
        """Return 1 / duration for each event inside its worker's interval, and 0 for the others.

        A sum with these weights is a rate. For example, message sizes give bytes per second.
        """
        ranks, at = workers.astype(int), times.astype(float)
        inside = (self.start[ranks] <= at) & (at < self.end[ranks])
        return inside * (self.rate / np.maximum(self.steps, 1))[ranks]


class _SteadyRun(DryRun):
    """A dry run without faults, measured over whole communication periods after a warm-up.

    The period and the window's bounds count simulated gradients. Each of those may represent
    several local steps; see `merge_local_steps`.
    """

    def __init__(self, method: Method, cluster: Cluster, steps: int, seed: int) -> None:
        method, weights = merge_local_steps(method)
        cycle = cycle_of(method, cluster)
        self._steps_per_gradient = sum(weights) / len(weights)
        self._period = period = math.lcm(cycle.period, len(weights))
        # Asynchronous workers start in lockstep, and take a few exchanges to spread out.
        self._window_start = max(cycle.warmup, 1 if method.synchronous else 2 * period)
        # Cover `steps` with whole periods, and measure at least two unless `steps` is below 16.
        periods = max(min(2, steps // 8), math.ceil(steps / self._steps_per_gradient / period))
        self._window_end = self._window_start + periods * period
        self._latest_boundary = 0  # The latest step at which any worker has completed a period.
        self._unmeasured = set(range(cluster.workers))  # Workers without a whole period so far.
        # Fast asynchronous workers use up the shared budget, so leave room for the slow ones.
        budget = (self._window_end + 1) * (1 if method.synchronous else 8)
        super().__init__(method, cluster, budget, weights=weights, seed=seed)

    def request_gradient(self, task: Task, request: GradientRequest) -> None:
        """Start a gradient for the scheduler, and stop after a period if enough was measured."""
        super().request_gradient(task, request)
        step = request.step
        ends_period = step > self._window_start and (step - self._window_start) % self._period == 0
        if not ends_period:
            return
        has_many_messages = len(self.trace.rows["messages"]) > MAX_MESSAGES
        if self.method.synchronous:
            self._end_synchronous_period(step, has_many_messages)
        else:
            self._end_asynchronous_period(task.node.rank, has_many_messages)

    def _end_synchronous_period(self, step: int, has_many_messages: bool) -> None:
        """Cut the window short at `step` if the first worker to get there finds many messages."""
        if step > self._latest_boundary:
            self._latest_boundary = step
            if has_many_messages and step < self._window_end:
                self._window_end = step
                # A worker stops when it has started its quota of gradients.
                self._budget.quota = dict.fromkeys(self.setup.workers, step + 1)

    def _end_asynchronous_period(self, rank: int, has_many_messages: bool) -> None:
        """Stop once every worker has had a whole period, and the run is long or costly enough."""
        self._unmeasured.discard(rank)
        workers = len(self.setup.workers)
        has_enough_gradients = self._budget.begun >= (self._window_end + 1) * workers
        if not self._unmeasured and (has_enough_gradients or has_many_messages):
            self._budget.end("samples")  # Stop as if the budget of samples were used up.

    def windows(self) -> _Windows:
        """Return each worker's window, which spans all its whole periods after the warm-up."""
        table = self.trace.gradients
        start, end, steps = np.zeros((3, len(self.setup.workers)))
        for rank in self.setup.workers:
            gradients = table[table["node"] == rank]
            count = (len(gradients) - 1 - self._window_start) // self._period * self._period
            if count > 0:
                bounds = [self._window_start, self._window_start + count]
                start[rank], end[rank] = gradients["start_ns"][bounds]
            else:  # An extreme straggler has no whole period, so use the entire run.
                count, end[rank] = len(gradients), self.last_gradient
            steps[rank] = count * self._steps_per_gradient
        # Workers far from a straggler run ahead at first, but the last one sets the pace.
        elapsed = end.max() - start.max() if self.method.synchronous else end - start
        return _Windows(start, end, steps, steps * SECOND / np.maximum(elapsed, 1))


class _FaultRun(DryRun):
    """A dry run that is measured from the start until shortly after the last fault or outage."""

    def __init__(self, method: Method, cluster: Cluster, steps: int, seed: int) -> None:
        self._period = cycle_of(method, cluster).period
        self._min_rounds = min(steps, 16)
        self._horizon = 1.2 * last_fault_seconds(cluster) * SECOND
        self._ended_at: int | None = None
        self._latest_boundary = 0
        super().__init__(method, cluster, 1 << 40, seed=seed)  # The budget is never reached.

    def request_gradient(self, task: Task, request: GradientRequest) -> None:
        """Start a gradient, or end the run if a period begins after the faults are over."""
        round = task.node.round
        if self._ended_at is None and round > self._latest_boundary and round % self._period == 0:
            self._latest_boundary = round
            is_complete = self.clock.now >= self._horizon and round >= self._min_rounds
            if is_complete or self.computed + len(self.trace.rows["messages"]) > MAX_EVENTS:
                self._ended_at = self.clock.now
                self._budget.end("samples")
        super().request_gradient(task, request)

    def windows(self) -> _Windows:
        """Return windows that span the whole run, or raise RunError if training stopped early."""
        if not self._ended_at:
            raise RunError(f"training stops after {self.last_gradient / SECOND:.3g} s")
        workers = len(self.setup.workers)
        steps = np.bincount(self.trace.gradients["node"], minlength=workers).astype(float)
        end = max(self._ended_at, self.last_gradient)
        is_partial = end < last_fault_seconds(self.experiment.cluster) * SECOND
        notes = (f"only the first {end / SECOND:,.0f} s of the fault schedule were simulated",)
        unbounded = np.zeros(workers), np.full(workers, math.inf)
        return _Windows(*unbounded, steps, steps * SECOND / end, notes if is_partial else ())


def _summarize(run: DryRun, windows: _Windows) -> Prediction:
    """Compute the step time, utilization, traffic and staleness from the events in `windows`."""
    cluster, trace = run.experiment.cluster, run.trace
    workers = cluster.workers
    busy_workers = _busy_workers(run, windows)
    messages, traffic = _network_traffic(run, windows)
    link, load = _busiest_link(run, messages, traffic)

    notes, slowdown = windows.notes, 1.0
    messages_per_round = len(messages) * workers / run.computed
    backlog = np.count_nonzero(messages["start_ns"] > run.last_gradient)
    # A method that never waits for its messages can queue them faster than the links drain. If
    # over two rounds of messages are left, slow the prediction to the pace of the busiest link.
    if load > 1.1 and backlog > 2 * messages_per_round:
        slowdown = load
        notes += (
            f"it sends {load:.3g} times as much as the links carry without waiting for them; the "
            "step time shown is the shortest that the links sustain",
        )

    start, end = windows.start.max(), windows.end.max()
    updates = trace.steps[trace.model_updates(workers)]
    applied = updates[(updates["at_ns"] > start) & (updates["at_ns"] <= end)]
    staleness = applied["staleness"] if len(applied) else np.zeros(1)
    rate = float(windows.rate.sum())
    return Prediction(
        step_seconds=workers / rate * slowdown,
        slowest_step_seconds=slowdown / float(windows.rate[windows.rate > 0].min()),
        throughput=rate / slowdown,
        utilization=min(1.0, busy_workers / workers / slowdown),
        bytes_per_step=float(traffic.sum()) / rate,
        staleness_mean=float(staleness.mean()),
        staleness_max=int(staleness.max()),
        busiest_link=link,
        messages_per_round=messages_per_round,
        notes=notes,
        is_balanced=cluster.balance_batches and run.method.synchronous,
    )


def _busy_workers(run: DryRun, windows: _Windows) -> float:
    """Return the mean number of workers that are computing a gradient or an optimizer step."""
    gradients = run.trace.gradients
    durations = (gradients["end_ns"] - gradients["start_ns"]) / SECOND
    runs_optimizer = np.isin(gradients["node"], run.trace.steps["node"])
    durations = durations + runs_optimizer * run.optimizer_seconds
    return float(durations @ windows.rate_weights(gradients["node"], gradients["start_ns"]))


def _network_traffic(
    run: DryRun, windows: _Windows
) -> tuple[NDArray[np.void], NDArray[np.float64]]:
    """Return the messages between processes, and the bytes per second that each contributes."""
    workers, messages = run.experiment.cluster.workers, run.trace.messages
    hosts = np.array(run.setup.hosts)  # The process of each node.
    messages = messages[hosts[messages["source"]] != hosts[messages["to"]]]
    # Ranks from `workers` on are servers, whose messages are charged to the receiver.
    owner = np.where(messages["source"] < workers, messages["source"], messages["to"] % workers)
    # A message sent at the start of a gradient belongs to the step before it.
    sent = np.maximum(messages["sent_ns"] - 1, 0)
    return messages, messages["bytes"] * windows.rate_weights(owner, sent)


def _busiest_link(
    run: DryRun, messages: NDArray[np.void], traffic: NDArray[np.float64]
) -> tuple[str, float]:
    """Return the kind of the busiest link, and its traffic divided by its bandwidth."""
    cluster, hosts = run.experiment.cluster, np.array(run.setup.hosts)
    source, to = hosts[messages["source"]], hosts[messages["to"]]
    servers = set(hosts[cluster.workers :].tolist())
    loads = [("worker", 0.0)]
    for ends, direction in ((source, "up"), (to, "down")):
        for host, rate in enumerate(np.bincount(ends, traffic).tolist()):
            bandwidth = getattr(cluster.access.get(host), direction, None) or cluster.bandwidth
            loads.append(("server" if host in servers else "worker", rate / bandwidth))
    if cluster.backbone is not None:
        sites = np.array([cluster.site_of(host) for host in range(len(hosts))])
        pairs = sites[source] * len(hosts) + sites[to]  # One number per ordered pair of sites.
        rates = np.bincount(pairs, traffic * (sites[source] != sites[to]), minlength=1)
        loads.append(("backbone", float(rates.max()) / cluster.backbone.bandwidth))
    return max(loads, key=lambda load: load[1])
