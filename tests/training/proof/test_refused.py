"""The proof fails for code that may keep state, and says why."""

import functools
import itertools
import random
import time

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parametrizations

from offbeat.training.proof import prove

from .test_accepted import Host, hosted

CALLS = 0
SEEN = []
COUNTER = itertools.count()
GENERATOR = torch.Generator()


def append_to(items, item):
    items.append(item)


def remembers(x, seen=[]):  # noqa: B006
    seen.append(x)


def counter():
    count = 0

    def advance():
        nonlocal count
        count += 1

    return advance


ADVANCE = counter()
CACHED = functools.cache(abs)
STATEMENTS = {
    "self.step = 1": "an assignment to `.step` in forward, line 2",
    "self.config.width += 1": "an assignment to `.width`",
    "global CALLS; CALLS += 1": "the global `CALLS`",
    "ADVANCE()": "an assignment to `count`",
    "self = self.norm": "an assignment to `self`",
    "del self.sizes": "DELETE_ATTR",
    "del self.sizes[0]": "DELETE_SUBSCR",
    "setattr(self, 'step', 1)": "`setattr`",
    "self.__dict__['step'] = 1": "`.__dict__`",
    "x.__class__": "`.__class__`",
    "self.register_buffer('new', x)": "`.register_buffer`",
    "import os": "`import os`",
    # Stored containers
    "SEEN.append(x)": "`append`",
    "self.sizes.reverse()": "`reverse`",
    "append_to(self.sizes, 1)": "`append`",
    "remembers(x)": "`append`",
    "sizes = self.sizes; sizes += [1]": "`+=`",
    "sizes = []; sizes = self.sizes; sizes.pop()": "`pop`",
    "sizes = [] if x.ndim else self.sizes; sizes.pop()": "`pop`",
    "a, b = [], self.sizes; b.pop()": "`pop`",
    "lists = [self.sizes]; lists[0].pop()": "`pop`",
    "(x.ndim and self or x).sizes.pop()": "`pop`",
    "self.sizes[0] += 1": "`",
    "self.sizes[:] = []": "`[...] =`",
    "self.options['width'] = 1": "`[...] =`",
    "options = self.options; options |= {1: 2}": "`|=`",
    "self.options.update(width=1)": "`update`",
    "self.layers.append(self.norm)": "`.append`",
    "layers = self.layers; layers.pop(0)": "`pop`",
    "self.layers[0] = self.layers[1]": "`[...] =`",
    # Stored tensors
    "self.table.mul_(0.9)": "`mul_`",
    "self.table[0].add_(1)": "`add_`",
    "self.table[0] += 1": "`",
    "self.table[0, x.size(0)] = 1": "`[...] =`",
    "row = self.table[0]; row += 1": "`+=`",
    "row = self.table.view(-1); row *= 2": "`+=`",
    "for row in self.table: row += 1": "`+=`",
    "for i, row in enumerate(self.table): row += 1": "`+=`",
    "a, *b = self.table; a += 1": "`+=`",
    "(self.table if x.ndim else x).zero_()": "`zero_`",
    "model = [self][0]; model.table.zero_()": "`zero_`",
    "torch.add(x, 1, out=self.table)": "`out`",
    "F.dropout(self.table, inplace=True)": "`inplace`",
    "F.batch_norm(x, self.table[0], self.table[1], training=True)": "`batch_norm`",
    "torch.Tensor.add_(self.table, 1)": "`.add_`",
    "with torch.no_grad(): self.weight.clamp_(0)": "`clamp_`",
    "for p in self.parameters(): p.detach().mul_(2)": "`mul_`",
    "F.embedding(x, self.weight, max_norm=1)": "`max_norm`",
    "self.weight.data.mul_(2)": "`.data`",
    "x - self.norm.running_mean": "`.running_mean`",
    "[m.running_var for m in [self.norm]]": "`.running_var`",
    "list(self.buffers())": "`.buffers`",
    # Modes and autograd
    "self.norm.eval()": "`.eval`",
    "self.norm.half()": "`.half`",
    "self.weight.requires_grad_(False)": "`.requires_grad_`",
    "self.weight.grad": "`.grad`",
    "x.register_hook(abs)": "`.register_hook`",
    "x.backward()": "`.backward`",
    "with torch.autocast('cpu'): pass": "`autocast`",
    "super(Host, x).forward(x)": "`super`",
    "parent = super(Host, self)": "super",
    "torch.set_grad_enabled(False)": "`set_grad_enabled`",
    # The position in storage
    "self.weight.as_strided((2,), (1,), 0)": "`.as_strided`",
    "torch.as_strided(self.weight, (2,), (1,), 0)": "`as_strided`",
    "torch.view_as_complex(self.weight)": "`view_as_complex`",
    "self.weight.storage_offset()": "`.storage_offset`",
    # The world outside
    "print(x)": "`print`",
    "next(COUNTER)": "of type count",
    "CACHED(1)": "`abs`",
    "time.time()": "`time`",
    "random.random()": "`random`",
    "np.random.rand()": "RandomState",
    "torch.rand(1, generator=GENERATOR)": "of type Generator",
    "torch.manual_seed(0)": "`",
    "x.numpy()": "`.numpy`",
    "library = torch": "`torch`",
    "try: x.item()\n    except RuntimeError: pass": "`try`",
    "try: x.item()\n    except: pass": "`try`",
}


