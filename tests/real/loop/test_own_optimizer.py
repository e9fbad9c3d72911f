"""The user's own optimizer takes the steps, and a write to a parameter is the worker's update."""

import contextlib
import copy
import gc
import io
import random
import threading
import weakref
from dataclasses import dataclass
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from schedulefree import AdamWScheduleFree
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817

from offbeat import methods
from tests.support import loop_cases
from tests.support.loop_cases import (
    Cases,
    adamw,
    assert_close,
    backward,
    batch,
    flat,
    is_same_on_all_ranks,
    mlp,
    sgd,
    train,
)
from tests.support.runtime import ddp

case = Cases()
test_own_optimizer_steps_and_parameter_writes_work_on_two_ranks = pytest.mark.slow(case.as_test(2))
DILOCO = methods.DiLoCo(local_steps=4)


def distribute(model, *arguments, **options):
    """Skip the search of the heap for DDP wrappers, which would take most of the time."""

    def wrappers(*_):  # A Mock would keep the model in a reference cycle.
        return [model]

    with mock.patch.object(ddp, "_existing_wrappers", wrappers):
        return loop_cases.distribute(model, *arguments, **options)


def reread(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


class Lookahead(torch.optim.Optimizer):
    """Like many wrappers, it skips the base class's constructor and has its own state dict."""

    def __init__(self, inner):
        self.inner, self.steps, self.slow = inner, 0, []
        self.state, self.defaults = inner.state, inner.defaults

    @property
    def param_groups(self):
        return self.inner.param_groups

    @torch.no_grad()
    def step(self, closure=None):
        parameters = self.param_groups[0]["params"]
        self.slow = self.slow or [p.clone() for p in parameters]
        self.inner.step()
        self.steps += 1
        if self.steps % 2 == 0:
            for parameter, slow in zip(parameters, self.slow, strict=True):
                parameter.data = slow.lerp_(parameter, 0.5).clone()

    def zero_grad(self):
        self.inner.zero_grad()

    def state_dict(self):
        return self.inner.state_dict() | {"steps": self.steps, "slow": self.slow}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
        self.state, self.steps, self.slow = self.inner.state, state["steps"], state["slow"]


def schedule_free(model):
    optimizer = AdamWScheduleFree(model.parameters(), 0.03)
    optimizer.train()
    return optimizer


def clamp(parameter, spelling):
    if spelling == "no_grad":
        with torch.no_grad():
            parameter.clamp_(max=0.1)
    elif spelling == "in place":
        parameter.data.clamp_(max=0.1)
    elif spelling == "assignment":
        parameter.data = parameter.data.clamp(max=0.1)


OPTIMIZERS = {
    "sgd": sgd,
    "adamw": adamw,
    "lookahead": lambda model: Lookahead(sgd(model)),
    "schedule-free": schedule_free,
}
SPELLINGS = ("no_grad", "in place", "assignment")
STEPS, PERIOD = 8, 3


@dataclass
class Habits:
    """One training script. It runs unchanged under DDP, plain Local SGD and `distribute`."""

    optimizer: str
    accumulation: int
    no_sync: bool
    clips: bool
    write: str | None
    perturbs: bool
    skipped: int
    """The step that all ranks drop."""
    failed: int
    """The step in which rank 1 has a NaN."""
    schedules: bool
    is_transposed: bool
    saved: int
    loading: str
    exact: bool | None
    all_reduce: str | None

    @classmethod
    def draw(cls, seed):
        pick, flag = (rng := random.Random(seed)).choice, lambda: rng.random() < 0.5
        return cls(
            optimizer=[*OPTIMIZERS][seed % len(OPTIMIZERS)],
            accumulation=pick([1, 2]),
            no_sync=flag(),
            clips=flag(),
            write=pick([None, *SPELLINGS]),
            perturbs=flag(),
            skipped=rng.randrange(2 * STEPS),
            failed=rng.randrange(2 * STEPS),
            schedules=flag(),
            is_transposed=flag(),
            saved=rng.randrange(1, STEPS),
            loading=("before", "model first", "optimizer first")[seed % 3],
            exact=pick([None, True]) if seed % 3 else None,
            all_reduce=pick([None, "gloo"]),
        )

    def build(self):
        net = mlp(8)
        if self.is_transposed:  # Such a parameter cannot alias the flat vector.
            net[2].weight.data = net[2].weight.data.t().contiguous().t()
        optimizer = OPTIMIZERS[self.optimizer](net)
        gamma = 0.9 if self.schedules else 1.0
        return net, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma)

    def loop(self, model, optimizer, scheduler, rank, steps, after_step=lambda: None):
        net = getattr(model, "module", model)
        for step in steps:
            if self.perturbs:  # As sharpness-aware minimization does.
                before = [p.detach().clone() for p in net.parameters()]
                torch._foreach_add_([p.data for p in net.parameters()], 0.01 * (1 + rank))
            for part in reversed(range(self.accumulation)):
                is_quiet = part and self.no_sync and model is not net
                with model.no_sync() if is_quiet else contextlib.nullcontext():
                    inputs, targets = batch(rank, 2 * step + part)
                    factor = torch.nan if (rank, step) == (1, self.failed) else 1.0
                    (F.cross_entropy(model(inputs), targets) * factor).backward()
            if self.perturbs:
                with torch.no_grad():
                    torch._foreach_copy_([*net.parameters()], before)
            norm = nn.utils.clip_grad_norm_(net.parameters(), 0.3 if self.clips else 1e9)
            if step != self.skipped or step == self.failed:
                if norm.isfinite():
                    optimizer.step()
                after_step()
            optimizer.zero_grad()
            clamp(net[2].weight, self.write)
            scheduler.step()
            dist.all_reduce(torch.ones(1))  # Logging hangs if the ranks disagree on the step.
            if step % 2 and hasattr(optimizer, "eval"):
                optimizer.eval()
                self.evaluated = flat(net)
                optimizer.train()

    def under_ddp(self, rank):
        net, optimizer, scheduler = self.build()
        self.loop(DDP(net), optimizer, scheduler, rank, range(STEPS))
        return flat(net)

    def under_plain_local_sgd(self, rank):
        net, optimizer, scheduler = self.build()
        steps = []

        def average():
            for parameter in net.parameters():
                dist.all_reduce(mean := parameter.data.contiguous() / 2)
                parameter.data.copy_(mean)

        def count():
            steps.append(None)
            if len(steps) % PERIOD == 0:
                average()

        self.loop(net, optimizer, scheduler, rank, range(STEPS), count)
        average()
        return flat(net)

    def interrupted(self, rank, method):
        net, optimizer, scheduler = self.build()
        with distribute(model := DDP(net), optimizer, method, all_reduce=self.all_reduce) as ours:
            self.loop(model, ours, scheduler, rank, range(self.saved))
            saved = [net.state_dict(), ours.state_dict(exact=self.exact), scheduler.state_dict()]
            weights, state, schedule = reread(saved)
        net, optimizer, scheduler = self.build()
        scheduler.load_state_dict(schedule)
        if self.loading == "before":
            net.load_state_dict(weights)
            optimizer.load_state_dict(state)
        with distribute(model := DDP(net), optimizer, method, all_reduce=self.all_reduce) as ours:
            loads = [(net, weights), (ours, state)] if self.loading != "before" else []
            for target, value in loads if self.loading == "model first" else reversed(loads):
                target.load_state_dict(value)
            self.loop(model, ours, scheduler, rank, range(self.saved, STEPS))
        return flat(net)


