"""Tests on the stand-in device. `test_stand_in.py` runs them."""

import threading
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest
import torch

from offbeat import Fault, compression, methods, optim
from offbeat.analysis import Settings, analyze
from offbeat.encoding import decode, encode
from offbeat.problems import Digits, Supervised
from offbeat.real.host.streams import StreamLock
from offbeat.real.processes.coordination.processes import run_processes
from offbeat.simulator.simulation import Simulation
from offbeat.testing import checks
from tests.accelerators import stand_in
from tests.accelerators.stand_in import DEVICE
from tests.support.real_runs import assert_replays, experiment


@pytest.fixture(autouse=True)
def sums_round_like_the_cpu(monkeypatch):
    monkeypatch.setattr(stand_in.reverses_sums, "value", 0)


def simulate(method, device=DEVICE, steps=32, evaluator="serial", progress=None, **changes):
    workers, samples = 1 if type(method) is methods.SGD else 4, steps * Digits().batch_size
    planned = experiment(method, workers, samples=samples, evaluate_every=samples)
    return Simulation(
        replace(planned, device=device, evaluator=evaluator, **changes), progress
    ).run()


def assert_matches_cpu(method, **changes):
    run, expected = (simulate(method, device, **changes) for device in (DEVICE, "cpu"))
    assert run.error is None
    assert run.vector.device.type == DEVICE
    torch.testing.assert_close(run.vector.cpu(), expected.vector)
    assert run.metrics[-1].accuracy == expected.metrics[-1].accuracy


def test_stand_in_rejects_cpu_operands_cpu_generators_float64_and_numpy():
    x = torch.ones(2, device=DEVICE)
    with pytest.raises(RuntimeError, match="devices"):
        x.add(torch.ones(2))
    with pytest.raises(RuntimeError, match="CPU generator"):
        x.uniform_(generator=torch.Generator())
    with pytest.raises(TypeError, match="float64"):
        x.double()
    with pytest.raises(TypeError, match="numpy"):
        x.numpy()


@pytest.mark.parametrize("name", methods.METHODS)
def test_simulated_methods_on_the_stand_in_device_match_the_cpu(name):
    assert_matches_cpu(methods.METHODS[name]())


@pytest.mark.parametrize("kind", [methods.DeMo, methods.PowerSGD])
def test_check_device_tolerates_different_rounding(kind, monkeypatch):
    monkeypatch.setattr(stand_in.reverses_sums, "value", 1)
    runs, simulated = [], checks.simulated
    monkeypatch.setattr(checks, "simulated", lambda each: runs.append(simulated(each)) or runs[-1])
    checks.check_device(kind(), DEVICE, steps=32)
    if kind is methods.DeMo:  # A check that compares only the parameters rejects the same runs.
        monkeypatch.setattr(checks, "simulated", lambda each: runs.pop(0))
        monkeypatch.setattr(kind, "needs_whole_vector", False)
        with pytest.raises(AssertionError, match="differ from the CPU's"):
            checks.check_device(kind(), DEVICE, steps=32)


@pytest.mark.parametrize("name", ["E3M0", "Half", "Identity", "QSGD", "RandomK", "Sign", "TopK"])
def test_compressors_on_the_stand_in_device_match_the_cpu(name):
    compressor = getattr(compression, name)()
    assert_matches_cpu(methods.CompressedAllReduceSGD(compressor=compressor), steps=8)


@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, optim.LARS, optim.LAMB])
def test_optimizers_on_the_stand_in_device_match_the_cpu(optimizer):
    assert_matches_cpu(methods.AllReduceSGD(), optimizer=partial(optimizer, lr=0.01), steps=8)


@pytest.mark.parametrize(("evaluator", "batches"), [("serial", 32), ("vmap", 8)])
def test_simulator_makes_one_upload_and_one_download_per_batch_of_gradients(evaluator, batches):
    def transfers(steps):
        stand_in.downloads.value = stand_in.uploads.value = 0
        simulate(methods.AllReduceSGD(), steps=steps, evaluator=evaluator)
        return torch.tensor([stand_in.downloads.value, stand_in.uploads.value])

    assert_matches_cpu(methods.AllReduceSGD(), evaluator=evaluator)
    # Any one run may also pay for set-up that runs share.
    longer, shorter = (torch.minimum(transfers(steps), transfers(steps)) for steps in (64, 32))
    assert (longer - shorter).tolist() == [batches, batches]


