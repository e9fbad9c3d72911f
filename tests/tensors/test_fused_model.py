"""A model whose own `forward` is fused still computes what it did."""

import copy
import pickle
import random
import warnings

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from offbeat import fuse_conv
from offbeat.tensors import conv_pool
from offbeat.tensors.fused_model import defer, deferrable, worth_deferring
from offbeat.training.side_effects import gradient_leaves
from tests.support import habits

pytest.importorskip("offbeat.tensors._conv_pool")


class Reversed(torch.autograd.Function):
    """Returns its input as it is, without an operation that could be intercepted."""

    @staticmethod
    def forward(ctx, x):
        return x

    @staticmethod
    def backward(ctx, gradient):
        return -gradient


def in_place_statement(block, x):
    x.relu_()
    return x


RELUS = {
    "F.relu": lambda block, x: F.relu(x),
    "F.relu in place": lambda block, x: F.relu(x, inplace=True),
    "F.relu_": lambda block, x: F.relu_(x),
    "torch.relu": lambda block, x: torch.relu(x),
    "method": lambda block, x: x.relu(),
    "statement": in_place_statement,
    "ReLU": lambda block, x: block.relu(x),
    "ReLU in place": lambda block, x: block.relu_in_place(x),
}
POOLS = {
    "size": lambda block, x: F.max_pool2d(x, 2),
    "size and stride": lambda block, x: F.max_pool2d(x, 2, 2),
    "tuple": lambda block, x: F.max_pool2d(x, (2, 2)),
    "keywords": lambda block, x: F.max_pool2d(x, kernel_size=[2, 2], stride=2),
    "torch": lambda block, x: torch.max_pool2d(x, 2),
    "MaxPool2d": lambda block, x: block.pool(x),
}
OTHER_POOLS = {
    "overlapping": lambda block, x: F.max_pool2d(x, 2, 1),
    "ceiling": lambda block, x: F.max_pool2d(x, 2, ceil_mode=True),
    "indices": lambda block, x: F.max_pool2d(x, 2, return_indices=True)[0],
    "average": lambda block, x: F.avg_pool2d(x, 2),
}
STEPS = RELUS | POOLS | OTHER_POOLS


def hooked(block, x):
    if x.requires_grad:
        x.register_hook(lambda gradient: 2 * gradient)
    return x


def without_gradients(block, x):
    with torch.no_grad():
        block.seen.append(x.abs().mean())
    return x


def keep(block, x):
    block.kept = x  # It is read only after the optimizer's step.
    return x


BETWEEN = {
    "shape": lambda block, x: x if x.size(1) == x.shape[1] and x.dim() == 4 else None,
    "dropout": lambda block, x: F.dropout(x, 0.2, block.training),
    "flag": lambda block, x: x if block.training else 0.5 * x,
    "count": lambda block, x: x if block.calls % 2 else x + 1,
    "noise": lambda block, x: x + 0.1 * torch.randn_like(x) if random.random() < 0.5 else x,
    "data": lambda block, x: x if x.mean() > 0 else 2 * x,
    "scaled in place": lambda block, x: x.mul_(2) if not torch.is_grad_enabled() else x,
    "function": lambda block, x: Reversed.apply(x).clone() if block.calls > 1 else x,
    "hook": hooked,
    "no_grad": without_gradients,
    "kept": keep,
}
"""What `forward` does with an intermediate result before it passes it on."""


def penalty(block, x, y):
    if not y.requires_grad:
        return y
    (gradient,) = torch.autograd.grad(y.tanh().square().sum(), x, create_graph=True)
    return y + gradient.square().mean()


AFTER = {
    "skip": lambda block, x, y: y + x.mean(),
    "list": lambda block, x, y: y + torch.cat([x, x]).mean(),
    "late hook": lambda block, x, y: (hooked(block, x), y)[1],
    "penalty": penalty,
    "result in place": lambda block, x, y: y if torch.is_grad_enabled() else y.mul_(2),
}
"""What it does with an intermediate result `x` once it has the block's result `y`."""


