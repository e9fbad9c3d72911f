"""Budget tokens: a counter that processes share, with or without a limit."""

import math
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from offbeat.system.forks import worker_context
from tests.support.runtime import BudgetTokens
from tests.support.runtime import budget_tokens as module

PATIENCE = 60.0


def _take(tokens: BudgetTokens, most: int, taken) -> None:
    count = 0
    while count < most and tokens.take() is not None:
        count += 1
    taken.send(count)
    signal.pause()


@contextmanager
def processes(tokens: BudgetTokens, count: int, most: int) -> Iterator[list[int]]:
    """Yield the number of tokens that each of `count` processes took, and then kill them."""
    context = worker_context()
    pipes = [context.Pipe(duplex=False) for _ in range(count)]
    started = [context.Process(target=_take, args=(tokens, most, pipe[1])) for pipe in pipes]
    for process in started:
        process.start()
    try:
        assert all(ours.poll(PATIENCE) for ours, _ in pipes)
        yield [ours.recv() for ours, _ in pipes]
    finally:
        for process in started:
            process.kill()
            process.join(PATIENCE)
            process.close()


def test_each_token_of_a_limited_budget_is_taken_once() -> None:
    tokens = BudgetTokens(3000, taken=100)
    with processes(tokens, 3, most=10**9) as taken:
        assert sum(taken) == 2900
        assert tokens.spent
    assert tokens.take() is None
    tokens.set(2999)
    assert tokens.take() == 2999
    assert tokens.take() is None
    assert tokens.taken == 3000
    tokens.close()


def test_unlimited_budget_still_counts_the_tokens_taken_by_killed_processes() -> None:
    tokens = BudgetTokens(math.inf, taken=7)
    for _ in range(2):
        with processes(tokens, 2, most=5000) as taken:
            assert taken == [5000, 5000]
            assert tokens.taken == 10_007
        assert not tokens.spent
        assert tokens.take() == 10_007
        assert tokens.taken == 10_008
        tokens.set(7)
        assert tokens.taken == 7
    tokens.close()


def test_processes_use_the_shared_cell_when_private_cells_run_out() -> None:
    first = BudgetTokens(math.inf)
    others = [module._attach(os.dup(first._fd), math.inf) for _ in range(module._CELLS)]
    for tokens in (first, *others):
        assert tokens.take() is not None
    assert first.taken == 1 + len(others)
    for tokens in (*others, first):
        tokens.close()
