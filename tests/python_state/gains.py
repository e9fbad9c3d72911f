"""Ways of keeping state. Each is a module whose output depends on its earlier training calls."""

import dataclasses
import enum
import random
from collections import Counter, OrderedDict, defaultdict, deque
from functools import partial
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn


class Gain(nn.Module):
    """Scales its input. Subclasses `advance` in training, and say what `gain` they have."""

    def forward(self, x):
        if torch.is_grad_enabled():
            self.advance(x)
        return x * self.gain()

    def gain(self):
        return 0.5 + min(1.0, float(self.count()) / 12)


class Attribute(Gain):
    step = 0

    def advance(self, x):
        self.step += 1

    def count(self):
        return self.step


class History(Gain):
    def __init__(self):
        super().__init__()
        self.means, self.recent, self.seen = [], deque(maxlen=3), set()

    def advance(self, x):
        self.means.append(x.mean().item())
        self.recent.append(x.detach().std())
        self.seen.add(len(self.means))

    def count(self):
        return len(self.seen) + sum(self.means) + sum(self.recent)


class Nested(Gain):
    def __init__(self):
        super().__init__()
        self.statistics = {"calls": [SimpleNamespace(counts=Counter())], "first": True}

    def advance(self, x):
        self.statistics["calls"][0].counts["training"] += 1
        self.statistics.pop("first", None)

    def count(self):
        return self.statistics["calls"][0].counts["training"] + len(self.statistics)


class Meter:
    def __init__(self):
        self.total = 0

    def add(self, amount):
        self.total += amount
        return self.total


@dataclasses.dataclass(slots=True)
class SlottedMeter:
    total: int = 0


class Helpers(Gain):
    def __init__(self):
        super().__init__()
        self.add, self.slotted = partial(Meter().add), SlottedMeter()

    def advance(self, x):
        self.add(1)
        self.slotted.total += 1

    def count(self):
        return (self.add(0) + self.slotted.total) / 2


class InPlace(Gain):
    def __init__(self):
        super().__init__()
        self.steps, self.average = torch.zeros(()), torch.zeros(())
        self.replaced, self.array = torch.zeros(2), np.zeros(3)

    def forward(self, x):
        self.steps += torch.is_grad_enabled()  # An evaluation writes to it too.
        return super().forward(x)

    def advance(self, x):
        self.average.data.lerp_(x.detach().mean(), 0.3)
        self.replaced.data = self.replaced + 0.1
        self.array[1] += 0.1

    def count(self):
        return self.steps + self.average + self.replaced.sum() + self.array.sum()


class Generators(Gain):
    def __init__(self):
        super().__init__()
        self.python, self.torch = random.Random(0), torch.Generator().manual_seed(0)
        self.numpy, self.legacy = np.random.default_rng(0), np.random.RandomState(0)
        self.draw = 0.0

    def advance(self, x):
        self.draw = self.python.random() + torch.rand((), generator=self.torch).item()
        self.draw += self.numpy.random() + self.legacy.rand()

    def count(self):
        return 3 * self.draw


class Phase(enum.Enum):
    EARLY = 1
    LATE = 6


class Lazy(Gain):
    """It creates its state in the first pass."""

    meter = None

    def advance(self, x):
        if self.meter is None:
            self.meter = self.alias = Meter()
            self.lists, self.ordered = defaultdict(list), OrderedDict(a=np.zeros(1))
            self.activation, self.phase, self.read = nn.Softplus(), Phase.EARLY, self.total
            self.register_buffer("one", torch.ones(()), persistent=False)
        self.lists[x.dtype].append(self.meter.add(1))
        self.phase = Phase.LATE if self.meter.total > 3 else self.phase
        self.seen = x.shape, x.device, torch.distributions.Normal(x, 1.0)

    def total(self):
        return self.activation(self.one * self.alias.total) + len(self.lists[torch.float32])

    def count(self):
        return 0 if self.meter is None else self.read() / 4 + self.phase.value


class Recurrent(Gain):
    """It keeps a tensor of the last pass's graph, as a recurrent layer does between batches."""

    def __init__(self):
        super().__init__()
        self.hidden = torch.zeros(())

    def advance(self, x):
        self.hidden = self.hidden.detach() + x.square().mean()

    def count(self):
        return self.hidden.detach()


class LateHook(Attribute):
    """It registers a hook in its first pass, as a model of Hugging Face does."""

    def __init__(self):
        super().__init__()
        self.layer, self.is_hooked, self.handles = nn.Identity(), False, []

    def forward(self, x):
        if not self.is_hooked:
            self.handles.append(self.layer.register_forward_hook(lambda *call: 0.8 * call[2]))
            self.is_hooked = True
        return super().forward(self.layer(x))


GAINS = [Attribute, History, Nested, Helpers, InPlace, Generators, Lazy, Recurrent, LateHook]