class Block(nn.Module):
    def __init__(self, channels, steps, between=(None, None), after=None, wrap=None, **settings):
        super().__init__()
        self.conv = nn.Conv2d(channels, 3, **{"kernel_size": 3} | settings)
        self.relu, self.relu_in_place, self.pool = nn.ReLU(), nn.ReLU(True), nn.MaxPool2d(2)
        self.steps, self.between, self.after, self.wrap = steps, between, after, wrap
        self.calls, self.seen, self.kept = 0, [], None

    def forward(self, x):
        self.calls += bool({"count", "function"} & {*self.between})
        if self.wrap == "checkpoint":
            return checkpoint(self.compute, x, use_reentrant=False)
        return self.compute(x)

    def compute(self, x):
        inputs = 1 * x
        x, results = self.conv(inputs), []
        if self.wrap == "input changes" and not torch.is_grad_enabled():
            inputs.zero_()
        for step, habit in zip(self.steps, self.between, strict=True):
            results.append(x)
            x = STEPS[step](self, BETWEEN[habit](self, x) if habit else x)
        return AFTER[self.after[0]](self, results[self.after[1]], x) if self.after else x


class Network(nn.Module):
    def __init__(self, *blocks):
        super().__init__()
        self.blocks, self.out = nn.ModuleList(blocks), nn.Linear(3, 2)

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return self.out(x.mean(dim=(2, 3)))


def random_block(rng, channels):
    def sometimes(choices):
        return rng.choice([*choices]) if rng.random() < 0.3 else None

    steps = [rng.choice([*RELUS]), sometimes(OTHER_POOLS) or rng.choice([*POOLS])]
    rng.shuffle(steps)
    between = (sometimes(BETWEEN), sometimes(BETWEEN))
    after = sometimes((name, index) for name in AFTER for index in (0, 1))
    wrap = sometimes(["checkpoint", "input changes"])
    if wrap == "checkpoint":  # These habits do not work under checkpointing in plain PyTorch.
        between, after = tuple(None if h == "noise" else h for h in between), None
    settings = rng.choice([{}, {"padding": 1}, {"padding": "same", "bias": False}, {"dilation": 2}])
    block = Block(channels, steps, between, after, wrap, **settings)
    layer = sometimes([block.conv, block.relu, block.pool])
    if layer is not None:
        layer.register_forward_hook(lambda layer, inputs, output: 1.5 * output)
    return block


def training(model):
    """Return everything that a few steps and evaluations compute."""
    torch.manual_seed(0)
    random.seed(0)
    optimizer, results = torch.optim.SGD(model.parameters(), lr=0.1), []
    for _ in range(3):
        inputs = torch.randn(4, 2, 18, 18)
        optimizer.zero_grad()
        model.train()(inputs).square().mean().backward()
        optimizer.step()
        results += [block.kept.detach() for block in model.blocks if block.kept is not None]
        with torch.no_grad():
            results.append(model.eval()(inputs))
    return results, model.state_dict(), [block.seen for block in model.blocks], torch.rand(1)


@pytest.fixture
def kernel_calls(monkeypatch):
    calls, compute = [], conv_pool._compute
    monkeypatch.setattr(conv_pool, "_compute", lambda *a: calls.append(1) or compute(*a))
    return calls


@pytest.mark.parametrize("seeds", [range(16), pytest.param(range(16, 120), marks=pytest.mark.slow)])
def test_random_networks_train_alike_with_and_without_fusion(seeds, kernel_calls):
    fused = 0
    for seed in seeds:
        torch.manual_seed(seed)
        rng = random.Random(seed)
        plain = Network(random_block(rng, 2), random_block(rng, 3))
        adapting, fixed = fuse_conv(copy.deepcopy(plain)), copy.deepcopy(plain)
        defer(fixed, deferrable(fixed))
        expected = training(plain)
        kernel_calls.clear()
        for model in adapting, fixed:
            found = training(model)
            torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-4, msg=f"seed {seed}")
        fused += bool(kernel_calls)
    assert fused > len(seeds) / 2


