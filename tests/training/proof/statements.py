"""Statements for a model's `forward`, with what the observation finds in each."""

import argparse
import contextlib
import dataclasses
import enum
import functools
import random
import threading
import time
import warnings
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from offbeat.problems import Split, Supervised

CALLS = 0
SEEN = []
COUNTER = iter(range(1 << 30))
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
LOCAL = threading.local()
LOCAL.scale = 2
with warnings.catch_warnings(action="ignore"):  # It is deprecated.
    SCRIPTED = torch.jit.CompilationUnit("def double(x):\n    return 2 * x\n").double


class Clipped(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, slope):
        return slope if slope.norm() < 1 else slope / slope.norm()


CHANGES, READS = "a gradient changes model.", "reads a tensor's values in"
STATEMENTS = {
    "self.step = 1": CHANGES,
    "self.config.width += 1": "FrozenInstanceError",
    "global CALLS; CALLS += 1": "each gradient changes CALLS",
    "ADVANCE()": "each gradient changes count",
    "self = self.norm": "",
    "del self.sizes": "raised",
    "del self.sizes[0]": CHANGES,
    "setattr(self, 'step', 1)": CHANGES,
    "self.__dict__['step'] = 1": CHANGES,
    "x.__class__": "",
    "self.register_buffer('new', x)": CHANGES,
    "import os": "",
    "SEEN.append(x)": "SEEN keeps a tensor",
    "self.sizes.reverse()": "changes Hosted.sizes",
    "append_to(self.sizes, 1)": CHANGES,
    "remembers(x)": "remembers keeps a tensor",
    "sizes = self.sizes; sizes += [1]": CHANGES,
    "sizes = []; sizes = self.sizes; sizes.pop()": CHANGES,
    "sizes = [] if x.ndim else self.sizes; sizes.pop()": "raised",
    "a, b = [], self.sizes; b.pop()": CHANGES,
    "lists = [self.sizes]; lists[0].pop()": CHANGES,
    "(x.ndim and self or x).sizes.pop()": CHANGES,
    "self.sizes[0] += 1": CHANGES,
    "self.sizes[:] = []": CHANGES,
    "self.options['width'] = 1": CHANGES,
    "options = self.options; options |= {1: 2}": CHANGES,
    "self.options.update(width=1)": CHANGES,
    "self.layers.append(self.norm)": CHANGES,
    "layers = self.layers; layers.pop(0)": CHANGES,
    "self.layers[0] = self.layers[1]": CHANGES,
    "self.table.mul_(0.9)": CHANGES,
    "self.table[0].add_(1)": CHANGES,
    "self.table[0] += 1": CHANGES,
    "self.table[0, x.size(0)] = 1": "raised",
    "row = self.table[0]; row += 1": CHANGES,
    "row = self.table.view(-1); row *= 2": CHANGES,
    "for row in self.table: row += 1": CHANGES,
    "for i, row in enumerate(self.table): row += 1": CHANGES,
    "a, *b = self.table; a += 1": CHANGES,
    "(self.table if x.ndim else x).zero_()": CHANGES,
    "model = [self][0]; model.table.zero_()": CHANGES,
    "torch.add(x, 1, out=self.table)": "raised",
    "F.dropout(self.table, inplace=True)": CHANGES,
    "F.batch_norm(x, self.table[0], self.table[1], training=True)": CHANGES,
    "torch.Tensor.add_(self.table, 1)": CHANGES,
    "with torch.no_grad(): self.weight.clamp_(0)": "writes to weight",
    "for p in self.parameters(): p.detach().mul_(2)": "writes to",
    "F.embedding(x, self.weight, max_norm=1)": "raised",
    "self.weight.data.mul_(2)": "writes to weight",
    "x - self.norm.running_mean": "uses BatchNorm1d.running_mean",
    "[m.running_var for m in [self.norm]]": "limit: `running_var`",
    "list(self.buffers())": "",
    "self.norm.eval()": CHANGES,
    "self.norm.half()": CHANGES,
    "self.weight.requires_grad_(False)": "raised",
    "self.weight.grad": "limit: `grad`",
    "x.register_hook(abs)": "limit: `register_hook`",
    "x.backward()": "raised",
    "with torch.autocast('cpu'): pass": "limit: `autocast`",
    "super(Host, x).forward(x)": "raised",
    "parent = super(Host, self)": "",
    "torch.set_grad_enabled(False)": "raised",
    "self.weight.as_strided((2,), (1,), 0)": "limit: `as_strided`",
    "torch.as_strided(self.weight, (2,), (1,), 0)": "limit: `as_strided`",
    "torch.view_as_complex(self.weight)": "raised",
    "self.weight.storage_offset()": "limit: `storage_offset`",
    "print(x)": "calls `print` in forward, line 3",
    "next(COUNTER)": "COUNTER is an iterator",
    "CACHED(1)": "",
    "time.time()": "`time.time`",
    "random.random()": "Random.random`",
    "np.random.rand()": "`numpy.random",
    "torch.rand(1, generator=GENERATOR)": "generator",
    "torch.manual_seed(0)": "manual_seed`",
    "x.numpy()": "raised",
    "library = torch": "",
    "try: x.item()\n    except RuntimeError: pass": READS,
    "try: x.item()\n    except: pass": READS,
    "x = x * self.table[0, 0].item()": READS,
    "x = x if x.sum() > 0 else -x": READS,
    "x = x * float(x.sum().detach())": READS,
    "x.tolist()": READS,
    "list(map(torch.Tensor.tolist, x))": READS,
    "np.exp(x.detach().cpu())": READS,
    "f'{x.sum():.2f}'": READS,
    "1 in x": READS,
    "max(x[0])": READS,
    "x[: x.sum().long()]": READS,
    "x[x > 0]": READS,
    "torch.equal(x, x)": READS,
    "x = Clipped.apply(x)": READS,
    "self.table.clamp_(max=5)": "writes to table",
    "x = F.batch_norm(x, *list(self.norm.buffers())[:2])": "uses BatchNorm1d.running",
    "x = x * list(self.norm.buffers())[2]": "uses BatchNorm1d.num_batches_tracked",
    "self.bias.data = self.bias.data.sign()": "assigns a parameter's `.data`",
    "x = x * (torch.initial_seed() % 2)": "initial_seed`",
    "with torch.random.fork_rng([]): pass": "`torch.random",
    "x = SCRIPTED(x)": "`torch.jit",
    "x = checkpoint(torch.tanh, x, use_reentrant=False)": "checkpoint`",
    "SEEN.append(x); x = x * SEEN.pop().exp()": "limit: a value that changes during",
    "x = x * sum(p.sum() for p in self.parameters() if p.requires_grad)": "limit: `requires_grad`",
    "x = x * isinstance(self.bias, nn.Parameter)": "limit: `Parameter`",
    "x = x * (id(self.bias) == self.bias_id)": "limit: `id`",
    "x = x * getattr(self.bias, 'gain', 1)": "limit: an attribute of the parameter",
    "x = x * getattr(LOCAL, 'scale', 1)": "limit: LOCAL, which is local",
    "x = x.view(-1, np.prod(x.shape[1:])) / np.sqrt(2)": "",
    "with nn.attention.sdpa_kernel(nn.attention.SDPBackend.MATH): pass": "limit: `sdpa_kernel`",
    "x = x * random.uniform(1, 2)": "Random.random`",
    "with contextlib.suppress(RuntimeError): x = x + 1": "limit: `suppress`",
    "x = x * F.one_hot(x.argmax(1), 4)": "",
    "x = x * torch.distributions.Normal(x, 1.0).log_prob(x / 2)": "",
}
"""An empty text means that the statement gets every fast path."""
HARMLESS = [s for s, found in STATEMENTS.items() if not found or found.startswith("limit")]
"""The statements that get at least graphs."""


