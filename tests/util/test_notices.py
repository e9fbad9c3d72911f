"""Reminders during long waits."""

import threading

from offbeat.util.notices import remind_while_waiting


def test_the_reminder_thread_ends_with_the_wait():
    before = set(threading.enumerate())
    with remind_while_waiting("waiting"):
        (thread,) = set(threading.enumerate()) - before
    assert not thread.is_alive()
