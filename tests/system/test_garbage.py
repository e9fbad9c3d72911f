"""Callbacks that run when an object is garbage collected."""

import gc
import threading

from offbeat.system import garbage
from offbeat.system.garbage import on_collected


class Target:
    pass


def test_on_collected_calls_back_once_with_its_arguments_and_is_then_released() -> None:
    waiting = len(garbage._PENDING_FINALIZERS)
    called: list[tuple[int, str]] = []
    target, other = Target(), Target()
    on_collected(target, lambda *said: called.append(said), 1, "a")
    on_collected(other, lambda *said: called.append(said), 2, "b")
    assert called == []
    del target
    assert called == [(1, "a")]
    gc.collect()
    assert called == [(1, "a")]
    assert len(garbage._PENDING_FINALIZERS) == waiting + 1
    del other
    assert called == [(1, "a"), (2, "b")]
    assert len(garbage._PENDING_FINALIZERS) == waiting


def test_on_collected_runs_in_the_thread_that_collects_a_cycle() -> None:
    called: list[int] = []
    target = Target()
    target.itself = target  # pyright: ignore[reportAttributeAccessIssue]
    on_collected(target, lambda: called.append(threading.get_ident()))
    holder = [target]
    del target
    collecting = threading.Thread(target=lambda: (holder.clear(), gc.collect()))
    collecting.start()
    collecting.join()
    assert called == [collecting.ident]
