import os
import subprocess
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import ClassVar

import pytest
import torch
from torch import Tensor

from offbeat import testing
from offbeat.cluster import Cluster
from offbeat.compression import E3M0, QSGD
from offbeat.core.messages import MessageError, message
from offbeat.core.method import Method, ServerMethod
from offbeat.experiments.experiment import Budget
from offbeat.methods import (
    ADPSGD,
    BMUF,
    DPSGD,
    METHODS,
    AccumulatedAsyncSGD,
    AllReduceSGD,
    AsyncLocalSGD,
    AsyncSGD,
    BackupSyncSGD,
    CompressedAllReduceSGD,
    DelayCompensatedSGD,
    DispatchedAsyncSGD,
    Downpour,
    ElasticAveragingSGD,
    FedAvg,
    FedBuff,
    GradientTracking,
    LocalSGD,
    PostLocalSGD,
    RelaySGD,
    RennalaSGD,
    RoundRobinSGD,
    SlowMo,
    SparseAsyncSGD,
    StaleSynchronousSGD,
    StochasticGradientPush,
    StreamingDiLoCo,
    SyncSGD,
)
from offbeat.methods.async_sgd import Pull, Push
from offbeat.testing import check_method, fingerprint, simulated, small_experiment
from offbeat.topology import TOPOLOGIES, Complete, Exponential, Graph, Line, Star, Topology
from offbeat.util.citation import citations

VARIANTS = {
    **{name: method() for name, method in METHODS.items()},
    "quantized without error feedback": CompressedAllReduceSGD(
        compressor=QSGD(bits=4), error_feedback=False
    ),
    "server Adam": FedAvg(outer_optimizer="adam", outer_lr=0.03, local_steps=2),
    "limited concurrency": FedBuff(concurrency=3, local_steps=2),
    "colocated servers": DelayCompensatedSGD(servers=3, colocated=True),
    "gradient returned by two servers": SyncSGD(returns="gradient", servers=2),
    "two synchronous servers": SyncSGD(servers=2, colocated=True),
    "sparse, two servers": SparseAsyncSGD(servers=2),
    "dispatched, two servers": DispatchedAsyncSGD(servers=2),
    "accumulated on both sides, two servers": AccumulatedAsyncSGD(
        global_accumulation=2, local_accumulation=2, servers=2
    ),
    "Rennala on two servers": RennalaSGD(gradients=3, servers=2, colocated=True),
    "synchronous parallel": StaleSynchronousSGD(bound=0),
    "stale synchronous, two servers": StaleSynchronousSGD(bound=1, servers=2),
    "two backups": BackupSyncSGD(backups=2),
    "round robin of two servers": RoundRobinSGD(servers=2),
    "directed exponential graph": DPSGD(topology=Exponential()),
    "post-local from the start": PostLocalSGD(switch=0, local_steps=4),
    "SlowMo over D-PSGD": SlowMo(inner=DPSGD(), period=5),
    "complete graph": ADPSGD(topology=Complete()),
    "non-blocking": ADPSGD(blocking=False),
    "push with local steps": StochasticGradientPush(overlap=2, send_every=3),
    "irregular digraph": StochasticGradientPush(
        topology=Graph(edges=((0, 1), (0, 2), (0, 3), (1, 2), (2, 3), (3, 0)), directed=True)
    ),
    "overlapping push": StochasticGradientPush(
        topology=Graph(edges=((0, 1), (0, 2), (1, 2), (2, 3), (3, 0)), directed=True), overlap=1
    ),
    "SlowMo over overlapping push": SlowMo(inner=StochasticGradientPush(overlap=3), period=5),
    "SlowMo over gradient tracking": SlowMo(inner=GradientTracking(), period=5),
    "SlowMo over relays": SlowMo(inner=RelaySGD(topology=Line()), period=5),
    "SlowMo over all-reduce": SlowMo(inner=AllReduceSGD(), period=3, alpha=0.9),
    "four fragments": StreamingDiLoCo(fragments=4, overlap=3, local_steps=8),
    "four bits": StreamingDiLoCo(compressor=E3M0(), local_steps=4),
    "Nesterov block momentum": BMUF(local_steps=5, variant="nesterov"),
    "Downpour, two servers": Downpour(servers=2, fetch_every=2, push_every=3, fetch="wait"),
    "asynchronous Nesterov on two servers": AsyncLocalSGD(
        servers=2, local_steps=5, outer_lr=0.1, momentum_period=1, outer_momentum=0.5, dynamic=False
    ),
    "center on two servers": ElasticAveragingSGD(servers=2, local_steps=3),
}
every_variant = pytest.mark.parametrize("method", VARIANTS.values(), ids=VARIANTS.keys())


