"""Whether a real host computes a gradient at the parameters themselves or at a copy."""

from dataclasses import dataclass, field
from typing import ClassVar

import pytest
import torch
from torch import Tensor

from offbeat.core.messages import message
from offbeat.core.method import Method
from offbeat.methods import ADPSGD, SGD
from tests.support.pools import total_bytes
from tests.support.started_host import SIZE
from tests.support.started_host import begun as begun


@message
class Halt:
    number: int


@dataclass(frozen=True, kw_only=True)
class Cancelling(Method):
    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (Halt,)

    async def step(self, node):
        if await node.gradient(cancel_on=Halt) is None:
            await node.recv(Halt)


@dataclass(frozen=True, kw_only=True)
class Elsewhere(Method):
    point: Tensor = field(default_factory=lambda: torch.ones(SIZE))
    synchronous = False

    async def step(self, node):
        await node.gradient(at=self.point)


@dataclass(frozen=True, kw_only=True)
class Late(Method):
    """Requests a gradient, changes the parameters, and only then awaits the gradient."""

    change: str = "mix"
    synchronous = False

    async def step(self, node):
        request = node.gradient()
        if self.change == "mix":
            node.mix(scale=0.5)
        elif self.change == "load":
            node.load(torch.zeros(SIZE))
        elif self.change == "apply":
            node.apply(torch.zeros(SIZE), taken_at=0)
        await request


def test_single_role_computes_gradients_without_copying_the_parameters(begun):
    host, node, _ = begun(SGD())
    for _ in range(2):
        task, request = host.serve_request()
        assert request.snapshot is node.parameters
        host.fulfil(task, request, torch.ones(SIZE), 0.0, 0)
    assert node.parameters.eq(-0.2).all()


def test_gradient_at_a_tensor_private_to_its_role_does_not_copy_the_tensor(begun):
    method = Elsewhere()
    host, _, _ = begun(method)
    assert host.serve_request()[1].snapshot is method.point


@pytest.mark.parametrize("method", [ADPSGD(), Cancelling()], ids=["two roles", "cancelled"])
def test_parameters_are_copied_if_they_can_change_during_the_gradient(begun, method):
    host, node, _ = begun(method)
    _, request = host.serve_request()
    node.mix(add=torch.ones(SIZE))
    assert request.snapshot.eq(0).all()


def test_a_gradient_that_was_cancelled_is_not_computed(begun):
    host, _, _ = begun(Cancelling())
    with host.lock:
        for number in range(3):
            host.scheduler.deliver(0, 0, Halt(number))
            host.scheduler.drain()
        (asked,) = host.requests
    assert asked[1].step == 3


@pytest.mark.parametrize("change", ["mix", "load", "apply"])
def test_a_gradient_awaited_after_its_parameters_changed_is_refused(begun, change):
    _, _, failures = begun(Late(change=change))
    assert len(failures) == 1
    assert "node 0's parameters were changed between gradient() and its await" in str(failures[0])


def test_a_gradient_may_be_awaited_later_if_nothing_changed(begun):
    host, node, failures = begun(Late(change="nothing"))
    assert host.serve_request()[1].snapshot is node.parameters
    assert not failures


@pytest.mark.linux
def test_large_buffers_are_allocated_in_shared_memory(begun):
    host, node, _ = begun(SGD())
    pool = host.transport.pool
    before = total_bytes(pool)
    large, small = host.buffer(node.parameters), host.buffer(torch.zeros(3, 2))
    assert large.shape == node.parameters.shape
    assert small.shape == (3, 2)
    assert total_bytes(pool) > before
    used = total_bytes(pool)
    scaled = node.scaled(2.0)
    assert torch.equal(scaled, torch.zeros(SIZE))
    assert total_bytes(pool) > used


@message
class Part:
    values: Tensor  # (d,)


@dataclass(frozen=True, kw_only=True)
class Rewriting(Method):
    """Sends a vector, or a clone of it, and then modifies the vector."""

    clones: bool = False
    synchronous: ClassVar[bool] = False
    messages: ClassVar[tuple[type, ...]] = (Part,)

    async def step(self, node):
        if node.rank == 0:
            vector = node.scaled(1.0)
            node.send(1, Part(vector.clone() if self.clones else vector))
            vector += 1
        await node.gradient()


@pytest.mark.linux
@pytest.mark.parametrize("clones", [False, True])
def test_modifying_a_vector_after_sending_it_ends_the_run(begun, clones):
    # The message stays unread in the receiver's mailbox.
    method = Rewriting(clones=clones)
    receiver, _, _ = begun(method, rank=1, hosts=2)
    sender, _, failures = begun(method, rank=0, hosts=2, meet=[receiver])
    if clones:
        assert sender.serve_request(timeout=60.0) is not None
        assert not failures
    else:
        assert len(failures) == 1
        assert (
            "Rewriting: a tensor of shape (300000,) was changed after it was sent to process 1"
            in (str(failures[0]))
        )
