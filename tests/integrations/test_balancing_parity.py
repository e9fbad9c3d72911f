"""A seeded property test: balanced jobs use DDP's samples in each step, and reach its weights.

The only exception is a masked mean, which must get a notice.
"""

import contextlib
import io
import os
import random
from dataclasses import dataclass, field

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, Sampler

from tests.support.balancing import Data, Seen, assert_same_steps, balanced, sizes_of
from tests.support.launching import start
from tests.support.loop_job import flat
from tests.support.loop_ranks import assert_fine, run_ranks
from tests.support.paces import gathered
from tests.support.runtime import Balance

pytestmark = pytest.mark.slow

EPOCHS, STEPS, SIZE = 2, 36, 6


class Lazy(Sampler):
    """Draws each index from a global generator, which the loop uses too."""

    def __init__(self, data):
        self.samples = len(data)

    def __len__(self):
        return self.samples // dist.get_world_size()

    def __iter__(self):
        return (torch.randint(self.samples, ()).item() for _ in range(len(self)))


class Resumable(DistributedSampler):
    position = 0

    def __iter__(self):
        for index in super().__iter__():
            self.position += 1
            yield index


def weighted(data):
    count = len(data) // dist.get_world_size()
    return torch.utils.data.WeightedRandomSampler(data.x[:, 0].abs(), count)


def tensor_indices(data):
    return torch.arange(len(data) // dist.get_world_size()) + dist.get_rank()


SAMPLERS = (DistributedSampler, Lazy, Resumable, weighted, tensor_indices)


def per_item_of_all_ranks(output, target):
    dist.all_reduce(count := (target > 0).sum() + 1)
    return (output - target).square().sum() / count


LOSSES = (
    (F.mse_loss, "is a mean"),
    (lambda output, target: (output - target).square().sum() / SIZE, "is a sum"),
    (lambda output, target: (output - target).square().sum() / len(output), "is a mean"),
    (per_item_of_all_ranks, "is a sum"),
    (lambda output, target: F.mse_loss(output, target) + output.sum() / 100, "seems to mix"),
    (lambda output, target: output.square().sum() / ((target > 0).sum() + 1), "varying count"),
)
"""Each loss, with a part of the notice that it must get."""


@dataclass
class Case:
    """A seeded random configuration. Rank 0 is slow at first, and the last rank later."""

    number: int
    seen: Seen = field(default_factory=Seen)
    values: list = field(default_factory=list)
    notice: str = "balancing batches for a loss"
    skipped: int = 0

    def __post_init__(self):
        draw = random.Random(self.number)
        self.sampler = SAMPLERS[self.number % len(SAMPLERS)]
        self.workers, self.window = draw.choice((0, 0, 1)), draw.choice((1, 2, 3))
        self.drop_last, self.switch = draw.random() < 0.5, draw.randrange(36, 42)
        self.data = Data(SIZE * dist.get_world_size() * STEPS + draw.randrange(1, 20))
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02, momentum=0.5)
        torch.manual_seed(dist.get_rank())

    def cost(self, step, size, rank):
        slow = 0 if step < self.switch else dist.get_world_size() - 1
        return 0.01 * size * (3 if rank == slow else 1)

    def loader(self, sampler):
        options = {"num_workers": self.workers, "drop_last": self.drop_last}
        return DataLoader(self.data, SIZE, sampler=sampler, **options)

    def loss(self, model, batch, function=F.mse_loss):
        self.seen.add(batch["index"])
        return function(model(batch["x"]), batch["y"])


def plain_loop(case, out):
    model, loader = DistributedDataParallel(case.model), case.loader(case.sampler(case.data))
    function, case.notice = LOSSES[case.number % len(LOSSES)]
    case.skipped = (0, 1, 20, 0, 0, 2, STEPS - 1)[case.number]
    for epoch in range(EPOCHS):
        for number, batch in enumerate(loader, 1):
            if epoch == 0 and number <= case.skipped:
                continue
            (case.loss(model, batch, function) / case.window).backward()
            case.values += [torch.rand(()).item(), getattr(loader.sampler, "position", 0)]
            if number % case.window == 0:
                case.optimizer.step()
                case.optimizer.zero_grad()


def with_accelerate(case, out):
    from accelerate import Accelerator
    from accelerate.utils import DataLoaderConfiguration

    split = DataLoaderConfiguration(split_batches=case.number % 2 == 1)
    own = Accelerator(cpu=True, gradient_accumulation_steps=case.window, dataloader_config=split)
    loader = case.loader(RandomSampler(case.data))
    model, optimizer, loader = own.prepare(case.model, case.optimizer, loader)
    case.skipped = int(case.number == 2)
    for epoch in range(EPOCHS):
        for number, batch in enumerate(loader):
            if epoch == 0 and number < case.skipped:
                continue
            with own.accumulate(model):
                own.backward(case.loss(model, batch))
                optimizer.step()
                optimizer.zero_grad()


