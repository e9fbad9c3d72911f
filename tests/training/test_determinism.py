"""The generators of a machine with two GPUs, for which generators of the CPU stand in."""

from types import SimpleNamespace

import pytest
import torch

from offbeat.training.determinism import seed_generators, seeded

SECOND = torch.device("cuda", 1)


@pytest.fixture
def generators(monkeypatch):
    pair = [torch.Generator().manual_seed(seed) for seed in (10, 11)]
    module = SimpleNamespace(
        default_generators=pair,
        device_count=lambda: 2,
        get_rng_state=lambda device: pair[device.index].get_state(),
        set_rng_state=lambda state, device: pair[device.index].set_state(state),
    )
    for name, value in vars(module).items():
        monkeypatch.setattr(torch.cuda, name, value)
    return pair


def test_a_gradient_seeds_only_its_own_gpu(generators):
    with torch.random.fork_rng(devices=[]):
        seed_generators(5, SECOND)
    assert [each.initial_seed() for each in generators] == [10, 5]


def test_a_factory_finds_all_gpus_seeded_and_leaves_them_unchanged(generators):
    with seeded(5, SECOND):
        assert [each.initial_seed() for each in generators] == [5, 5]
    assert [each.initial_seed() for each in generators] == [10, 11]
