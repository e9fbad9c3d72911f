"""Use an offbeat method as a Lightning strategy.

python examples/lightning_strategy.py --devices 2 --checkpoints checkpoints
python examples/lightning_strategy.py --devices 2 --checkpoints checkpoints --epochs 8 --resume
torchrun --nproc-per-node 2 examples/lightning_strategy.py
"""

import argparse
import os
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.nn.functional as F
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat
from offbeat.integrations.lightning import OffbeatStrategy


class Classifier(pl.LightningModule):
    """An ordinary LightningModule."""

    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))

    def training_step(self, batch: list[torch.Tensor], number: int) -> torch.Tensor:
        inputs, targets = batch
        return F.cross_entropy(self.network(inputs), targets)

    def validation_step(self, batch: list[torch.Tensor], number: int) -> None:
        inputs, targets = batch
        accuracy = (self.network(inputs).argmax(1) == targets).float().mean()
        self.log("accuracy", accuracy, sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.2)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--method", default="StochasticGradientPush")
    parser.add_argument("--checkpoints", type=Path, help="checkpoint directory")
    parser.add_argument("--resume", action="store_true", help="resume from the latest checkpoint")
    parser.add_argument("--devices", type=int, default=os.environ.get("WORLD_SIZE", "1"))
    options = parser.parse_args()
    folder = options.checkpoints
    if options.resume and folder is None:
        parser.error("--resume requires --checkpoints")

    torch.set_num_threads(1)  # ranks share this machine's cores
    torch.manual_seed(0)  # for reproducibility
    data = offbeat.problems.Digits().data()
    train, test = (TensorDataset(split.inputs, split.targets) for split in (data.train, data.test))

    saving = ModelCheckpoint(folder, filename="last", enable_version_counter=False)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=options.devices,
        strategy=OffbeatStrategy(getattr(offbeat.methods, options.method)()),  # instead of "ddp"
        callbacks=[saving] if folder else [],
        enable_checkpointing=folder is not None,
        max_epochs=options.epochs,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(
        Classifier(),
        DataLoader(train, batch_size=16, shuffle=True),
        DataLoader(test, batch_size=256),
        ckpt_path=folder / "last.ckpt" if options.resume else None,
    )
    if (accuracy := trainer.callback_metrics.get("accuracy")) is not None:
        epoch = trainer.current_epoch
        trainer.print(f"{trainer.world_size} ranks, epoch {epoch}, test accuracy {accuracy:.1%}")


if __name__ == "__main__":
    main()