def with_the_trainer(case, out):
    """Odd cases divide by the tokens of all ranks, as language models do.

    The others accept that count too, but return a mean, as BERT's classifier does.
    """
    from transformers import Trainer, TrainingArguments

    class Mean(nn.Module):
        def __init__(self):
            super().__init__()
            self.network = case.model

        def forward(self, x, y, index, labels, **kwargs):
            if self.training:
                case.seen.add(index)
            return {"loss": F.mse_loss(self.network(x), y), "logits": x}

    class Tokens(Mean):
        def forward(self, x, y, index, labels, **kwargs):
            if self.training:
                case.seen.add(index)
            total = ((self.network(x) - y).square() * (labels != -100)).sum()
            return {"loss": total / kwargs["num_items_in_batch"], "logits": x}

    def collate(samples):
        batch = torch.utils.data.default_collate(samples)
        return batch | {"labels": torch.where(batch["x"] > -0.5, 1, -100)}

    arguments = TrainingArguments(
        out,
        use_cpu=True,
        ddp_backend="gloo",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=SIZE,
        gradient_accumulation_steps=case.window,
        dataloader_num_workers=case.workers,
        dataloader_drop_last=case.drop_last,
        logging_steps=13,
        eval_strategy="steps",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    trainer = Trainer(
        (Mean, Tokens)[case.number % 2](),
        arguments,
        collate,
        case.data,
        Data(40),
        compute_metrics=lambda _: {},
        optimizers=(case.optimizer, None),
    )
    final = trainer.train().training_loss
    history = trainer.state.log_history
    case.values += [row[key] for row in history for key in ("loss", "eval_loss") if key in row]
    case.values.append(sum(gathered(final)))
    if os.environ.get("OFFBEAT_LAUNCH_BALANCES_BATCHES"):
        assert len(set(gathered(final))) == 1


def with_lightning(case, out):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = case.model

        def training_step(self, batch):
            self.log("loss", loss := case.loss(self.network, batch), sync_dist=True)
            return loss

        def validation_step(self, batch):
            case.values.append(self.all_gather(batch["index"]).sum().item())

        def configure_optimizers(self):
            return case.optimizer

    quiet = ("enable_checkpointing", "enable_progress_bar", "enable_model_summary", "logger")
    lightning.Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy="ddp",
        max_epochs=EPOCHS,
        accumulate_grad_batches=case.window,
        val_check_interval=0.5,
        **dict.fromkeys(quiet, False),
    ).fit(Module(), case.loader(RandomSampler(case.data)), DataLoader(Data(48), SIZE))


def compare(out, case_counts):
    size = os.environ["WORLD_SIZE"]
    os.environ.update(LOCAL_WORLD_SIZE=size, TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo")
    expected = {script: [] for script in case_counts}
    for script, count in case_counts.items():
        for number in range(count):
            expected[script].append(case := Case(number))
            script(case, out)
    start(keeps_ddp=True, balance=Balance())
    for script, cases in expected.items():
        print(script.__name__, flush=True)
        assert_balanced_like_ddp(script, cases, out)


def assert_balanced_like_ddp(script, expected, out):
    has_switched = False
    for ddp in expected:
        case = Case(ddp.number)
        with contextlib.redirect_stderr(io.StringIO()) as output, balanced(cost=case.cost):
            script(case, out)
        sizes, said = sizes_of(case.seen), gathered(output.getvalue())[0]
        assert case.notice in said, (case.number, said)
        if case.skipped < STEPS - 1:  # An epoch with one step needs no notice.
            assert ("may either have skipped" in said) == bool(case.skipped), (case.number, said)
        assert "already divided" not in said, (case.number, said)
        assert_same_steps(case.seen, ddp.seen)
        slower = {step[0] < step[-1] for step in sizes if step[0] != step[-1]}
        assert bool(slower) != (case.notice == "seems to mix"), (case.number, sizes)
        has_switched |= len(slower) == 2
        if case.notice == "varying count":
            continue
        torch.testing.assert_close(flat(case.model), flat(ddp.model), msg=str(case.number))
        assert case.values == pytest.approx(ddp.values, rel=1e-5), case.number
    assert has_switched


@pytest.mark.parametrize(
    ("ranks", "case_counts"),
    [(3, {plain_loop: 7}), (2, {with_accelerate: 3, with_the_trainer: 2, with_lightning: 2})],
    ids=["plain", "frameworks"],  # The frameworks share one job, because their imports are slow.
)
def test_each_balanced_step_has_the_same_samples_and_update_as_ddp(ranks, case_counts, tmp_path):
    assert_fine(run_ranks(compare, ranks, tmp_path, case_counts))
