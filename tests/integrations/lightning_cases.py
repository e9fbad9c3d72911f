"""The script of test_lightning.py. Lightning's own launcher starts the second rank."""

import runpy
import sys
from datetime import timedelta
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
import torch.nn.functional as F
from lightning.pytorch.callbacks import (
    BackboneFinetuning,
    EMAWeightAveraging,
    LearningRateFinder,
    ModelCheckpoint,
)
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.utils.data import DataLoader

from offbeat.integrations.lightning import OffbeatStrategy
from offbeat.methods import AllReduceSGD, AsyncSGD, DiLoCo, LocalSGD
from tests.support.loop_ranks import exclude_imports_from_wrapper_search

INPUTS = torch.randn(48, 6, generator=torch.Generator().manual_seed(0))


def flat(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach()


class Regression(pl.LightningModule):
    def __init__(self, seed=0, overflow_at=None):
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.second = nn.Linear(6, 8), nn.Linear(8, 2)
        self.overflow_at, self.seen, self.agreed = overflow_at, [], []
        self.lr = 0.2

    def loss(self, indices):
        outputs = self.second(self.first(INPUTS[indices]).tanh())
        return F.mse_loss(outputs.float(), INPUTS[indices, :2])

    def training_step(self, indices):
        self.seen += indices.tolist()
        overflows = self.global_step == self.overflow_at and self.global_rank == 0
        return self.loss(indices) * (torch.inf if overflows else 1)

    def agrees(self):
        return torch.equal(*self.all_gather(flat(self)))

    def on_train_batch_end(self, *_):
        self.agreed.append(self.agrees())

    def validation_step(self, indices):
        assert self.agrees()
        self.log("loss", self.loss(indices), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=self.lr, momentum=0.5)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]


class Alternating(Regression):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, indices):
        for optimizer in self.optimizers():
            with self.toggled_optimizer(optimizer):
                self.manual_backward(self.loss(indices))
                self.clip_gradients(optimizer, 0.1, "norm")
                optimizer.step()
                optimizer.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), lr=0.01) for part in (self.first, self.second)]


def fit(method, model, *, epochs=3, resume=None, **settings):
    """Train with 6 batches per epoch. A method of None means DDP."""
    ours = method and OffbeatStrategy(method, timeout=timedelta(seconds=120))
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=ours or "ddp_find_unused_parameters_true",
        max_epochs=epochs,
        enable_checkpointing=any(type(c) is ModelCheckpoint for c in settings.get("callbacks", ())),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **settings,
    )
    loaders = DataLoader(range(48), batch_size=4, shuffle=True), DataLoader(range(48), 24)
    trainer.fit(model, *loaders, ckpt_path=resume)
    assert model.agrees()
    return model


def fp16():
    return MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=256.0))


def matches_ddp():
    for settings in (
        lambda: {"accumulate_grad_batches": 2},
        lambda: {"precision": "bf16-mixed"},
        lambda: {"plugins": fp16()},
    ):
        ours, ddp = (
            fit(method, Regression(), epochs=1, gradient_clip_val=0.1, **settings())
            for method in (AllReduceSGD(), None)
        )
        torch.testing.assert_close(flat(ours), flat(ddp))
        assert ours.seen == ddp.seen
        assert len(ours.seen) == 24
    ours, ddp = (fit(method, Alternating(), epochs=1) for method in (AllReduceSGD(), None))
    torch.testing.assert_close(flat(ours), flat(ddp))


def an_overflow_on_one_rank_skips_the_step_on_both():
    precision, method = fp16(), LocalSGD(local_steps=4)
    model = fit(
        method, Regression(overflow_at=1), epochs=1, plugins=precision, gradient_clip_val=0.1
    )
    assert model.agreed[:5] == [False] * 4 + [True]
    assert precision.scaler.get_scale() == 128