@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    width: int = 4

    @property
    def half(self):
        return self.width // 2


class Sizes(NamedTuple):
    width: int = 4


class Mode(enum.Enum):
    SUM = 1


class Settings:
    width = 4


class Host(nn.Linear):
    """Runs `function(self, x)` as its `forward`, beside stored values of every kind."""

    def __init__(self):
        super().__init__(4, 4)
        self.register_buffer("table", torch.ones(4, 4))
        self.layers = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
        self.norm = nn.BatchNorm1d(4)
        self.sizes = [2, 3]
        self.options = {"width": 4}
        self.config = Config()
        self.namespaces = (SimpleNamespace(width=4), argparse.Namespace(width=4), Sizes())
        self.mode = Mode.SUM
        self.bias_id, self.bias.gain = id(self.bias), 2

    @property
    def squared(self):
        return self.weight**2

    @staticmethod
    def double_of(x):
        return 2 * x

    @torch.no_grad()
    def target(self, x):
        return self.norm(x)


def hosted(function):
    return type("Hosted", (Host,), {"forward": function})()


def model_with(statement):
    names = globals() | {"F": F, "np": np, "random": random, "time": time, "checkpoint": checkpoint}
    names["contextlib"] = contextlib
    lines = ["x = nn.Linear.forward(self, x)", statement, "return x"]
    exec("\n    ".join(["def forward(self, x):", *lines]), names)
    return functools.partial(hosted, names["forward"])


def problem_with(statement):
    inputs = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
    data = Split(inputs, torch.arange(24) % 4)
    factory = model_with(statement)
    return Supervised(
        model_factory=factory, train=data, test=data, loss_function=F.cross_entropy, batch_size=6
    )