class Count(torch.nn.Module):
    """Keeps its state in a tensor, like a torchmetrics metric."""

    def __init__(self):
        super().__init__()
        self.register_buffer("hits", torch.zeros(1))

    def update(self, outputs, targets):
        self.hits += (outputs.argmax(1) == targets).sum(0, keepdim=True)

    def compute(self):
        return self.hits


def test_loss_weights_and_metrics_follow_the_model_and_the_run_can_be_analyzed():
    data, loss = Digits().data(), torch.nn.CrossEntropyLoss(weight=torch.arange(1.0, 11))
    problem = Supervised(
        model_factory=partial(torch.nn.Linear, 64, 10),
        train=data.train,
        test=data.test,
        loss_function=loss,
        batch_size=16,
        metrics={"hits": Count()},
    )
    assert_matches_cpu(methods.SGD(), problem=problem, steps=4)
    assert loss.weight.device.type == "cpu"
    run = simulate(methods.SGD(), problem=problem, steps=4)
    found = analyze(run, Settings(measures=("trace",), probes=2))
    assert found.parameter_norm == pytest.approx(run.vector.cpu().norm().item())


class InfiniteSlope(Digits):
    def loss(self, outputs, targets):
        return (outputs - outputs.detach()).sqrt().mean()


@pytest.mark.parametrize("evaluator", ["serial", "vmap"])
def test_simulator_detects_a_non_finite_gradient_on_the_device(evaluator):
    run = simulate(methods.AllReduceSGD(), evaluator=evaluator, problem=InfiniteSlope())
    assert "non-finite gradient at gradient 0" in run.error


class Deterministic(Digits):
    def loss(self, outputs, targets):
        if outputs.requires_grad:
            assert torch.are_deterministic_algorithms_enabled()
            assert not torch.backends.cudnn.benchmark
            assert not torch.backends.cuda.cudnn_sdp_enabled()
        return super().loss(outputs, targets)


def test_a_simulation_is_deterministic_and_restores_global_state():
    state = stand_in.generator.manual_seed(123).get_state()
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
        assert simulate(methods.SGD(), problem=Deterministic()).error is None
        assert torch.backends.cudnn.benchmark
    assert not torch.are_deterministic_algorithms_enabled()
    assert torch.backends.cuda.cudnn_sdp_enabled()
    assert torch.equal(stand_in.generator.get_state(), state)


@pytest.mark.parametrize(("given", "found"), [(None, DEVICE), (DEVICE, DEVICE), ("cpu", "cpu")])
def test_decoded_tensors_return_to_their_saved_or_requested_device(given, found):
    loaded = decode(encode([torch.ones(2, device=DEVICE), torch.ones(2)]), device=given)
    assert [tensor.device.type for tensor in loaded] == [found, "cpu"]


@pytest.mark.parametrize(
    ("method", "faults"),
    [
        (methods.AllReduceSGD(), ()),
        (methods.AsyncSGD(), ()),
        (methods.ADPSGD(), (Fault(kind="join", rank=1, at=0.01),)),
    ],
)
def test_real_run_on_the_stand_in_device_replays(method, faults, tmp_path):
    stand_in.reverses_sums.value = 1  # As in the workers.
    planned = replace(experiment(method, faults=faults), device=DEVICE, problem=Deterministic())
    run = run_processes(planned, tmp_path, checkpoint_every=0.05)
    assert run.error is None
    assert_replays(run, tmp_path)


@pytest.mark.parametrize("records", [True, False])
def test_the_training_thread_does_not_reuse_memory_that_another_still_reads(records, monkeypatch):
    if not records:
        monkeypatch.setattr(torch.Tensor, "record_stream", lambda *_: None)
    held = [torch.ones(2, device=DEVICE)]
    lock, meeting = StreamLock(held[0].device), threading.Barrier(2, timeout=60)

    def consume():
        with lock:
            held.pop().sum()
            meeting.wait()
            meeting.wait()

    with lock:
        (thread := threading.Thread(target=consume, name="offbeat-test")).start()
    meeting.wait()
    with nullcontext() if records else pytest.raises(RuntimeError, match="freed memory"):
        torch.empty(2, device=DEVICE)
    meeting.wait()
    thread.join()
