"""The memory of a low-traffic peer's large frames."""

import torch

from offbeat.system.allocator import HUGE_FROM_BYTES


def test_large_frames_stay_intact_while_held_and_take_no_pooled_buffer(hosts):
    sender, receiver = hosts(2, terse=(0,), keeps_tensors=True)
    held = []
    for value in range(3):
        sender.transport.send(1, torch.full((HUGE_FROM_BYTES // 4,), float(value)).numpy().data)
        held += receiver.take(1)
    assert [(x.min(), x.max()) for x in held] == [(0, 0), (1, 1), (2, 2)]
    assert all(receiver.pool.place(x) is None for x in held)
    assert not receiver.pool._by_address
