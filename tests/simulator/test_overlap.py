"""Simulations in threads of one process."""

from concurrent.futures import ThreadPoolExecutor

import offbeat
from offbeat.methods import SGD
from offbeat.problems import LeastSquares


def simulate(progress=False):
    settings = {"cluster": offbeat.Cluster(workers=1), "budget": offbeat.Budget(samples=32)}
    return offbeat.simulate(SGD(), LeastSquares(), progress=progress, **settings)


def has_note(run):
    return any("another thread" in note for note in run.notes)


def test_only_simulations_that_overlap_in_threads_get_a_note():
    threaded, nested = [], []
    with ThreadPoolExecutor(1) as pool:
        outer = simulate(lambda _: threaded.append(pool.submit(simulate).result()))
        later = pool.submit(simulate).result()
    alone = simulate(lambda _: nested.append(simulate()))
    runs = outer, threaded[0], later, alone, nested[0]
    assert list(map(has_note, runs)) == [True, True, False, False, False]