def saves_and_resumes(out):
    method = DiLoCo(local_steps=5)
    for kind in (Alternating, Regression):
        folder = out / kind.__name__
        saving = ModelCheckpoint(folder, "{epoch}", monitor="step", mode="max", save_top_k=2)
        whole = fit(method, kind(), callbacks=[saving])
        assert whole.agreed[:5] == [False] * 4 + [True]
        expected = [f"epoch={epoch}.ckpt{rank}" for epoch in (1, 2) for rank in ("", ".rank1")]
        assert sorted(path.name for path in folder.iterdir()) == expected
        resumed = fit(method, kind(), resume=folder / "epoch=1.ckpt", num_sanity_val_steps=0)
        assert len(resumed.agreed) == 6
        assert flat(resumed).equal(flat(whole))
    saved = Regression.load_from_checkpoint(folder / "epoch=2.ckpt", seed=1)
    assert flat(saved).equal(flat(whole))
    torch.testing.assert_close(whole.trainer.callback_metrics["loss"], saved.loss(slice(None)))

    saving = ModelCheckpoint(out / "async", "{epoch}", save_top_k=-1)
    fit(AsyncSGD(), Regression(), callbacks=[saving])
    resumed = fit(AsyncSGD(), Regression(1), resume=out / "async/epoch=1.ckpt")
    assert resumed.loss(slice(None)) < Regression().loss(slice(None)) / 2


def weight_averaging_resumes_and_ends_with_one_model(out):
    def callbacks():
        return [EMAWeightAveraging(decay=0.9), ModelCheckpoint(out, "{epoch}", save_top_k=-1)]

    method = DiLoCo(local_steps=5)
    whole = fit(method, Regression(), epochs=2, callbacks=callbacks())
    resumed = fit(
        method, Regression(), epochs=2, callbacks=callbacks(), resume=out / "epoch=0.ckpt"
    )
    assert flat(resumed).equal(flat(whole))


def the_learning_rate_finder_leaves_the_method_in_charge():
    ddp, ours, local = (
        fit(method, Regression(), callbacks=[LearningRateFinder(1e-3, 0.5, 14, "linear", None)])
        for method in (None, AllReduceSGD(), LocalSGD(local_steps=4))
    )
    assert ours.lr == pytest.approx(ddp.lr) != 0.2
    torch.testing.assert_close(flat(ours), flat(ddp))
    assert local.agreed[-18:] == [step % 4 == 3 for step in range(18)]


class Pretrained(Regression):
    @property
    def backbone(self):
        return self.first

    def on_train_start(self):
        self.first.requires_grad_(self.current_epoch > 1)  # Lightning resumes with it frozen.

    def configure_optimizers(self):
        return torch.optim.SGD(self.second.parameters(), lr=0.2, momentum=0.5)


def a_backbone_joins_the_optimizer_later(out):
    def callbacks():
        return [BackboneFinetuning(1), ModelCheckpoint(out, "{epoch}", save_top_k=-1)]

    for method in (AllReduceSGD(), DiLoCo(local_steps=3)):
        whole = fit(method, Pretrained(), callbacks=callbacks())
        assert (flat(whole.backbone) != flat(Pretrained().backbone)).all()
        resumed = fit(method, Pretrained(), callbacks=callbacks(), resume=out / "epoch=1.ckpt")
        assert len(resumed.agreed) == 6
        torch.testing.assert_close(flat(resumed), flat(whole))
        out /= "next"


def example(out):
    script = Path(__file__).parents[2] / "examples/lightning_strategy.py"
    for options in (["--epochs=1"], ["--epochs=2", "--resume"]):
        sys.argv = [str(script), "--devices=2", f"--checkpoints={out}", *options]
        runpy.run_path(str(script), run_name="__main__")


if __name__ == "__main__":
    out = Path(sys.argv[1])
    exclude_imports_from_wrapper_search()
    with pytest.raises(ValueError, match="does not support clip_norm; pass arguments of"):
        OffbeatStrategy(LocalSGD(), clip_norm=1.0)
    matches_ddp()
    an_overflow_on_one_rank_skips_the_step_on_both()
    saves_and_resumes(out)
    weight_averaging_resumes_and_ends_with_one_model(out / "ema")
    the_learning_rate_finder_leaves_the_method_in_charge()
    a_backbone_joins_the_optimizer_later(out / "finetuning")
    example(out / "example")