def random_problem(seed):
    """Return a problem with the next habit, and a random network, loss, dataset and penalty.

    Every ninth one is a noisy `Objective` instead.
    """
    if seed % 9 == 3:
        return habits.objective(habits.FUNCTIONS[seed // 9])
    rng = random.Random(seed)
    body = rng.choice([habits.dense, lambda: random_block(random.Random(seed), 2)])
    habit = [*habits.HABITS][seed % len(habits.HABITS)]
    parts = habits.LOSSES, habits.DATASETS, habits.PENALTIES
    return habits.problem(habit, body, *map(rng.choice, parts))


@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 36), marks=pytest.mark.slow)])
def test_every_backend_repeats_bitwise_and_agrees_with_plain_pytorch(seeds, monkeypatch):
    backends = set()
    for seed in seeds:
        problem = random_problem(seed)
        habits.STORED.clear()  # A note names the entries that change.
        run = habits.simulate(problem)
        habits.STORED.clear()
        with monkeypatch.context() as patch:  # Unlike the first run, this one traces `vmap`.
            patch.setattr("offbeat.training.vmap.RECURRING", 1)
            patch.setattr("offbeat.training.vmap.TRACE_COST", 1)
            again = habits.simulate(problem)
        assert torch.equal(run.vector, again.vector), seed
        assert (run.metrics[-1].loss, run.notes) == (again.metrics[-1].loss, again.notes), seed
        plain, runs = habits.simulate(problem, plain=True), [run]
        # Selecting a backend declares that the code keeps no state.
        has_state = getattr(problem.model(), "habit", None) in habits.WITH_STATE
        for name in set() if has_state else {"vmap", "pool"} - {run.resolved["evaluator"]}:
            try:
                selected = habits.attempt(problem, evaluator=name)
            except ValueError as refusal:
                if not str(refusal).startswith(f"evaluator {name}"):
                    raise
                continue
            if not str(selected.error).endswith("use --evaluator serial"):
                runs.append(selected)
        for each in runs:
            habits.assert_agree(each, plain, f"seed {seed}: {each.resolved}, {each.notes}")
            backends.add(each.resolved["evaluator"])
    assert backends == {"serial", "vmap", "pool"}


@pytest.mark.parametrize("pools_first", [False, True])
def test_every_usual_spelling_is_fused(pools_first, kernel_calls):
    pairs = [(relu, "size") for relu in RELUS] + [("F.relu", pool) for pool in POOLS]
    for pair in pairs:
        steps = pair[::-1] if pools_first else pair
        kernel_calls.clear()
        training(fuse_conv(Network(Block(2, steps, ("shape", None)), Block(3, steps))))
        assert len(kernel_calls) == 12, steps


def test_only_convolutions_whose_intermediate_results_go_unused_are_worth_deferring():
    steps = ("F.relu", "size")
    blocks = Block(2, steps), Block(3, steps, after=("skip", 1)), Block(3, ("F.relu", "average"))
    names = worth_deferring(Network(*blocks), lambda model: model(torch.randn(2, 2, 32, 32)))
    assert names == ["blocks.0.conv"]


def test_a_fused_model_keeps_its_names_and_can_be_copied_with_a_result_that_it_holds(kernel_calls):
    plain, x = Network(Block(2, ("F.relu", "size"), ("kept", None))), torch.randn(4, 2, 8, 8)
    fused = fuse_conv(copy.deepcopy(plain))
    assert (repr(fused), list(fused.state_dict())) == (repr(plain), list(plain.state_dict()))
    copies = [copy.deepcopy(fused), pickle.loads(pickle.dumps(fused))]
    for model in copies:
        torch.testing.assert_close(output := model(x), plain(x))
        assert {*gradient_leaves(output)} == {*model.parameters()}
    assert len(kernel_calls) == 2
    with torch.no_grad():
        fused(x), fused(x)
    for model in copy.deepcopy(fused), pickle.loads(pickle.dumps(fused)):
        kept = model.blocks[0].kept
        assert type(kept) is torch.Tensor
        torch.testing.assert_close(kept, plain.blocks[0].kept)


class LeNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(2, 3, 3)

    def forward(self, x):
        return F.max_pool2d(F.relu(self.conv(x)), 2)


def under(context):
    def run(model, x):
        with context():
            return model(x)

    return run


NEEDS_JIT = pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="TorchScript was removed")
TRANSFORMS = {
    "script": pytest.param(lambda model, x: torch.jit.script(model)(x), marks=NEEDS_JIT),
    "trace": pytest.param(lambda model, x: torch.jit.trace(model, x)(x), marks=NEEDS_JIT),
    "fx": lambda model, x: torch.fx.symbolic_trace(model)(x),
    "vmap": lambda model, x: torch.vmap(model)(x[None]),
    "unbatched": lambda model, x: model(x[0]),
    "double": lambda model, x: model.double()(x.double()),
    "channels last": lambda model, x: model(x.to(memory_format=torch.channels_last)),
    "autocast": under(lambda: torch.autocast("cpu")),
    "inference": under(torch.inference_mode),
    "compile": pytest.param(
        lambda model, x: torch.compile(model, backend="eager", fullgraph=True)(x),
        marks=pytest.mark.slow,
    ),
}


@pytest.mark.parametrize("run", TRANSFORMS.values(), ids=TRANSFORMS)
def test_a_fused_model_works_under_pytorchs_transforms(run):
    plain, x = LeNet(), torch.randn(4, 2, 8, 8)
    (fused := fuse_conv(copy.deepcopy(plain)))(x)
    with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated.
        torch.testing.assert_close(run(fused, x), run(plain, x))