@case
def composed_habits_match_ddp_and_plain_local_sgd(rank):
    for habits in map(Habits.draw, range(12)):
        for method, reference in (
            (methods.AllReduceSGD(), habits.under_ddp),
            (methods.LocalSGD(local_steps=PERIOD), habits.under_plain_local_sgd),
        ):
            expected = reference(rank), vars(habits).pop("evaluated", 0)
            actual = habits.interrupted(rank, method), vars(habits).pop("evaluated", 0)
            assert_close(actual, expected, (habits, method))


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.scale = mlp(), nn.Parameter(torch.zeros(()))

    def forward(self, inputs):
        return F.normalize(self.body(inputs)) * self.scale.exp()


@case
def a_clamped_temperature_stays_bounded_or_is_refused(rank):
    def run(method, spelling, dtype=torch.float32):
        model = Scaled()
        model.scale.data = model.scale.data.to(dtype)
        with distribute(model, torch.optim.SGD(model.parameters(), 0.5), method) as optimizer:
            for step in range(12):
                train(model, optimizer, rank, [step])
                clamp(model.scale, spelling)
                dist.barrier()
        return model.scale.item()

    assert run(methods.ADPSGD(), None) > 0.3  # About 0.45 to 0.8, by the order of the exchanges.
    for method in (DILOCO, methods.ADPSGD(), methods.ElasticAveragingSGD(local_steps=2)):
        assert run(method, "in place") < 0.2, method
    assert run(methods.ADPSGD(), "assignment", torch.bfloat16) < 0.2


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_parameter_server_rejects_a_parameter_write_and_names_the_parameter(spelling):
    model = Scaled()
    with distribute(model, schedule_free(model), methods.AsyncSGD()) as optimizer:
        before = model.scale.detach().clone()
        model.scale.data.fill_(1.0)
        clamp(model.scale, spelling)
        with pytest.raises(ValueError, match=r"parameter scale was modified .* method AsyncSGD"):
            train(model, optimizer, 0)
        model.scale.data.copy_(before)
        train(model, optimizer, 0)
        with pytest.raises(ValueError, match=r"eval\(\) would do nothing"):
            optimizer.eval()
    optimizer.eval()