@every_variant
def test_method_declarations_are_consistent(method):
    testing.check_declarations(method)


@every_variant
def test_the_initial_model_equals_the_initial_parameters(method):
    testing.check_start(method)


# Variants that differ only in what the serial settings replace are one case.
@pytest.mark.parametrize(
    "name", {repr((type(m), vars(m) | (m.serial or {}))): n for n, m in VARIANTS.items()}.values()
)
def test_one_worker_with_serial_settings_is_bitwise_identical_to_sgd(name):
    testing.check_serial_equivalence(VARIANTS[name])


@pytest.mark.slow
@every_variant
def test_runs_stacked_as_replicas_equal_separate_runs(method):
    testing.check_replicas(method)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [*METHODS, "overlapping push", "Downpour, two servers", "server Adam", "limited concurrency"],
)
def test_a_resumed_simulation_equals_one_without_checkpoints(name):
    testing.check_resume(with_short_periods(VARIANTS[name]))


def with_short_periods(method):
    """Return the method with outer steps that fall between the checkpoints of a short run."""
    names = ("local_steps", "period", "switch")
    return replace(method, **{n: 4 for n in names if getattr(method, n, 0) > 4})


# Sharding a server does not change its update rule.
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, m in VARIANTS.items() if m.server_count < 2])
def test_every_method_converges_on_a_quadratic(name):
    testing.check_solves_quadratic(VARIANTS[name])


@pytest.mark.slow
@every_variant
def test_gradient_versions_and_staleness_are_valid(method):
    testing.check_staleness(method)


@pytest.mark.slow
@every_variant
def test_every_message_is_declared_and_read(method):
    testing.check_messages(method)


@every_variant
def test_workers_hold_equal_parameters_in_rounds_declared_as_agreed(method):
    testing.check_agreement(method)


@pytest.mark.slow
@every_variant
def test_the_loss_of_workers_is_survived_or_reported(method):
    testing.check_loss_of_workers(method)


@pytest.mark.slow
@every_variant
def test_learning_rate_zero_keeps_the_model(method):
    if isinstance(method, Downpour):
        method = replace(method, local_lr=0.0)
    testing.check_zero_learning_rate(with_short_periods(method), steps=10)


def every_topology(folder):
    edges = ((0, 1), (0, 2), (0, 3), (1, 2), (2, 3), (3, 0))
    (folder / "edges").write_text("".join(f"{a} {b}\n" for a, b in edges))
    weights = ((0.5, 0.5, 0, 0), (0.5, 0.2, 0.3, 0), (0, 0.3, 0.6, 0.1), (0, 0, 0.1, 0.9))
    settings = {
        "TimeVarying": {"topologies": (Star(), Line())},
        "Graph": {"edges": edges, "directed": True},
        "WeightedGraph": {"weights": weights},
        "EdgeList": {"path": str(folder / "edges")},
        "MetropolisHastings": {"topology": Star()},
        "SelfWeight": {"topology": Star()},
        "SmallWorld": {"neighbors": 2},
        "RandomRegular": {"degree": 2},
    }
    return [kind(**settings.get(name, {})) for name, kind in TOPOLOGIES.items()]


ON_TOPOLOGIES = {name: m() for name, m in METHODS.items() if hasattr(m(), "topology")}


@pytest.mark.slow
@pytest.mark.parametrize("name", [*ON_TOPOLOGIES, "overlapping push"])
def test_learning_rate_zero_keeps_the_model_on_every_topology(name, tmp_path):
    accepted = 0
    for topology in every_topology(tmp_path):
        method = replace(VARIANTS[name], topology=topology)
        try:
            method.validate(4)
        except ValueError:
            continue
        accepted += 1
        testing.check_zero_learning_rate(method, steps=6)
    assert accepted >= 2


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_only_asynchronous_methods_are_stale_and_only_overlapped_ones_mix(name):
    method = METHODS[name]()
    run = simulated(small_experiment(method, workers=4, steps=25, evaluate_every=400))
    # In other methods, servers take no stale steps.
    at_servers = method.family == "parameter server" or name in ("AsyncLocalSGD", "FedBuff")
    if name in ("ADPSGD", "ElasticAveragingSGD"):
        assert run.staleness.tolist() == run.trace.steps["mixes"].tolist()
    elif method.staleness_bound(4) == 0 or not (at_servers or method.shares_parameters):
        assert run.staleness.max() == 0
    else:
        assert run.staleness.max() > 0
    # Only overlapped averaging changes parameters during a gradient.
    averaging = ("ADPSGD", "DPSGD", "ElasticAveragingSGD", "GradientTracking")
    assert (run.trace.steps["mixes"].max() > 0) == (name in averaging)


