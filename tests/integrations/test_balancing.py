"""`offbeat launch --balance-batches` and `optimizer.balance`, with fixed speeds or a fake clock."""

import functools
import itertools
import random
import re
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset
from torch.utils.data.dataloader import _SingleProcessDataLoaderIter

from offbeat import RunError, load_run
from offbeat.experimental.launch import hooks
from offbeat.methods import ADPSGD, AllReduceSGD, DiLoCo, LocalSGD
from tests.support.balancing import Data, Seen, assert_same_steps, balanced, sizes_of
from tests.support.launching import connect, start
from tests.support.loop_job import flat
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.patches import assert_active_patches_are_documented
from tests.support.runtime import Balance, agreement, distribute


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def loader_of(samples=480, batch_size=8, **options):
    data = Data(samples)
    return DataLoader(data, batch_size, sampler=DistributedSampler(data), **options)


def train(batches, during=None, after=None, model=None, loss=F.mse_loss):
    """Return the weights and the indices of each step. Callbacks get the output and the step."""
    model, seen = model or DDP(network()), Seen()
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.5)
    for step, batch in enumerate(batches):
        seen.add(batch["index"])
        output = model(batch["x"])
        if during:
            during(output, step)
        optimizer.zero_grad()
        loss(output, batch["y"]).backward()
        optimizer.step()
        if after:
            after(output, step)
    return flat(model), seen


def gather(output, step, first=0):
    if step >= first:
        dist.all_gather([torch.empty_like(output) for _ in range(2)], output.detach())


def mixed(output, target):
    return F.mse_loss(output, target) + 0.01 * output.abs().sum()


# Scripts that are balanced


def habits():
    """Log, validate and average by the script's own step counter, and draw random numbers."""
    loader, validation, extras = loader_of(), loader_of(64), []
    model, average, draws = DDP(network()), flat(network()).clone(), []

    def epochs():
        for epoch in range(2):
            loader.sampler.set_epoch(epoch)
            yield from loader

    def after(output, step):
        dist.all_reduce(torch.stack([output.detach().sum(), torch.tensor(1.0)]))
        dist.all_gather_object([None, None], output.tolist())
        average.lerp_(flat(model), 0.1)
        draws.append(torch.rand(()))
        for batch in validation if step % 20 == 0 else ():
            extras.append(batch["index"])
            gather(model.module(batch["x"]), 0)
        if step == 25:
            gather(torch.zeros(120, 1), 0)  # Every batch size divides its length.
            assert_active_patches_are_documented()

    weights, seen = train(epochs(), after=after, model=model)
    return torch.cat([weights, average, torch.stack(draws), *extras]), seen


def summed_inside_the_model():
    """DDP passes the loss through a node of its own."""

    class Model(nn.Sequential):
        def forward(self, x, y):
            return {"output": (output := self[0](x)), "loss": (output - y).square().sum() / 8}

    model, seen = DDP(Model(network()), find_unused_parameters=True), Seen()
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for batch in loader_of(320):
        seen.add(batch["index"])
        optimizer.zero_grad()
        model(batch["x"], batch["y"])["loss"].backward()
        optimizer.step()
    return flat(model), seen


def on_a_fixed_graph():
    """The model's input is not the batch. The batch sampler is a subclass."""

    class Batches(BatchSampler):
        pass

    data, model, seen = Data(320), DDP(network()), Seen()
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for batch in DataLoader(data, batch_sampler=Batches(DistributedSampler(data), 8, False)):
        seen.add(batch["index"])
        optimizer.zero_grad()
        loss = F.mse_loss(model(data.x)[batch["index"]], batch["y"])
        with torch.device("cpu"):  # This makes `backward` call itself.
            torch.autograd.backward(loss)
        optimizer.step()
    return flat(model), seen


