"""`FastCondition`, whose `notify_all` is cheap when no thread is waiting."""

import threading

from offbeat.system.condition import FastCondition

PATIENCE = 30.0


def test_notify_all_wakes_every_waiter_and_timed_out_waiters_are_not_counted() -> None:
    lock = threading.RLock()
    changed, told = FastCondition(lock), []
    value = 0

    def wait(number: int) -> None:
        with lock:
            assert changed.wait_for(lambda: value == 1, PATIENCE)
            told.append(number)

    with lock:
        assert not changed.wait(0.01)
        changed.notify_all()
    threads = [threading.Thread(target=wait, args=(number,)) for number in range(3)]
    for thread in threads:
        thread.start()
    while True:
        with lock:
            if changed._waiting == 3:
                break
    with lock:
        changed.notify_all()  # The predicate is still false, so they keep waiting.
    with lock:
        value = 1
        changed.notify_all()
    for thread in threads:
        thread.join(PATIENCE)
    assert sorted(told) == [0, 1, 2]
    assert changed._waiting == 0
