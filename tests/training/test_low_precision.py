"""Methods that average parameters keep 16-bit models in float32."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector

import offbeat
from offbeat import Budget, Cluster, methods
from offbeat.core.method import Method
from offbeat.problems import Split, Supervised
from offbeat.topology import Ring
from offbeat.training.replay import replay_run
from tests.support.loop_ranks import assert_fine, rank_and_size, run_ranks

OVERLAP = methods.StochasticGradientPush(topology=Ring(), overlap=1)
FROZEN = partial(torch.optim.SGD, lr=1e-30)
INPUTS = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS[:, :3].argmax(1)


def network(dtype=torch.bfloat16):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3)).to(dtype)


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def train(method, workers, steps, dtype=torch.bfloat16, runtime=offbeat.simulate, **options):
    data, samples = Split(INPUTS.to(dtype), TARGETS), 4 * workers * steps
    problem = Supervised(
        model_factory=partial(network, dtype),
        train=data,
        test=data,
        loss_function=F.cross_entropy,
        batch_size=4,
    )
    options["evaluate_every"] = samples
    if runtime is offbeat.simulate:
        options.setdefault("evaluator", "serial")
    run = runtime(
        method, problem, cluster=Cluster(workers=workers), budget=Budget(samples=samples), **options
    )
    assert run.error is None
    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "dtype", "steps", "evaluator"),
    [
        (OVERLAP, torch.bfloat16, 400, "vmap"),
        (OVERLAP, torch.float16, 20, "pool"),
        (methods.StochasticGradientPush(), torch.bfloat16, 20, "serial"),
        (methods.LocalSGD(local_steps=4), torch.bfloat16, 20, "serial"),
        (methods.DiLoCo(local_steps=2), torch.bfloat16, 20, "serial"),
    ],
)
def test_simulated_16_bit_model_does_not_drift(method, dtype, steps, evaluator):
    run = train(method, 8, steps, dtype, optimizer=FROZEN, evaluator=evaluator)
    assert torch.equal(run.vector.to(dtype), flat(network(dtype)))


@pytest.mark.slow
@pytest.mark.parametrize("name", methods.METHODS)
def test_every_method_in_bfloat16_is_close_to_its_float32_run(name):
    method, workers = methods.METHODS[name](), 1 if name == "SGD" else 4
    # Rounding flips some signs, and each flip moves a parameter by twice the learning rate.
    options = {"optimizer": partial(torch.optim.SGD, lr=0.01)} if name == "DeMo" else {}
    dtypes = torch.bfloat16, torch.float32
    half, full = (train(method, workers, 8, dtype, **options) for dtype in dtypes)
    assert half.metrics[-1].loss == pytest.approx(full.metrics[-1].loss, abs=0.05)


@pytest.mark.parametrize("optimizer", [torch.optim.Adagrad, torch.optim.AdamW])
def test_local_steps_use_the_model_dtype(optimizer):
    serial, local = (
        train(method, 1, 8, optimizer=partial(optimizer, lr=0.01)).vector
        for method in (methods.SGD(), methods.LocalSGD(local_steps=2))
    )
    assert (serial.dtype, local.dtype) == (torch.bfloat16, torch.float32)
    assert torch.equal(serial.float(), local)


def test_bfloat16_model_does_not_drift_in_a_real_run(tmp_path):
    run = train(OVERLAP, 3, 30, runtime=offbeat.run, optimizer=FROZEN, directory=tmp_path)
    assert torch.equal(run.vector.bfloat16(), flat(network()))
    assert torch.equal(replay_run(run.experiment, tmp_path / "journals").vector, run.vector)


def loop(method, steps, lr=0.1, state=None):
    """Return the state after `steps` steps, and the model after another five."""
    rank, size = rank_and_size()
    model = network()
    sgd = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)
    with offbeat.distribute(model, sgd, method=method, timeout=120) as optimizer:
        if state is not None:
            optimizer.load_state_dict(state)
        for step in range(1, steps + 6):
            F.cross_entropy(model(INPUTS[rank::size].bfloat16()), TARGETS[rank::size]).backward()
            optimizer.step()
            optimizer.zero_grad()
            if step == steps:
                state = optimizer.state_dict()
    assert {held["momentum_buffer"].dtype for held in sgd.state.values()} == {torch.bfloat16}
    return state, flat(model)


def train_and_resume(out):
    assert torch.equal(loop(OVERLAP, 30, lr=1e-30)[1], flat(network()))
    for method in (
        methods.DiLoCo(local_steps=2),
        methods.BMUF(local_steps=2),
        methods.GradientTracking(),
    ):
        state, expected = loop(method, 3)
        assert torch.equal(loop(method, 0, state=state)[1], expected)
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(Method, "vector_dtype", lambda self, dtype: dtype)
            narrow, _ = loop(method, 3)
        torch.testing.assert_close(loop(method, 0, state=narrow)[1], expected, atol=0.03, rtol=0)


@pytest.mark.linux
@pytest.mark.slow
def test_distribute_does_not_drift_in_16_bits_and_resumes_from_either_precision(tmp_path):
    assert_fine(run_ranks(train_and_resume, 3, tmp_path))
