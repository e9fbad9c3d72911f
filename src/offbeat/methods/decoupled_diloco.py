"""Decoupled DiLoCo.

The server synchronizes one fragment of the parameters at a time, while the workers keep training:

1. Each worker sends an empty `Report` after every step, from which the server counts its steps.
2. Once a quorum has taken enough steps and the grace window has ended, the server sends those
   workers a `FragmentRequest`. Each replies with a `Report` that contains the fragment.
3. The server merges the replies, takes an outer step and sends all workers a `FragmentUpdate`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor
from torch.nn.functional import normalize

from ..core.costs import charge, timed_model
from ..core.messages import message
from ..core.method import ServerMethod
from ..core.node import Node
from ..core.suspensions import PeerLost
from ..util.fields import FRACTIONAL
from .diloco import check_outer_settings, nesterov

SMOOTHING = 0.1
"""The weight of a new duration in the moving averages."""
ANY_ROUND = 1 << 40
"""A round after all real ones, in which every worker that has not departed counts as live."""


@message
class Report:  # worker -> server, after each step and in reply to a FragmentRequest
    version: int  # the latest outer step that the worker has trained on
    values: Tensor  # the requested fragment; empty after a step
    fragment: int = -1  # -1 after a step
    weight: float = 0.0  # w_i, the worker's weight in the merge


@message
class FragmentRequest:  # server -> worker
    fragment: int


@message
class FragmentUpdate:  # server -> worker
    values: Tensor
    fragment: int
    version: int


def merge(changes: Tensor, weights: Sequence[float], *, radial: bool) -> Tensor:
    """Return the weighted mean of the rows; if `radial`, their mean norm in the mean direction."""
    shares = changes.new_tensor(weights)[:, None] / sum(weights)
    if not radial:
        return (shares * changes).sum(0)
    norm = (shares * torch.linalg.vector_norm(changes, dim=1, keepdim=True)).sum()
    return norm * normalize((shares * normalize(changes, dim=1)).sum(0), dim=0)


@dataclass
class Learner:
    """A worker's progress. `version` is the latest outer step that it has received."""

    version: int = 0
    steps: list[int] = field(default_factory=list[int])
    """Local steps since each fragment was last overwritten."""


@dataclass
class Sync:
    """One synchronization of a fragment."""

    fragment: int = 0
    workers: set[int] = field(default_factory=set[int])
    """The workers that are ready and have not sent the fragment yet."""
    reports: list[Report] = field(default_factory=list[Report])
    since: float = 0.0
    """When its current phase began: at the first ready worker, and then at the request."""
    deadline: float | None = None
    """The end of the grace window, once there is a quorum."""


@dataclass
class Syncer:
    """The server's state."""

    upcoming: Sync = field(default_factory=Sync)
    """The synchronization that is still collecting a quorum."""
    requested: dict[int, Sync] = field(default_factory=dict[int, Sync])
    """The synchronizations that are waiting for replies, by fragment."""
    versions: dict[int, int] = field(default_factory=dict[int, int])
    """The latest outer step of each fragment."""
    steps: dict[int, int] = field(default_factory=dict[int, int])
    """Each worker's steps since the previous quorum."""
    heard: dict[int, float] = field(default_factory=dict[int, float])
    """When each worker last reported a step."""
    seconds: dict[str, float] = field(default_factory=dict[str, float])
    """Moving averages of the time for a "step", for a "quorum" to form, and for a "sync" from
    request to update. `track` updates them."""

    def track(self, name: str, seconds: float) -> None:
        mean = self.seconds.get(name, seconds)
        self.seconds[name] = max(0.0, mean + SMOOTHING * (seconds - mean))


@dataclass
class Skipped:
    """The workers that missed an update because they had left. They may return with their state."""

    workers: set[int] = field(default_factory=set[int])


