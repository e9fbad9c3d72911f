"""The receivers of a frozen message share one copy. Any other message is sent by value."""

from contextlib import closing
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from offbeat import Cluster, message, timed_model
from offbeat.collectives.exchange import send_weighted
from offbeat.compression import Compressed
from offbeat.core.messages import MessageError, codec_of
from offbeat.methods import DPSGD, AllReduceSGD, GradientTracking, StochasticGradientPush
from offbeat.methods.d_psgd import Weighted
from offbeat.simulator.checkpoints.rounds import Recorder
from offbeat.simulator.checkpoints.values import dumps, loads
from offbeat.simulator.simulation import Simulation
from offbeat.testing import small_experiment
from offbeat.topology import Complete

WORKERS = 6
DENSE = [kind(topology=Complete()) for kind in (DPSGD, StochasticGradientPush, GradientTracking)]


@message
class Mixed:
    inner: Compressed
    weight: float
    count: int


def copies(messages):
    tensors: list[Tensor] = [getattr(m, codec_of(type(m)).tensors[0]) for m in messages]
    return len({tensor.data_ptr() for tensor in tensors})


def idle(**settings):
    """Return a simulation that has sent nothing yet, and its first worker."""
    cluster = Cluster(workers=4, **settings)
    simulation = Simulation(small_experiment(AllReduceSGD(), cluster=cluster))
    simulation.begin()
    return simulation, simulation.scheduler.nodes[0]


@pytest.mark.parametrize("method", [*DENSE, AllReduceSGD()], ids=lambda m: type(m).__name__)
def test_a_round_on_a_complete_graph_has_one_copy_in_flight_per_worker(method):
    cluster = Cluster(workers=WORKERS, all_reduce="direct")
    simulation = Simulation(small_experiment(method, workers=WORKERS, steps=2, cluster=cluster))
    simulation.begin()
    first = {}
    while simulation.step():
        for source, to, sent in simulation.in_flight:
            first.setdefault((source, to), sent)
    assert len(first) == WORKERS * (WORKERS - 1)
    assert copies(first.values()) == WORKERS


def test_a_checkpoint_logs_and_restores_one_copy_per_sender_and_round():
    simulation = Simulation(small_experiment(DENSE[0], workers=WORKERS, steps=4))
    simulation.begin()
    logs = {}
    with closing(Recorder(simulation)) as recorder:
        while simulation.step():
            logs |= {rank: log for rank, log in recorder.logs.items() if log.round == 1}
    values = [step.value for log in logs.values() for step in log.steps]
    received = [value[0][1] for value in values if isinstance(value, list)]  # [(sender, message)]
    restored = loads(dumps(received), 4, torch.device("cpu"))
    assert len(received) == WORKERS * (WORKERS - 1)
    assert copies(received) == copies(restored) == WORKERS


def test_equal_weights_share_a_copy_and_the_sends_keep_their_order():
    simulation, node = idle()
    send_weighted(node, Weighted(torch.ones(1)), {3: 0.25, 1: 0.5, 2: torch.tensor(0.25)})
    _, ranks, sent = zip(*simulation.in_flight, strict=True)
    assert ranks == (3, 1, 2)
    assert [each.parameters.item() for each in sent] == [0.25, 0.5, 0.25]
    assert copies(sent) == 2


def test_only_the_frozen_instance_is_shared():
    simulation, node = idle()
    original = Weighted(torch.ones(2))
    frozen = node.freeze(original)
    for each in (original, original, replace(frozen), frozen, frozen):
        node.send(1, each)
    original.parameters.zero_()
    sent = [each for _, _, each in simulation.in_flight]
    assert copies(sent) == 4
    assert all(each.parameters.tolist() == [1, 1] for each in sent)


def test_freezing_scales_only_floating_point_fields_and_checks_their_types():
    _, node = idle()
    inner = Compressed(torch.tensor([4]), torch.ones(2, 1, requires_grad=True))
    frozen = node.freeze(Mixed(inner, 3.0, 8), scale=0.5)
    inner.coded.zero_()
    assert (frozen.inner.coded.tolist(), frozen.inner.side.tolist()) == ([4], [[0.5], [0.5]])
    assert (frozen.weight, frozen.count) == (1.5, 8)
    with pytest.raises(MessageError, match="count is declared int but holds float"):
        node.freeze(Mixed(inner, 3.0, 8.0))
    with pytest.raises(MessageError, match="Tensor is not a message"):
        node.freeze(node.parameters)


def test_a_frozen_message_keeps_its_declared_size():
    simulation, node = idle(parameters=10**6)
    original = Weighted(torch.ones(2))
    timed_model(node).declare(original.parameters, 777)
    node.send(1, node.freeze(node.freeze(original)))
    assert simulation.bytes_sent == 777 + codec_of(Weighted).header.size