@pytest.mark.parametrize("name", METHODS)
def test_every_method_has_a_reference_and_a_family(name):
    method = METHODS[name]
    assert method.__name__ == name
    assert citations(method)
    assert method.family in ("serial", "all-reduce", "parameter server", "shared memory",
                             "decentralized", "local updates")  # fmt: skip
    assert method.__doc__
    assert "Roles:" in method.__doc__


PRINT_FINGERPRINTS = """
import sys
sys.path.insert(0, {folder!r})
from tests.methods.test_conformance import fingerprints
print(fingerprints())
"""


def fingerprints():
    return {
        name: fingerprint(simulated(small_experiment(method, steps=10, evaluate_every=80)))
        for name, method in zip(VARIANTS, map(with_short_periods, VARIANTS.values()), strict=True)
    }


@pytest.mark.slow
def test_results_are_bitwise_identical_in_a_process_with_another_hash_seed():
    program = PRINT_FINGERPRINTS.format(folder=str(Path(__file__).parents[2]))
    environment = os.environ | {"PYTHONHASHSEED": "4242"}
    output = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True
    ).stdout
    assert output == f"{fingerprints()}\n"


# A user's own method


@dataclass(frozen=True, kw_only=True)
class GlobalAccumulation(ServerMethod):
    """The server steps with the mean of every `count` gradients, and then replies."""

    count: int = 2

    synchronous: ClassVar[bool] = False
    messages: ClassVar = (Push, Pull)
    serial: ClassVar = {"count": 1}

    async def serve(self, node):
        pushed = [await node.recv(Push) for _ in range(self.count)]
        mean = sum(push.gradient for _, push in pushed) / self.count
        node.apply(mean, taken_at=[push.taken_at for _, push in pushed])
        for worker, _ in pushed:
            node.send(worker, Pull(node.parameters, node.version))

    async def step(self, node):
        gradient = await node.gradient()
        node.send(node.server, Push(gradient.vector, gradient.version))
        _, pull = await node.recv(Pull)
        node.load(pull.parameters, pull.version)


@message
class Centre:
    parameters: Tensor


def test_divergence_on_the_quadratic_names_the_argument_to_change():
    with pytest.raises(AssertionError, match=r"SGD failed on a quadratic with lr=100, .* diverged"):
        testing.check_solves_quadratic(METHODS["SGD"](), lr=100)


def test_check_method_explains_that_it_needs_an_instance_not_a_class():
    with pytest.raises(AssertionError, match=r"expects an instance: check_method\(SGD\(\)\)"):
        check_method(METHODS["SGD"])


@dataclass(frozen=True, kw_only=True)
class Gossip(Method):
    """Decentralized SGD on a fixed graph, its values exchanged round by round."""

    topology: Topology = field(default_factory=Complete)
    messages = (Centre,)
    synchronous = True

    async def step(self, node):
        gradient = await node.gradient()
        peers = node.peers(self.topology)
        for peer in peers.out:
            node.send(peer, Centre(node.parameters))
        mixed = node.parameters * peers.self_weight
        for peer in peers.into:
            _, got = await node.recv(Centre, source=peer)
            mixed += got.parameters * peers.out[peer]
        node.load(mixed)
        node.apply(gradient)


@pytest.mark.slow
@pytest.mark.parametrize("method", [GlobalAccumulation(), Gossip()])
def test_custom_methods_pass_check_method(method):
    check_method(method)


# Broken methods that each check must detect


def fails(text, *bases, **members):
    """Return a broken method, and the error text expected from its check."""
    cls = type("Broken", bases or (AllReduceSGD,), members)
    return dataclass(frozen=True, kw_only=True)(cls)(), text


async def forgets_the_schedule(self, node):
    gradient = await node.gradient()
    node.mix(add=-0.05 * gradient.vector)
    node.apply(torch.zeros_like(gradient.vector), taken_at=gradient.version)


async def rounds_once_more(self, node):
    gradient = await node.gradient()
    node.load(node.parameters + 1.0)
    node.load(node.parameters - 1.0)
    node.apply(gradient)


async def uses_the_hash(self, node):
    gradient = await node.gradient()
    node.apply(gradient.vector * (1 + 1e-9 * len(UNSEEDED)), taken_at=gradient.version)
    UNSEEDED.append(1)


UNSEEDED = []


async def sleeps_for_ever_longer(self, node):
    gradient = await node.gradient()
    node.apply(gradient)
    UNSEEDED.append(1)
    await node.sleep(1e-6 * len(UNSEEDED))


async def ascends(self, node):
    gradient = await node.gradient()
    node.apply(-0.01 * gradient.vector, taken_at=gradient.version)