def scaled_and_compiled():
    model, scaler = torch.compile(DDP(network()), backend="eager"), torch.GradScaler("cpu")
    optimizer, seen = torch.optim.SGD(model.parameters(), 0.02), Seen()
    for batch in loader_of(320):
        seen.add(batch["index"])
        optimizer.zero_grad()
        scaler.scale(F.mse_loss(model(batch["x"]), batch["y"])).backward()
        scaler.step(optimizer)
        scaler.update()
    return flat(model), seen


class Normalized(nn.Module):
    """Uses statistics of all ranks' samples, as `SyncBatchNorm` does on a GPU."""

    def forward(self, x):
        code = "import torch.distributed.nn.functional as F; total = F.all_reduce(own)"
        names = {"__name__": "torch.nn.modules._functions"}
        exec(code, names := names | {"own": torch.cat([x.sum(0), torch.tensor([len(x)])])})
        return x - names["total"][:-1] / names["total"][-1]


def synchronized_statistics():
    first, *others = network()
    return train(loader_of(), model=DDP(nn.Sequential(first, Normalized(), *others)))


def two_backward_passes():
    """A GAN behind a prefetcher."""
    models, seen = nn.Sequential(DDP(network()), DDP(network())), Seen()
    optimizers = [torch.optim.SGD(model.parameters(), 0.02) for model in models]
    loader = loader_of(428)
    for _ in range(2):
        for batch, _ in itertools.pairwise(itertools.chain(loader, [None])):
            seen.add(batch["index"])
            for model, optimizer in zip(models, optimizers, strict=True):
                optimizer.zero_grad()
                F.mse_loss(model(batch["x"]), batch["y"]).backward()
                optimizer.step()
    return flat(models), seen


def prefetching_thread():
    def prefetched(iterator):
        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(next, iterator, None) for _ in range(3)]
            while (batch := futures.pop(0).result()) is not None:
                futures.append(pool.submit(next, iterator, None))
                futures[-1].result()
                yield batch

    return train(prefetched(iter(loader_of(428))))


def uneven_lengths():
    model, results = DDP(network()), []
    for _ in range(3):
        own = list(range(dist.get_rank(), 480 - 170 * dist.get_rank(), 2))
        with model.join():
            results.append(train(DataLoader(Data(480), 8, sampler=own), model=model)[1][:19])
    return flat(model), Seen(itertools.chain(*results))


def early_breaks():
    loader = loader_of(num_workers=1 + dist.get_rank(), persistent_workers=True)
    return train(batch for _ in range(3) for batch in itertools.islice(loader, 18))


def one_rank_alone():
    loader, alone = loader_of(), []

    def epochs():
        for _ in range(3):
            if dist.get_rank() == 0:
                alone.extend([next(iter(loader))["index"], *(batch["index"] for batch in loader)])
            yield from loader

    weights, seen = train(epochs())
    return torch.cat([weights, *alone]), seen


BALANCED = (
    *(habits, summed_inside_the_model, on_a_fixed_graph, scaled_and_compiled),
    *(synchronized_statistics, two_backward_passes, prefetching_thread),
    *(uneven_lengths, early_breaks, one_rank_alone),
)


def recorded_losses(folder, *, balances, reduction):
    model, loader = network(), loader_of()
    sgd = torch.optim.SGD(model.parameters(), 0.002)
    with distribute(model, sgd, method=AllReduceSGD(), timeout=120, out=folder) as optimizer:
        if balances:
            optimizer.balance(loader, speeds=(3, 1))
        for batch in loader:
            optimizer.zero_grad()
            F.mse_loss(model(batch["x"]), batch["y"], reduction=reduction).backward()
            optimizer.step()
    dist.barrier()
    return [row.loss for row in load_run(folder).metrics]


