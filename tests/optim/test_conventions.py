"""Every optimizer follows PyTorch's conventions for copies, dtypes, hooks and NumPy scalars."""

import copy
import io
import pickle

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from offbeat.optim import LAMB, LARS, Combined, Delayed, NormalDelay, NormalizedMomentumLARS, polyak

LAYERWISE = [LAMB, LARS, NormalizedMomentumLARS]
MAKERS = {
    "LAMB": lambda p, real, whole: LAMB(p, real(0.125), betas=(real(0.5), real(0.75))),
    "LARS": lambda p, real, whole: LARS(p, real(0.125), momentum=real(0.5), weight_decay=real(1)),
    "Normalized": lambda p, real, whole: NormalizedMomentumLARS(p, momentum=real(0.5)),
    "Delayed": lambda p, real, whole: Delayed(LAMB(p), whole(2)),
    "random": lambda p, real, whole: Delayed(
        torch.optim.Adam(p), NormalDelay(mean=real(2), std=real(1)), seed=whole(1)
    ),
    "function": lambda p, real, whole: Delayed(LARS(p), lambda step, rng: whole(step % 2)),
    "Combined": lambda p, real, whole: Combined([LAMB(p[:1]), Delayed(LARS(p[1:]), whole(1))]),
}


def parameters(dtype=torch.float32):
    torch.manual_seed(0)
    return [nn.Parameter(torch.randn(shape).bfloat16().to(dtype)) for shape in ((4, 3), (4,))]


def train(tensors, optimizer, steps=range(5)):
    for step in steps:
        for tensor in tensors:
            tensor.grad = torch.full_like(tensor, 1 + step % 3)
        optimizer.step()
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def saved_and_loaded(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("name", sorted(MAKERS.keys() - {"function"}))
def test_copied_pickled_and_reloaded_optimizers_continue_bitwise_identically(name, dtype):
    tensors = parameters(dtype)
    optimizer = MAKERS[name](tensors, np.float32, np.int64)
    torch.optim.lr_scheduler.StepLR(optimizer, 1)  # Binds `step` to this instance.
    train(tensors, optimizer)
    others = copy.deepcopy(tensors)
    loaded = MAKERS[name](others, float, int)
    loaded.load_state_dict(saved_and_loaded(optimizer.state_dict()))
    pair = tensors, optimizer
    copies = [copy.deepcopy(pair), pickle.loads(pickle.dumps(pair)), (others, loaded)]
    results = [train(*other, range(5, 10)) for other in copies]
    expected = train(*pair, range(5, 10))
    assert all(torch.equal(result, expected) for result in results)


@pytest.mark.parametrize("name", MAKERS)
def test_numpy_hyperparameters_give_the_same_steps_as_python_numbers(name):
    ours, theirs = parameters(), parameters()
    result = train(ours, MAKERS[name](ours, np.float32, np.int64))
    assert torch.equal(result, train(theirs, MAKERS[name](theirs, float, int)))


@pytest.mark.parametrize("name", ["LAMB", "Delayed", "Combined"])
def test_optimizers_call_their_step_and_state_dict_hooks_in_order(name):
    tensors, calls = parameters(), []
    optimizer = MAKERS[name](tensors, float, int)
    kinds = [f"{c}_{w}" for c in ("step", "state_dict", "load_state_dict") for w in ("pre", "post")]
    for kind in kinds:
        getattr(optimizer, f"register_{kind}_hook")(lambda *_, kind=kind: calls.append(kind))
    train(tensors, optimizer, [0])
    optimizer.load_state_dict(optimizer.state_dict())
    assert calls == kinds


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("kind", LAYERWISE)
def test_updates_below_the_resolution_of_16_bits_accumulate(kind, dtype):
    narrow, wide = parameters(dtype), parameters()
    result = train(narrow, kind(narrow, lr=2e-4), range(200))
    assert torch.equal(result, train(wide, kind(wide, lr=2e-4), range(200)).to(dtype))


def test_delayed_follows_a_state_dict_loaded_into_the_wrapped_optimizer():
    inner = LARS(parameters())
    delayed = Delayed(inner, 1)
    inner.load_state_dict(inner.state_dict())
    delayed.param_groups[0]["lr"] = 0.25
    assert inner.param_groups[0]["lr"] == 0.25


def test_lamb_rejects_complex_parameters():
    tensors = parameters(torch.complex64)
    with pytest.raises(RuntimeError, match="complex"):
        train(tensors, LAMB(tensors))


def test_polyak_averages_16_bit_models_and_their_buffers_also_in_copies():
    model, average = nn.BatchNorm1d(1).bfloat16(), polyak(np.int64(0))
    averages = [AveragedModel(model, multi_avg_fn=average, use_buffers=True)]
    values = torch.linspace(1, 2, 1000).bfloat16()
    for step, value in enumerate(values):
        model.weight.data.fill_(value)
        model.num_batches_tracked += 1
        if step == 500:
            averages += [copy.deepcopy(averages[0]), pickle.loads(pickle.dumps(averages[0]))]
        for averaged in averages:
            averaged.update_parameters(model)
    for averaged in averages:
        assert averaged.module.weight == values.double().mean().bfloat16()
        assert averaged.module.num_batches_tracked == 1000