async def claims_the_future(self, node):
    gradient = await node.gradient()
    node.apply(gradient, taken_at=gradient.version + 1)


async def claims_the_past(self, node):
    gradient = await node.gradient()
    node.apply(gradient.vector, taken_at=-5)


async def applies_nothing(self, node):
    gradient = await node.gradient()
    node.load(node.parameters - 0.05 * gradient.vector)


async def floods(self, node):
    gradient = await node.gradient()
    node.apply(gradient)
    node.send((node.rank + 1) % node.size, Centre(node.parameters))


async def reads_nine_of_ten(self, node):
    await floods(self, node)
    if node.round % 10:
        await node.recv(Centre)


async def alone(self, node):
    gradient = await node.gradient()
    node.apply(gradient)


async def waits_for_all(self, node):
    gradient = await node.gradient()
    node.apply(gradient)
    await node.barrier()


async def stops_talking(self, node):
    gradient = await node.gradient()
    node.apply(gradient)
    if node.departed:
        await node.sleep(10.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("broken", "check"),
    [
        (fails("is not serial SGD", step=forgets_the_schedule), "serial_equivalence"),
        (fails("is not serial SGD", step=rounds_once_more), "serial_equivalence"),
        (fails("computed different numbers", step=uses_the_hash), "repeats"),
        (fails("have different traces", step=sleeps_for_ever_longer), "repeats"),
        (fails("must fall by a factor of 1000", step=ascends), "solves_quadratic"),
        (fails("invalid version 1 to", step=claims_the_future), "staleness"),
        (fails("invalid version -5", step=claims_the_past), "staleness"),
        (fails("applied no gradient", step=applies_nothing), "staleness"),
        (
            fails("its staleness_bound", AsyncSGD, staleness_bound=lambda self, workers: 2),
            "staleness",
        ),
        (fails("sent a Centre, which Broken.messages does not", step=floods), "messages"),
        (fails("unread on node .* 8 times as long", step=floods, messages=(Centre,)), "messages"),
        (fails("unread on node", step=reads_nine_of_ten, messages=(Centre,)), "messages"),
        (fails("hold different parameters", step=alone), "agreement"),
        (fails("stalled at", step=stops_talking), "loss_of_workers"),
        (
            fails("survives_loss is True, but", step=waits_for_all, survives_loss=True),
            "loss_of_workers",
        ),
        (fails("stalled at", step=stops_talking, survives_loss=True), "loss_of_workers"),
        (fails("returned shape", model=lambda self, nodes: torch.ones(3)), "start"),
        (
            fails("when every node began", model=lambda self, nodes: 2 * nodes[0].parameters),
            "start",
        ),
        (fails("names 'listen', which is not", background=("listen",)), "declarations"),
        (fails("declares a ledger and shares", ADPSGD, shares_parameters=True), "declarations"),
        (fails("declares servers and shares", AsyncSGD, shares_parameters=True), "declarations"),
    ],
    ids=lambda value: value[1] if isinstance(value, tuple) else value,
)
def test_each_conformance_check_detects_a_broken_method(broken, check):
    method, text = broken
    with pytest.raises(AssertionError, match=text):
        getattr(testing, f"check_{check}")(method)


def test_listing_a_non_message_class_in_messages_is_detected():
    class NoMessage:
        pass

    method, _ = fails("", messages=(NoMessage,))
    with pytest.raises(MessageError, match="NoMessage is not a message"):
        testing.check_declarations(method)


def test_a_method_that_is_not_a_dataclass_is_detected():
    class Undeclared(AllReduceSGD):
        def __init__(self, rate):
            object.__setattr__(self, "rate", rate)

    with pytest.raises(AssertionError, match="Undeclared is not declared as a dataclass"):
        testing.check_declarations(Undeclared(0.1))


def test_the_serial_equivalence_check_detects_a_server_that_resets_momentum():
    @dataclass(frozen=True, kw_only=True)
    class Forgetful(AsyncSGD):
        async def serve(self, node):
            worker, push = await node.recv(Push)
            node.apply(push.gradient, taken_at=push.taken_at)
            node.optimizer.reset()
            node.send(worker, Pull(node.parameters, node.version))

    with pytest.raises(AssertionError, match="is not serial SGD"):
        testing.check_serial_equivalence(Forgetful())


def test_different_seeds_give_different_runs():
    one, other = (simulated(small_experiment(LocalSGD(), steps=10, seed=s)) for s in (3, 4))
    assert fingerprint(one) != fingerprint(other)


def test_a_run_with_a_time_budget_is_reproducible():
    experiment = small_experiment(ADPSGD(), cluster=Cluster(workers=4), budget=Budget(seconds=0.3))
    assert fingerprint(simulated(experiment)) == fingerprint(simulated(experiment))