def balanced_scripts(out):
    connect()
    warnings.simplefilter("ignore", FutureWarning)
    expected = {script: script() for script in BALANCED}
    start(keeps_ddp=True, balance=Balance())
    for script, (weights, seen) in expected.items():
        with balanced(speeds=(3, 1)):
            found, found_seen = script()
        assert [12, 4] in sizes_of(found_seen), script
        assert_same_steps(found_seen, seen)
        torch.testing.assert_close(found, weights, msg=script.__name__)
    with balanced(speeds=(3, 1)):  # One rank leaves early, after it was assigned more samples.
        loader, model = iter(loader_of()), DDP(network())
        with model.join():
            train(itertools.islice(loader, 30 - 18 * dist.get_rank()), model=model)
    with balanced(speeds=(3, 1), max_batch_size=10):
        assert sizes_of(train(loader_of())[1])[-1] == [10, 6]
    for speeds, sizes in (((2.2, 1), [12, 4]), ((11, 5), [11, 5])):
        with balanced(speeds=speeds, loss="mean"):
            assert sizes_of(train(loader_of(160), loss=mixed)[1])[-1] == sizes
    with balanced(speeds=(30, 1)):
        model = DDP(nn.Sequential(nn.BatchNorm1d(4), network()))
        assert sizes_of(train(loader_of(140, 7), model=model)[1])[-1] == [12, 2]
    assert [t for t in threading.enumerate() if t.name == "offbeat-balance"] == []


def test_balanced_scripts_use_the_same_samples_and_reach_the_same_weights_as_ddp(tmp_path):
    assert_fine(ended := run_ranks(balanced_scripts, 2, tmp_path))
    output = ended[0].output
    assert not re.search("because (?!the script has drawn)|has just changed|assumes", output)
    assert output.count("keeps equal batches in this epoch") == 1  # The prefetcher's first.
    assert output.count("for a loss that is a sum") == 1
    caveat = "the update differs from DDP's if a sample's output depends on the rest of its batch"
    assert output.count(caveat) == output.count("balancing batches")
    assert re.search(r"sizes 12, 4 \(slowest: rank 1\); .*; 65% of the steps were balanced", output)
    assert "would give it smaller batches" not in output
    assert "offbeat:" not in ended[1].output


# Measured speeds


def measured(out):
    connect()
    weights, _ = train(loader_of(1280))
    start(keeps_ddp=True, balance=Balance())
    generator = random.Random(dist.get_rank())

    def changes(cost, samples=1280):
        """Return the weights, and each step at which rank 0's size changes, with that size."""
        with balanced(cost=cost):
            found, seen = train(loader_of(samples, 8))
        pairs = enumerate(itertools.pairwise(sizes[0] for sizes in sizes_of(seen)), 1)
        return found, [(step, new) for step, (old, new) in pairs if old != new]

    def noise():
        return generator.uniform(0.95, 1.05) * (10 if generator.random() < 0.1 else 1)

    found, equal = changes(lambda step, size, rank: 0.01 * size * noise())
    assert equal == []
    assert found.equal(weights)
    _, (trial, *_, last) = changes(lambda step, size, rank: 0.01 * size * (1, 3)[rank] * noise())
    assert (trial[1], last) == (12, (trial[0] + 2, 12))
    assert last[0] <= 15
    _, varying = changes(lambda step, size, rank: 0.01 * size * (1, 3)[rank == (step < 50)])
    ((step, size),) = varying[3:]
    assert (step <= 50 + 16, size) == (True, 4)
    print("constant", flush=True)
    _, constant = changes(lambda step, size, rank: 0.1 * (1, 3)[rank], 2560)
    (undone, equal), (retried, unequal), (_, equal_again) = constant[3:]
    assert (equal, unequal, equal_again) == (8, 12, 8)
    assert retried - undone >= 64


@pytest.mark.slow
def test_batch_sizes_follow_lasting_speed_changes_and_ignore_stalls(tmp_path):
    assert_fine(ended := run_ranks(measured, 2, tmp_path))
    helped, constant = ended[0].output.split("constant")
    assert "because" not in helped
    assert constant.count("returns to equal batches for a while, because the new sizes") == 1


# Scripts that are left to DDP


class Stream(IterableDataset):
    def __iter__(self):
        return iter(map(Data(480).__getitem__, range(dist.get_rank(), 480, 2)))


def own_data():
    return DataLoader(Data(240, seed=dist.get_rank()), 8)