@case
def the_optimizer_steps_on_the_training_thread(rank):
    threads = set()
    for method in (methods.ADPSGD(), methods.AllReduceSGD(), methods.DPSGD()):
        inner = sgd(model := mlp())
        inner.register_step_post_hook(lambda own, *_: threads.add((threading.get_ident(), own)))
        with distribute(model, inner, method) as optimizer:
            train(model, optimizer, rank, range(20))
        assert threads == {(threading.get_ident(), inner)}
        threads.clear()


@case
def late_weights_are_refused_only_if_the_method_may_have_used_the_initial_ones(rank):
    for method in (methods.AllReduceSGD(), methods.LocalSGD(), methods.ADPSGD()):
        model = mlp()
        other = {name: value + 1 for name, value in model.state_dict().items()}
        refused = pytest.raises(ValueError, match="load weights before distribute")
        with distribute(model, sgd(model), method, sync_gradients=True) as optimizer:
            model.load_state_dict(other)
            with contextlib.nullcontext() if method.synchronous else refused:
                train(model, optimizer, rank, range(1))


@case
def a_resumed_loop_may_evaluate_before_its_first_step(rank):
    model = mlp()
    with distribute(model, sgd(model), methods.ADPSGD()) as optimizer:
        train(model, optimizer, rank)
        optimizer.load_state_dict(optimizer.state_dict(exact=True))
        with optimizer.consensus():
            pass
        train(model, optimizer, rank)
        assert optimizer.completed_steps == 12


@case
def diloco_resumes_from_one_state_dict_loaded_before_the_block(rank):
    expected = mlp()
    with distribute(expected, torch.optim.SGD(expected.parameters(), 0.1), DILOCO) as optimizer:
        train(expected, optimizer, rank, range(8))
        saved = [reread([expected.state_dict(), optimizer.state_dict()])]
        train(expected, optimizer, rank, range(8, 16))
    dist.broadcast_object_list(saved)
    for is_same_model in (True, False):
        model = mlp()
        inner, (weights, state) = torch.optim.SGD(model.parameters(), 0.1), copy.deepcopy(saved[0])
        if is_same_model:
            model.load_state_dict(weights)
        inner.load_state_dict(state)
        with (
            contextlib.redirect_stderr(io.StringIO()) as said,
            distribute(model, inner, DILOCO) as optimizer,
        ):
            assert optimizer.completed_steps == 8 * is_same_model
            train(model, optimizer, rank, range(8, 16))
        assert flat(model).equal(flat(expected)) == is_same_model
        assert ("method state is ignored" in said.getvalue()) == (rank == 0 and not is_same_model)
        assert "offbeat" not in inner.param_groups[0]
    # Only rank 0 reads its nodes, so only it can see that they are corrupt.
    model, (weights, state) = mlp(), saved[0]
    inner = torch.optim.SGD(model.parameters(), 0.1)
    model.load_state_dict(weights)
    state["param_groups"][0]["offbeat"]["nodes"][0][:64] = 0
    inner.load_state_dict(state)
    with pytest.raises(ValueError, match="method state in the loaded optimizer cannot be restored"):
        distribute(model, inner, DILOCO)


class Codebook(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(3, dtype=torch.int8))
        self.register_buffer("codes", 0.1 * torch.randn(16, 32))

    def forward(self, features):
        with torch.no_grad():
            nearest = torch.cdist(features, self.codes).argmin(1)
            offset = self.codes[nearest] - features
            self.codes.index_add_(0, nearest, offset, alpha=-0.1)
        return features + offset


@case
def buffers_are_broadcast_as_under_ddp(rank):
    for all_reduce in (None, "gloo"):
        expected, model = (DDP(mlp().insert(2, Codebook())) for _ in range(2))
        train(expected, sgd(expected), rank)
        with distribute(model, sgd(model), all_reduce=all_reduce) as optimizer:
            train(model, optimizer, rank)
            assert_close(flat(model), flat(expected))
            train(model, optimizer, rank, range(2 * rank))  # Rank 0 runs out of data.


