"""Conformance checks that simulate a method on small problems. `check_method` runs most of them."""

from __future__ import annotations

import dataclasses
import functools
from collections import Counter
from typing import Any

import torch
from torch import Tensor, nn

from ..cluster import Cluster, Exponential, Fault
from ..core.messages import codec_of
from ..core.method import Method
from ..core.trace import LOST
from ..experiments.experiment import Budget, Experiment
from ..methods import SGD, ChocoSGD, SparseAsyncSGD
from ..methods.elastic import min_workers_of
from ..problems import Digits
from ..schedule import Cosine
from ..simulator.isolation import outside_callers_modes
from ..simulator.simulation import Simulation
from .audit import check_ledger
from .experiments import Quadratic, fingerprint, simulated, small_experiment
from .replicas import check_replicas

STEPS = 25
"""The mean number of gradients per worker in the short checks."""


@outside_callers_modes()
def check_method(method: Method, *, workers: int = 4, lr: float = 0.1) -> None:
    """Run the standard conformance checks with the given number of workers.

    Call `check_resume`, `check_zero_learning_rate`, `check_device` and `check_elastic` separately.

    Raises:
        AssertionError: For the first check that fails.
        ValueError: If the method does not set `synchronous`.
    """
    if isinstance(method, type):
        raise AssertionError(f"check_method expects an instance: check_method({method.__name__}())")
    check_declarations(method)
    check_start(method, workers=workers)
    check_serial_equivalence(method)
    check_repeats(method, workers=workers)
    check_solves_quadratic(method, workers=workers, lr=lr)
    check_staleness(method, workers=workers)
    check_messages(method, workers=workers)
    check_agreement(method, workers=workers)
    check_loss_of_workers(method, workers=workers)
    check_conservation(method, workers=workers)
    check_replicas(method, workers=workers)


def check_declarations(method: Method) -> None:
    """Check that the method is a frozen dataclass with valid, consistent declarations."""
    name = type(method).__name__
    assert "__dataclass_params__" in vars(type(method)), (
        f"{name} is not declared as a dataclass; decorate it with @dataclass(frozen=True, "
        "kw_only=True)"
    )
    assert dataclasses.replace(method) == method, f"a copy of {method!r} is not equal to it"
    for message_type in method.messages:
        codec_of(message_type)
    for role in method.background:
        assert hasattr(method, role), f"{name}.background names {role!r}, which is not defined"
    if method.shares_parameters:
        assert method.ledger is None, (
            f"{name} declares a ledger and shares_parameters, but lock-free updates have no "
            "conservation invariant; remove one of them"
        )
        assert not method.server_count, (
            f"{name} declares servers and shares_parameters, but shared parameters do not use "
            "servers; remove one of them"
        )


def check_start(method: Method, *, workers: int = 4) -> None:
    """Check that `Method.model` returns the initial parameters before the first step."""
    start = torch.linspace(-1, 1, Quadratic().dimension, dtype=torch.float64)
    simulation = Simulation(small_experiment(method, workers=workers))
    for rank in range(workers + method.server_count):
        simulation._place(rank, start)
    model = method.model(simulation.nodes)
    assert model.shape == start.shape, (
        f"{type(method).__name__}.model returned shape {tuple(model.shape)} for parameters of "
        f"shape {tuple(start.shape)}"
    )
    assert torch.allclose(model, start, rtol=0, atol=1e-12), (
        f"{type(method).__name__}.model returned {model.tolist()} when every node began at "
        f"{start.tolist()}"
    )


def check_zero_learning_rate(method: Method, *, workers: int = 4, steps: int = STEPS) -> None:
    """Check that with learning rate 0 the model stays the initial one, with consensus distance 0.

    `check_method` omits this check, which does not apply to a rule that adds noise to parameters.
    """
    problem = _AwayFromZero()
    experiment = small_experiment(method, workers=workers, steps=steps, lr=0.0, problem=problem)
    # With four workers, each evaluation falls at another point of a round.
    experiment = dataclasses.replace(experiment, evaluate_every=5 * problem.batch_size)
    for row in simulated(experiment).metrics:
        for name in ("distance_from_start", "consensus"):
            assert row[name] < 1e-10, (
                f"{type(method).__name__} with learning rate 0 reports {name} {row[name]:.3g} "
                f"after {row.samples} samples; check its mixing weights, model and worker_model"
            )


