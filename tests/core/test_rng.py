"""Lazy snapshots of a random number generator's state."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from offbeat.core.rng import RewindableRandom

DRAW: dict[str, Callable[[random.Random], object]] = {
    "random": lambda rng: rng.random(),
    "randrange": lambda rng: rng.randrange(10**30),
    "choice": lambda rng: rng.choice("abcdefg"),
    "choices": lambda rng: rng.choices(range(99), k=5),
    "sample": lambda rng: rng.sample(range(99), 5),
    "gauss": lambda rng: rng.gauss(0.0, 1.0),
    "normalvariate": lambda rng: rng.normalvariate(),
    "expovariate": lambda rng: rng.expovariate(2.0),
    "betavariate": lambda rng: rng.betavariate(2.0, 3.0),
    "getrandbits": lambda rng: rng.getrandbits(77),
    "randbytes": lambda rng: rng.randbytes(9),
    "triangular": lambda rng: rng.triangular(),
}


def shuffled(rng: random.Random) -> list[int]:
    numbers = list(range(20))
    rng.shuffle(numbers)
    return numbers


@pytest.mark.parametrize("draw", [*DRAW.values(), shuffled], ids=[*DRAW, "shuffle"])
def test_rewindable_random_draws_like_random_without_changing_its_kept_state(
    draw: Callable[[random.Random], object],
):
    rng, plain = RewindableRandom("7/3"), random.Random("7/3")
    assert [draw(rng) for _ in range(3)] == [draw(plain) for _ in range(3)]
    rng.keep()
    before = plain.getstate()
    assert rng.kept == before
    assert [draw(rng) for _ in range(3)] == [draw(plain) for _ in range(3)]
    assert rng.kept == before != rng.getstate()
    rng.keep()
    assert rng.kept == rng.getstate()


def test_rewindable_random_kept_state_follows_draws_until_keep_is_called():
    rng = RewindableRandom(1)
    assert rng.kept == rng.getstate()
    rng.random()
    assert rng.kept == rng.getstate()