@case
def a_nan_on_one_rank_keeps_the_ranks_in_step(rank):
    for method, steps_anyway in ((DILOCO, False), (DILOCO, True), (methods.ADPSGD(), False)):
        model = mlp()
        with distribute(model, adamw(model), method) as optimizer:
            for step in range(8):
                backward(model, rank, step)
                if (rank, step) == (1, 3):
                    model[0].weight.grad.fill_(torch.nan)
                    optimizer.zero_grad()
                if steps_anyway or (rank, step) != (1, 3):
                    optimizer.step()
                optimizer.zero_grad()
                dist.barrier()
            assert optimizer.node.round == 8 or not method.synchronous
        assert flat(model).isfinite().all()


@case
def parameters_can_be_added_and_unfrozen(rank):
    def loop(model, optimizer, net, how):
        train(model, optimizer, rank, range(3))
        net[0].requires_grad_(True)
        if how == "group":
            optimizer.add_param_group({"params": [*net[0].parameters()], "lr": 0.03})
        train(DDP(net) if model is not net else net, optimizer, rank, range(3, 6))

    def build(how):
        net = mlp()
        net[0].requires_grad_(False)
        return net, sgd(net[2] if how == "group" else net)

    for how in ("group", "unfreezing"):
        expected, inner = build(how)
        loop(DDP(expected), inner, expected, how)
        for method in (methods.AllReduceSGD(), DILOCO, methods.AsyncSGD()):
            net, inner = build(how)
            with distribute(net, inner, method) as optimizer:
                loop(net, optimizer, net, how)
                if isinstance(method, methods.AllReduceSGD):
                    # The restart replaced the host. The total includes what the first one sent.
                    assert optimizer.stats()["bytes"] > optimizer.host.records.bytes_sent
            assert optimizer.completed_steps == 6
            assert is_same_on_all_ranks(flat(net))
            assert not flat(net[0]).equal(flat(mlp()[0]))
            if method.replicated:
                assert_close(flat(net), flat(expected), how)


def test_schedule_free_eval_inside_consensus_lasts_until_train_is_called():
    expected, model = mlp(), mlp()
    train(expected, plain := schedule_free(expected), 0, range(3))
    plain.eval()
    with distribute(model, schedule_free(model)) as optimizer:
        train(model, optimizer, 0, range(3))
        with optimizer.consensus():
            optimizer.eval()
            saved = optimizer.state_dict()
        assert flat(model).equal(flat(expected))
        plain.train()
        train(expected, plain, 0, range(3, 6))
        for _ in range(2):
            optimizer.train()
            train(model, optimizer, 0, range(3, 6))
            assert_close(flat(model), flat(expected))
            optimizer.load_state_dict(saved)


def test_loading_other_weights_after_distribute_is_refused_under_diloco():
    model = mlp()
    other = {name: value + 1e-4 for name, value in model.state_dict().items()}
    with distribute(model, sgd(model), DILOCO) as optimizer:
        model.load_state_dict(other)
        with pytest.raises(ValueError, match=r"load weights before distribute\(\)"):
            train(model, optimizer, 0)
        assert optimizer.completed_steps == 0


def test_a_loop_may_load_the_same_weights_and_decay_them_before_its_first_step():
    @torch.no_grad()
    def decay():
        for parameter in model.parameters():
            parameter.mul_(0.9)

    model = mlp()
    with distribute(model, sgd(model), DILOCO) as optimizer:
        model.load_state_dict(mlp().state_dict())
        train(model, optimizer, 0, range(2), decay)
        assert optimizer.completed_steps == 2


@pytest.mark.parametrize("method", [DILOCO, methods.ADPSGD(), methods.AsyncSGD()], ids=str)
def test_a_finished_block_leaves_no_reference_cycle_around_the_model(method):
    model = mlp(20_000)
    inner = adamw(model)
    gc.disable()
    try:
        with distribute(model, inner, method) as optimizer:
            train(model, optimizer, 0, range(4))
            optimizer.load_state_dict(optimizer.state_dict())
            vector = weakref.ref(optimizer.node.parameters.untyped_storage())
        references = [vector, *map(weakref.ref, (model, model[0].weight, inner, optimizer))]
        del model, inner, optimizer
        assert [reference() for reference in references] == [None] * 5
    finally:
        gc.enable()
