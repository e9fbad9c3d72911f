"""Models and losses that behave differently later in training.

Their state is partly in closures, which neither checkpoints nor real workers have. Only a program
that `is_changing` therefore gets its trait `change`.
"""

import random
from contextlib import nullcontext
from itertools import count
from unittest import mock

import torch
from torch import nn

from offbeat.training import vmap


class Dropping(nn.Module):
    """Skips a gain at random. For a loop over the workers, it has a generator for each."""

    def __init__(self, model, workers):
        super().__init__()
        self.model = model
        self.gain = nn.Parameter(next(model.parameters()).new_full((3,), 1.5))
        self.generators = [random.Random(0) for _ in range(workers)]

    def forward(self, x):
        if self.training:
            self.generators = self.generators[1:] + self.generators[:1]
            if self.generators[0].random() < 0.5:
                return self.model(x)
        return self.model(x) * self.gain


class Abandoning(nn.Module):
    """Uses a gain only as long as `is_used()`. The optimizer must then skip it."""

    def __init__(self, model, is_used):
        super().__init__()
        self.model = model
        self.is_used = is_used
        self.gain = nn.Parameter(next(model.parameters()).new_full((3,), 1.5))

    def forward(self, x):
        return self.model(x) * self.gain if self.is_used() else self.model(x)


class Hooked(nn.Module):
    """Reads what a hook has stored, in a lambda that refers to `self`."""

    def __init__(self, model):
        super().__init__()
        self.model = model
        self.tap = nn.Identity()
        self.tap.register_forward_hook(self.store)
        self.finish = lambda outputs: outputs + self.stored.tanh()

    def store(self, layer, inputs, outputs):
        self.stored = outputs

    def forward(self, x):
        return self.finish(self.tap(self.model(x)))


class Tempered(nn.Module):
    """Has a number and a list that the optimizer changes on every instance."""

    def __init__(self, model, instances):
        super().__init__()
        self.model = model
        self.temperature = 1.0
        self.gains = [1.0]
        instances.append(self)

    def forward(self, x):
        return self.gains[-1] * self.model(x) / self.temperature


class Change:
    """Wraps the model factory, the loss and the optimizer of one run, or of one plain loop."""

    def __init__(self, program, *, is_loop=False):
        self.kind = program.change if program.is_changing else None
        self.workers = program.workers
        self.workers_per_model = program.workers if is_loop else 1
        self.weight = torch.zeros(()) if self.kind == "annealed_tensor" else 0.0
        self.models = []
        self.calls = None
        """The number of gradients since the first step."""

    def factory(self, factory):
        if self.kind == "layer_drop":
            return lambda: Dropping(factory(), self.workers_per_model)
        if self.kind == "dropped":
            return lambda: Abandoning(factory(), lambda: self.calls is None)
        if self.kind == "edited_model":
            return lambda: Tempered(factory(), self.models)
        if self.kind == "hook_and_lambda":
            return lambda: Hooked(factory())
        return factory

    def loss(self, loss):
        def annealed(outputs, targets):
            return loss(outputs, targets) + self.weight * outputs.square().mean()

        def late(outputs, targets):
            if self.calls is not None and torch.is_grad_enabled():
                self.calls += 1
                self.weight = float(self.calls > self.workers)
            return annealed(outputs, targets)

        losses = {"annealed": annealed, "annealed_tensor": annealed, "late_term": late}
        return losses.get(self.kind, loss)

    def optimizer(self, factory):
        def hooked(parameters):
            made = factory(parameters)
            steps = count(1)
            first = made[0] if isinstance(made, list) else made
            first.register_step_post_hook(lambda *_: self._stepped(next(steps)))
            return made

        return factory if self.kind in (None, "layer_drop", "hook_and_lambda") else hooked

    def _stepped(self, step):
        if self.kind == "annealed":
            self.weight = (step // 2) / 4
        elif self.kind == "annealed_tensor":
            self.weight.fill_((step // 2) / 4)
        elif self.kind == "edited_model":
            for model in self.models if step == 2 else ():
                model.temperature = 2.0
                model.gains.append(1.5)
        elif self.calls is None:
            self.calls = 0


def traced_at_once(program):
    """Return a context in which even a short run traces the code that will change."""
    return mock.patch.multiple(vmap, TRACE_COST=1, RECURRING=1) if program.change else nullcontext()