@pytest.mark.parametrize("statement", STATEMENTS)
def test_statements(statement):
    names = globals() | {"F": F, "np": np, "random": random, "time": time}
    exec(f"def forward(self, x):\n    {statement}\n    return x", names)
    proof = prove(hosted(names["forward"]))
    assert not proof.holds
    assert STATEMENTS[statement] in proof.failure


def count(self, *arguments):
    self.calls += 1


@pytest.mark.parametrize(
    ("base", "name", "member"),
    [
        (nn.Linear, "__call__", count),
        (nn.Linear, "_call_impl", count),
        (nn.Conv2d, "_conv_forward", count),
        (nn.Identity, "__getattr__", count),
        (nn.Linear, "weight", property(count)),
    ],
)
def test_a_subclass_that_overrides_what_a_stock_layer_calls(base, name, member):
    layer = base(1, 1, 1)
    layer.__class__ = type("Counting", (base,), {name: member})
    assert "`.calls`" in prove(layer).failure


def test_state_behind_a_property_a_parent_or_a_callable():
    class Parent(Host):
        forward = count

    class Child(Parent):
        def forward(self, x):
            return super().forward(x)

    class Loss:
        __call__ = count

    assert "`.calls`" in prove(Child()).failure
    assert "`.calls`" in prove(None, Loss()).failure
    assert "`.calls`" in prove(None, None, functools.partial(Loss(), 1)).failure
    for member, reason in ((property(count), "calls"), (functools.cached_property(abs), "scale")):
        members = {"scale": member, "forward": lambda self: self.scale}
        assert reason in prove(type("Reader", (nn.Module,), members)()).failure


def replaced(layer, **attributes):
    vars(layer).update(attributes)
    return layer


def hooked(register):
    layer = nn.Linear(2, 2)
    register(layer)
    return nn.Sequential(layer)


@pytest.mark.parametrize(
    ("factory", "reason"),
    [
        (lambda: hooked(lambda m: m.register_forward_hook(max)), "a hook in Linear"),
        (lambda: hooked(lambda m: m.register_forward_pre_hook(max)), "a hook"),
        (lambda: hooked(lambda m: m.register_full_backward_hook(max)), "a hook"),
        (lambda: hooked(lambda m: m.weight.register_hook(abs)), "a hook on a tensor"),
        (lambda: nn.LazyLinear(2), "LazyLinear"),
        (lambda: parametrizations.spectral_norm(nn.Linear(2, 2)), "Parametriz"),
        (lambda: nn.Embedding(2, 2, max_norm=1), "`max_norm`"),
        (lambda: replaced(nn.ReLU(), forward=print), "`print`"),
        (lambda: replaced(nn.Conv1d(1, 1, 1), _conv_forward=print), "`print`"),
        (lambda: nn.TransformerEncoderLayer(2, 1, activation=print), "`print`"),
        (lambda: nn.TripletMarginWithDistanceLoss(distance_function=print), "`print`"),
    ],
)
def test_stock_layers_with_hooks_or_foreign_code(factory, reason):
    assert reason in prove(factory()).failure


def test_a_hook_on_all_modules():
    with nn.modules.module.register_module_forward_hook(max):
        assert "a hook" in prove(nn.ReLU()).failure


def test_a_trained_parameter_that_is_read_from_outside_its_layer():
    model = hosted(lambda self, x: x @ self.kept[0])
    model.kept = [model.weight]
    assert "outside its layer" in prove(model).failure
    layer = nn.Linear(2, 2)
    weight = layer.weight
    assert "outside its layer" in prove(layer, lambda *_: weight.sum()).failure