class _AwayFromZero(Quadratic):
    """Starts at nonzero parameters, since wrong mixing weights leave zeros unchanged."""

    def model(self) -> nn.Module:
        model = super().model()
        for index, parameter in enumerate(model.parameters()):
            nn.init.constant_(parameter, index + 1.0)
        return model


def check_serial_equivalence(method: Method) -> None:
    """Check that one worker without latency matches serial SGD bitwise.

    The method runs with the settings in its class attribute `serial`, and is skipped if that is
    None. Both runs use momentum and a learning rate schedule.
    """
    serial = type(method).serial
    if serial is None:
        return
    if min_workers_of(method) is not None:
        serial = serial | {"min_workers": 1}
    alone = dataclasses.replace(method, **serial)
    actual, expected = _train_on_one_worker(alone), _serial_sgd()
    distance = (actual - expected).abs().max().item()
    assert torch.equal(actual, expected), (
        f"{alone!r} on one worker is not serial SGD: after 30 steps the parameters differ by up "
        f"to {distance:.3g}; look for a bug, such as a gradient that is lost, scaled or applied "
        "twice. If it differs by design, declare `serial` as the settings under which it does "
        "not, such as {'beta': 0.0}, or as None"
    )


def _train_on_one_worker(method: Method) -> Tensor:
    total = 30 * Quadratic().batch_size
    cluster = Cluster(workers=1, latency=0.0, bandwidth=float("inf"))
    schedule = Cosine(total=total, warmup=total // 5)
    settings: dict[str, Any] = {"momentum": 0.9, "cluster": cluster, "schedule": schedule}
    return simulated(_quick_experiment(method, workers=1, steps=30, **settings)).vector


@functools.cache
def _serial_sgd() -> Tensor:
    return _train_on_one_worker(SGD())


def _quick_experiment(method: Method, **settings: Any) -> Experiment:
    """Return a `small_experiment` that is evaluated only at its start and its end."""
    experiment = small_experiment(method, **settings)
    return dataclasses.replace(experiment, evaluate_every=experiment.budget.samples)


def check_repeats(method: Method, *, workers: int = 4) -> None:
    """Check that runs are bitwise identical with the same seed and differ with another seed."""
    first, second, other = (
        simulated(small_experiment(method, workers=workers, steps=20, seed=seed))
        for seed in (0, 0, 1)
    )
    name = type(method).__name__
    assert first.trace.gradients[["node", "end_ns"]].tolist() == (
        second.trace.gradients[["node", "end_ns"]].tolist()
    ), (
        f"two simulations of {name} with the same seed have different traces; use node.rng for "
        "random choices, and do not depend on set order or wall-clock time"
    )
    assert fingerprint(first) == fingerprint(second), (
        f"two simulations of {name} with the same seed computed different numbers; keep mutable "
        "state in node.state(...), and use node.rng for random choices"
    )
    assert fingerprint(other) != fingerprint(first), (
        f"two simulations of {name} with different seeds are equal"
    )


def check_device(method: Method, device: str, *, steps: int = 64) -> None:
    """Check that simulations on `device` repeat bitwise, and match the CPU's up to rounding.

    Signs, top-k selection and orthogonalization amplify rounding, so for methods that use them, a
    similar loss is enough.
    """
    workers = 1 if type(method) is SGD else 4
    on_cpu = _quick_experiment(method, workers=workers, steps=steps, lr=0.02, problem=Digits())
    on_device = dataclasses.replace(on_cpu, device=device, evaluator="auto")
    runs = [simulated(experiment) for experiment in (on_cpu, on_device, on_device)]
    expected, first, second = (run.vector.cpu() for run in runs)
    error = ((first - expected).norm() / expected.norm()).item()
    cpu_loss, device_loss = (run.metrics[-1].loss for run in runs[:2])
    amplifies = method.needs_whole_vector or isinstance(method, ChocoSGD | SparseAsyncSGD)
    alternative = ", or the losses within 25%" if amplifies else ""
    assert error < 1e-3 or (amplifies and abs(device_loss - cpu_loss) < 0.25 * cpu_loss), (
        f"the parameters on {device} differ from the CPU's by {error:.2%}, and the loss is "
        f"{device_loss:.4g} instead of {cpu_loss:.4g}; the parameters must agree within "
        f"0.1%{alternative}"
    )
    assert torch.equal(first, second), f"two simulations on {device} gave different parameters"


def check_solves_quadratic(method: Method, *, workers: int = 4, lr: float = 0.1) -> None:
    """Check that the method reduces a noise-free quadratic loss by a factor of 1000.

    It tries longer runs until one succeeds. The last also decays the learning rate, which methods
    that step by a sign require.
    """
    before = after = 0.0
    problem = Quadratic(condition=2.0)
    for steps, decays in ((50, False), (100, False), (200, False), (200, True)):
        experiment = _quick_experiment(method, workers=workers, steps=steps, lr=lr, problem=problem)
        if decays:
            total = steps * workers * problem.batch_size
            experiment = dataclasses.replace(experiment, schedule=Cosine(total=total))
        run = Simulation(experiment).run()
        assert run.error is None, (
            f"{type(method).__name__} failed on a quadratic with lr={lr:g}, which check_method "
            f"takes as an argument: {run.error}"
        )
        before, after = run.metrics[0].loss, run.metrics[-1].loss
        if after < before / 1000:
            return
    raise AssertionError(
        f"{type(method).__name__} did not converge on a quadratic: the loss went from "
        f"{before:.3g} to {after:.3g} in 200 steps per worker at learning rate {lr:g}, but must "
        f"fall by a factor of 1000, to below {before / 1000:.3g}; check the update rule, or pass "
        "another lr to check_method"
    )


def check_staleness(method: Method, *, workers: int = 4) -> None:
    """Check that every gradient has a valid version and respects the declared staleness bound."""
    slow = Cluster(workers=workers, compute=Exponential(), slow={workers - 1: 8.0})
    experiment = _quick_experiment(method, workers=workers, steps=STEPS, cluster=slow)
    steps = simulated(experiment).trace.steps
    bound = method.staleness_bound(workers)
    name = type(method).__name__
    assert len(steps), f"{name} applied no gradient; call node.apply(gradient)"
    for row in steps:
        staleness, version = int(row["staleness"]), int(row["version"])
        if not method.synchronous and not method.shares_parameters and row["node"] < workers:
            # Staleness also counts each averaging of this worker's model, but versions do not.
            staleness -= int(row["mixes"])
        assert 0 <= staleness <= version, (
            f"{name} on node {row['node']} applied a gradient with invalid version "
            f"{version - staleness} to version {version}; pass the version that came with the "
            "gradient"
        )
        assert bound is None or staleness <= bound, (
            f"{name} on node {row['node']} applied a gradient with staleness {staleness}; its "
            f"staleness_bound({workers}) is {bound}"
        )


def check_messages(method: Method, *, workers: int = 4) -> None:
    """Check that all message types are declared and that unread messages do not accumulate.

    At the end of a run, a role may leave one unread message per type and sender. If it leaves more,
    as when communication overlaps later rounds, the count may grow at most fourfold in a run eight
    times as long.
    """
    simulation = Simulation(_quick_experiment(method, workers=workers, steps=STEPS))
    name = type(method).__name__
    run = simulation.run()
    assert run.error is None, run.error
    declared = {message_type.__name__ for message_type in method.messages}
    # A wrapper also sends the messages of its inner method, and collectives send their own.
    inner = [v for v in vars(method).values() if isinstance(v, Method)]
    declared |= {t.__name__ for m in inner for t in m.messages} | {"all_reduce", "Chunk"}
    for kind in run.trace.kinds:
        assert kind in declared, f"{name} sent a {kind}, which {name}.messages does not list"
    assert not (run.trace.messages["outcome"] == LOST).any(), (
        f"messages of {name} were lost although no node departed"
    )
    unread = _count_unread(simulation)
    if max(unread.values(), default=0) <= 1:
        return
    longer = Simulation(_quick_experiment(method, workers=workers, steps=8 * STEPS))
    longer.run()
    unread_later = _count_unread(longer)
    for (source, to, kind), count in unread.items():
        short, long = _total_of_type(unread, kind), _total_of_type(unread_later, kind)
        assert count <= 1 or long <= 4 * short, (
            f"{name} left {count} {kind} messages from node {source} unread on node {to}; the "
            f"total grows from {short:,} to {long:,} in a run 8 times as long, but may grow "
            "at most fourfold"
        )


def _count_unread(simulation: Simulation) -> Counter[tuple[int, int, str]]:
    """Count the unread messages by sender, receiver and type."""
    return Counter((source, to, type(sent).__name__) for source, to, sent in simulation.in_flight)


def _total_of_type(unread: Counter[tuple[int, int, str]], type_name: str) -> int:
    return sum(count for (_, _, name), count in unread.items() if name == type_name)


def check_agreement(method: Method, *, workers: int = 4) -> None:
    """Check that all workers have equal parameters after a round for which `agreed` is True."""
    if not method.synchronous:
        return
    last = next((round for round in range(10, 40) if method.agreed(round)), None)
    if last is None:
        return
    simulation = Simulation(_quick_experiment(method, workers=workers, steps=last + 1))
    run = simulation.run()
    assert run.error is None, run.error
    first, *others = [node for node in simulation.nodes if not node.is_server]
    for node in others:
        assert torch.equal(first.parameters, node.parameters), (
            f"{type(method).__name__}.agreed({last}) is True, yet after that round workers "
            f"{first.rank} and {node.rank} hold different parameters"
        )


def check_loss_of_workers(method: Method, *, workers: int = 4) -> None:
    """Check that the run either continues or reports an error when workers crash or leave.

    If `survives_loss` is True, the run must continue and admit a worker that joins late.
    """
    name = type(method).__name__
    if workers < 4:
        return
    crash = Fault(kind="crash", rank=1, at=0.1)
    faults = (crash,)
    if method.survives_loss:
        faults = (
            Fault(kind="join", rank=3, at=0.05),
            crash,
            Fault(kind="slow", rank=0, at=0.12, factor=2.0, until=0.2),
            Fault(kind="leave", rank=2, at=0.15),
        )
    cluster = Cluster(workers=workers, faults=faults)
    run = Simulation(
        small_experiment(method, workers=workers, cluster=cluster, budget=Budget(seconds=0.5))
    ).run()
    if run.error is not None:
        assert not method.survives_loss, f"{name}.survives_loss is True, but: {run.error}"
        return
    gradients = run.trace.gradients
    for rank in range(workers):
        ended = gradients["end_ns"][gradients["node"] == rank] / 1e9
        assert len(ended), f"{name}: worker {rank} computed no gradients"
        if rank in {fault.rank for fault in faults if fault.kind in ("crash", "leave")}:
            assert ended.max() < 0.4, (
                f"{name}: worker {rank} kept running until {ended.max():.3g} s after it departed; "
                "it must stop before 0.4 s"
            )
        else:
            assert ended.max() > 0.4, (
                f"{name}: worker {rank} stalled at {ended.max():.3g} s after worker 1 crashed at "
                "0.1 s, but must run beyond 0.4 s; let PeerLost end the run, or continue without "
                "the worker"
            )


def check_conservation(method: Method, *, workers: int = 4) -> None:
    """Check the method's declared conservation invariant under several random schedules."""
    if method.ledger is not None:
        check_ledger(method, method.ledger, workers=workers, schedules=5)