class OwnIterator(DataLoader):
    def __iter__(self):
        return _SingleProcessDataLoaderIter(self)


def detection_loss(output, target):
    """A mean, and a sum that is divided by a count of all ranks."""
    dist.all_reduce(count := target.abs().sum())
    return F.mse_loss(output, target) + output.abs().sum() / count.item()


def dispatched():
    from accelerate.data_loader import prepare_data_loader
    from accelerate.state import PartialState

    PartialState(cpu=True)
    return prepare_data_loader(
        DataLoader(Data(480), 8), torch.device("cpu"), put_on_device=True, dispatch_batches=True
    )


def in_pieces():
    """Return the sizes of a script that adds up the mean losses of pieces of a fixed size."""
    model, seen = DDP(network()), Seen()
    for batch in loader_of(num_workers=1):
        seen.add(batch["index"])
        *first, last = zip(batch["x"].split(8), batch["y"].split(8), strict=True)
        with model.no_sync():
            for x, y in first:
                F.mse_loss(model(x), y).backward()
        F.mse_loss(model(last[0]), last[1]).backward()
    return sizes_of(seen)


DECLINED = {
    r"all_gather at \S+test_balancing.py:\d+ may": lambda: train(loader_of(), during=gather),
    r"all_gather at \S+ may depend": lambda: train(loader_of(), after=gather),
    "the loss seems to mix means and sums": lambda: train(loader_of(), loss=detection_loss),
    "OwnIterator replaces DataLoader's": lambda: train(OwnIterator(Data(8), 8)),
    "a functional or compiled collective": lambda: train(
        loader_of(), during=lambda x, _: functional.all_reduce(x.detach(), "sum", dist.group.WORLD)
    ),
    "Stream is an iterable dataset": lambda: train(DataLoader(Stream(), 8)),
    "the ranks have different datasets": lambda: train(own_data()),
    "the batch sampler list may group": lambda: train(
        DataLoader(Data(480), batch_sampler=list(loader_of().batch_sampler))
    ),
    "rank 0 loads the batches of all ranks": lambda: train(dispatched()),
    "two loaders feed one step": lambda: train(map(dict.__or__, loader_of(), loader_of())),
    "a batch size of 1 is too small": lambda: train(loader_of(60, 1)),
    r"the ranks' loaders have the batch sizes \[4, 8\]": lambda: train(
        loader_of(480 // (size := 1 + dist.get_rank()), 8 // size)
    ),
    "no DataLoader feeds the steps": lambda: train(list(loader_of())),
}  # fmt: skip


def declined_scripts(out):
    connect()
    expected = [script()[0] for script in DECLINED.values()]
    start(keeps_ddp=True, balance=Balance())
    for script, weights in zip(DECLINED.values(), expected, strict=True):
        with balanced(speeds=(3, 1)):
            assert script()[0].equal(weights)
    with balanced(speeds=(3, 1)):
        assert [sizes for sizes in in_pieces() if sizes != [8, 8]] == [[12, 4]]
    late = functools.partial(gather, first=20)
    for where in ("during", "after"):
        message = r"all_gather at \S+ may depend .* train without --balance-batches"
        with pytest.raises(RunError, match=message), balanced(speeds=(3, 1)):
            train(loader_of(), **{where: late})
    with pytest.raises(RuntimeError, match="shape"), balanced(speeds=(3, 1)):
        train(loader_of(), during=lambda output, _: output.view(8))
    with balanced(speeds=(3, 1)):  # FSDP2 starts on the meta device.
        hooks._add_to_balancer(nn.Linear(4, 1, device="meta"))
    with pytest.raises(RunError, match="--balance-speeds has 3 values"), balanced(speeds=(1, 2, 3)):
        train(loader_of())


@pytest.mark.slow
def test_scripts_that_cannot_be_balanced_train_unchanged_and_print_the_reason(tmp_path):
    assert_fine(ended := run_ranks(declined_scripts, 2, tmp_path))
    pieces = "the model did not get the 12 samples that rank 0 .* may differ from DDP's"
    problems = re.findall("--balance-batches keeps equal batches, because (.*)", ended[0].output)
    for problem, pattern in zip(problems, [*DECLINED, pieces, "the model is sharded"], strict=True):
        assert re.match(pattern, problem)
    for rank, size in enumerate((12, 4)):
        (line,) = re.findall("has just changed (.*?);", ended[rank].output)
        assert line == f"rank {rank}'s batch size to {size}"


# Other methods, and `distribute`


def with_methods(out):
    connect()
    weights, seen = train(loader_of())
    timeout = agreement.TIMEOUT

    def in_own_loop(method, pause=False, **options):
        model, loader, found = network(), loader_of(), Seen()
        sgd = torch.optim.SGD(model.parameters(), 0.02, momentum=0.5)
        with distribute(model, sgd, method=method, timeout=120, **options) as optimizer:
            for batch in optimizer.balance(loader, speeds=(3, 1)):
                found.add(batch["index"])
                optimizer.zero_grad()
                F.mse_loss(model(batch["x"]), batch["y"]).backward()
                own = torch.autograd.grad(F.mse_loss(model(batch["x"]), batch["y"]), model[2].bias)
                assert isinstance(method, AllReduceSGD) or own[0].equal(model[2].bias.grad)
                optimizer.step()
                if pause and len(found) == 12:
                    dist.barrier()
                    agreement.TIMEOUT = 1.0  # Only during the pause, when it must expire.
                if pause and len(found) == (12, 30)[dist.get_rank() == 0]:
                    dist.barrier()  # Rank 0 cannot get here if it waits for rank 1's indices.
                    agreement.TIMEOUT = timeout
            with pytest.raises(ValueError, match="other settings before"):
                optimizer.balance(loader)
        assert_same_steps(found, seen)
        assert [12, 4] in sizes_of(found)
        return flat(model)

    torch.testing.assert_close(in_own_loop(AllReduceSGD()), weights)
    torch.testing.assert_close(in_own_loop(AllReduceSGD(), ranks_per_worker=2), weights)
    in_own_loop(DiLoCo(local_steps=5))
    for reduction in ("mean", "sum"):
        equal = recorded_losses(out / f"equal-{reduction}", balances=False, reduction=reduction)
        unequal = recorded_losses(out / reduction, balances=True, reduction=reduction)
        assert len(equal) == 3
        assert unequal == pytest.approx(equal, rel=1e-5)
    in_own_loop(LocalSGD(local_steps=40), pause=True)
    sgd = torch.optim.SGD((model := network()).parameters(), 0.02)
    with distribute(model, sgd, method=ADPSGD(), timeout=120) as optimizer:
        with pytest.raises(ValueError, match=r"ADPSGD cannot balance .* optimizer.share\(\)"):
            optimizer.balance(loader_of())
        with pytest.raises(TypeError, match="takes a DataLoader, got list"):
            optimizer.balance([])
    start(balance=Balance())
    for method in (AllReduceSGD(), LocalSGD(local_steps=5)):
        with balanced(method, speeds=(3, 1)):
            found, found_seen = train(loader_of())
        assert_same_steps(found_seen, seen)
        assert sizes_of(found_seen)[-1] == [12, 4]
        assert torch.allclose(found, weights, atol=1e-5) == isinstance(method, AllReduceSGD)


@pytest.mark.slow
def test_synchronous_methods_balance_batches_without_hanging(tmp_path):
    assert_fine(ended := run_ranks(with_methods, 2, tmp_path))
    assert "leaves some batches equal, because rank 1 fell" in ended[0].output


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"speeds": (1, 0)}, r"balance\(speeds=\) is \(1, 0\)"),
        ({"max_batch_size": 0}, "is 0; it must be positive"),
        ({"loss": "total"}, "must be 'mean' or 'sum'"),
    ],
)
def test_error_names_the_invalid_balance_setting(settings, message):
    with pytest.raises(ValueError, match=message):
        Balance(**settings)