@dataclass(frozen=True, kw_only=True)
class DecoupledDiLoCo(ServerMethod):
    """Decoupled DiLoCo: workers never wait; a server merges fragments from a quorum of them.

        Server: Delta_p = merge_i(theta_p - x_ip, w_i);  theta_p <- Nesterov(theta_p, Delta_p)
        Worker i, on receiving fragment p: x_ip <- theta_p

    w_i = samples^2 / steps, counted since worker i last received fragment p. Once K workers are
    ready, the server waits up to gamma (tau t_step - t_quorum - t_sync) for others to finish a
    step. The remaining workers are left out, but still receive theta_p. A worker that stays behind,
    for example at a tenth of the others' speed, is hardly ever merged.

    Args:
        local_steps: H, the number of steps between synchronizations of the same fragment.
        fragments: P, the number of parameter groups, which are synchronized in turn.
        quorum: K, the number of workers to wait for, or all live workers if there are fewer.
        overlap: tau, the number of steps that a synchronization should fit into.
        grace: gamma in [0, 1), the fraction of the slack used as the grace window.
        merging: "radial" averages norms and directions separately (RDA); "mean" averages directly.
        outer_lr: Learning rate of the outer Nesterov SGD.
        outer_momentum: Momentum factor of the outer Nesterov SGD.

    Roles: worker, reply, server. Messages: Report, FragmentRequest, FragmentUpdate.
    Reference: Douillard et al., "Decoupled DiLoCo for Resilient Distributed Pre-training", 2026,
    algorithms 1 and 2.
    Differences: the paper uses H = P = 24, size-balanced fragments and a sharded server. Here
    fragments are consecutive tensors, each merged as one vector, on one server. A worker is ready
    H / P steps after the previous quorum, and the grace window closes with the next report after
    its end. Samples stand in for tokens. A new worker starts from theta with a new inner optimizer.
    """

    local_steps: int = 8
    fragments: int = 2
    quorum: int = field(default=1, metadata=FRACTIONAL)
    overlap: int = field(default=2, metadata=FRACTIONAL)
    grace: float = 0.5
    merging: Literal["radial", "mean"] = "radial"
    outer_lr: float = 0.7
    outer_momentum: float = 0.5

    family: ClassVar[str] = "local updates"
    synchronous: ClassVar[bool] = False
    background: ClassVar[tuple[str, ...]] = ("reply",)
    messages: ClassVar[tuple[type, ...]] = (Report, FragmentRequest, FragmentUpdate)
    serial: ClassVar[dict[str, Any] | None] = None
    _sends_after_updates: ClassVar[bool] = True

    def validate(self, workers: int) -> None:
        super().validate(workers)
        for name, valid, rule in (
            ("servers", self.servers == 1, "1"),
            ("local_steps", self.local_steps >= 1, "at least 1"),
            ("fragments", 1 <= self.fragments <= self.local_steps, "from 1 to local_steps"),
            ("quorum", 1 <= self.quorum <= workers, f"from 1 to the number of workers, {workers}"),
            ("overlap", self.overlap >= 0, "at least 0"),
            ("grace", 0 <= self.grace < 1, "at least 0 and less than 1"),
            ("merging", self.merging in ("radial", "mean"), "radial or mean"),
        ):
            if not valid:
                raise ValueError(f"{name} is {getattr(self, name)!s:.200}; it must be {rule}")
        check_outer_settings(self.outer_lr, self.outer_momentum)

    @property
    def needs_whole_vector(self) -> bool:
        return self.merging == "radial"

    async def step(self, node: Node) -> None:
        learner, spans = node.state(Learner), node.layout.split_spans(self.fragments)
        if not learner.steps:  # This is the worker's first step.
            learner.version, learner.steps = node.version, [0] * self.fragments
            if model := timed_model(node):
                # If the simulator times a larger model, give each fragment an equal share of it.
                model.partition([span.stop - span.start for span in spans])
        node.apply(await node.gradient())
        learner.steps = [steps + 1 for steps in learner.steps]
        if node.server in node.departed:
            raise PeerLost(node.server)  # Nothing below blocks, so nothing else would notice.
        node.send(node.server, Report(learner.version, node.parameters.new_empty(0)))
        while received := node.poll(FragmentUpdate):
            _, update = received
            node.load(update.values, part=spans[update.fragment])
            learner.version, learner.steps[update.fragment] = update.version, 0

    async def reply(self, node: Node) -> None:
        """Send a requested fragment while the next gradient is being computed."""
        server, request = await node.recv(FragmentRequest)
        learner, p = node.state(Learner), request.fragment
        values = node.parameters[node.layout.split_spans(self.fragments)[p]]
        weight = learner.steps[p] * node.batch_size**2  # samples^2 / steps
        node.send(server, Report(learner.version, values, p, weight))

    async def serve(self, node: Node) -> None:
        syncer, lost_workers = node.state(Syncer), set[int]()
        try:
            worker, report = await node.recv(Report, departures=True)
        except PeerLost as lost:
            lost_workers.add(lost.peer)
            syncer.heard.pop(lost.peer, None)
        else:
            if report.fragment < 0:  # The worker has finished a step.
                self._catch_up(node, syncer, worker, report.version)
                self._count_step(node, syncer, worker, report.version)
            elif sync := syncer.requested.get(report.fragment):
                sync.workers.discard(worker)
                sync.reports.append(report)
        # Stop waiting for departed workers, and merge each fragment that has all its replies.
        for sync in (syncer.upcoming, *syncer.requested.values()):
            sync.workers -= lost_workers | node.departed
            if sync is not syncer.upcoming and not sync.workers:
                self._outer_step(node, syncer, syncer.requested.pop(sync.fragment))

    def _catch_up(self, node: Node, syncer: Syncer, worker: int, version: int) -> None:
        """Send a returning worker the updates since its `version`, so that it can become ready."""
        if worker in (skipped := node.state(Skipped).workers):
            skipped.remove(worker)
            spans = node.layout.split_spans(self.fragments)
            for p, latest in sorted(syncer.versions.items(), key=lambda item: item[1]):
                if latest > version:
                    node.send(worker, FragmentUpdate(node.parameters[spans[p]], p, latest))

    def _count_step(self, node: Node, syncer: Syncer, worker: int, version: int) -> None:
        """Count a worker's step, and request the upcoming fragment if its workers are ready."""
        now, sync, p = node.now, syncer.upcoming, syncer.upcoming.fragment
        if worker in syncer.heard:
            syncer.track("step", now - syncer.heard[worker])
        syncer.heard[worker] = now
        syncer.steps[worker] = syncer.steps.get(worker, 0) + 1
        if p in syncer.requested or version < syncer.versions.get(p, 0):
            return  # The worker has not trained on the latest value of this fragment.
        # About H / P steps, rounded so that the intervals of all fragments sum to H.
        interval = (self.local_steps + p) // self.fragments
        if sync.deadline is None and syncer.steps[worker] < interval:
            return  # It is not ready. During the grace window, any finished step is enough.
        if not sync.workers:
            sync.since = now
        sync.workers.add(worker)
        live_count = len(_live_workers(node))
        if len(sync.workers) < min(self.quorum, live_count):
            return
        if sync.deadline is None:
            # The quorum has just formed, so restart the step counts and open the grace window.
            # Workers that are behind restart at -1: their current step is in the old interval.
            syncer.steps = {
                rank: -1 if syncer.steps.get(rank, 0) < interval else 0 for rank in node.workers
            }
            syncer.track("quorum", now - sync.since)
            sync.deadline = now + self._grace_seconds(syncer)
        if now >= sync.deadline or len(sync.workers) >= live_count:
            sync.since, syncer.requested[p] = now, sync
            syncer.upcoming = Sync((p + 1) % self.fragments)
            for rank in sorted(sync.workers):
                node.send(rank, FragmentRequest(p))

    def _grace_seconds(self, syncer: Syncer) -> float:
        """Return gamma times the slack that a quorum and a sync leave within `overlap` steps."""
        step, quorum, sync = (syncer.seconds.get(name, 0) for name in ("step", "quorum", "sync"))
        return self.grace * (self.overlap * step - quorum - sync)

    def _outer_step(self, node: Node, syncer: Syncer, sync: Sync) -> None:
        """Merge the replies for one fragment, step it, and send the result to all live workers."""
        if not sync.reports:
            return
        p, span = sync.fragment, node.layout.split_spans(self.fragments)[sync.fragment]
        theta = node.parameters[span]
        outer = nesterov(node, f"fragment {p}", theta, self.outer_lr, self.outer_momentum)
        changes = theta - torch.stack([report.values for report in sync.reports])
        weights = [report.weight for report in sync.reports]
        change = merge(changes, weights, radial=self.merging == "radial")
        charge(node, "optimizer", len(theta))  # Count the outer step in simulated time.
        node.load(outer.step(change), node.version + 1, span)
        syncer.versions[p] = node.version
        syncer.track("sync", node.now - sync.since)
        for rank in _live_workers(node):  # `theta` is a view, so it now holds the new values.
            node.send(rank, FragmentUpdate(theta, p, node.version))
        node.state(Skipped).workers |= node.departed


def _live_workers(node: Node) -> list[int]:
    return [rank for rank in node.workers if node.is_live(rank, ANY_ROUND)]
