"""Run an offbeat method on Ray Train workers, with checkpoints.

python examples/ray_train.py --workers 2 --storage ray_results

Running it again with more --epochs resumes from the latest checkpoint, with any number of workers.
Set RAY_ADDRESS to use an existing cluster. Requires offbeat's `examples` extra.
"""

import argparse
import tempfile
from pathlib import Path

import ray.train
import torch
import torch.nn.functional as F
from ray.train.torch import TorchTrainer, get_device
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import offbeat
from offbeat.grid import Ray, connected


def train(config: dict) -> None:
    torch.manual_seed(0)
    data = offbeat.problems.Digits().data().to(get_device())
    dataset = TensorDataset(data.train.inputs, data.train.targets)
    sampler = DistributedSampler(dataset)
    loader = DataLoader(dataset, batch_size=16, sampler=sampler)
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10)).to(get_device())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    method = getattr(offbeat.methods, config["method"])()

    with offbeat.distribute(model, optimizer, method=method) as optimizer:  # not prepare_model
        done = 0
        if checkpoint := ray.train.get_checkpoint():
            with checkpoint.as_directory() as directory:
                done, weights, state = torch.load(Path(directory, "state.pt"), "cpu")
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
        for epoch in range(done + 1, config["epochs"] + 1):
            sampler.set_epoch(epoch)
            for inputs, targets in loader:
                F.cross_entropy(model(inputs), targets).backward()
                optimizer.step()
                optimizer.zero_grad()
            with optimizer.consensus(), tempfile.TemporaryDirectory() as directory:
                accuracy = (model(data.test.inputs).argmax(1) == data.test.targets).float().mean()
                checkpoint = None
                if optimizer.rank == 0:
                    saved = epoch, model.state_dict(), optimizer.state_dict(exact=False)
                    torch.save(saved, Path(directory, "state.pt"))
                    checkpoint = ray.train.Checkpoint.from_directory(directory)
                metrics = {"ranks": optimizer.world_size, "first": done + 1, "epoch": epoch}
                ray.train.report(metrics | {"accuracy": accuracy.item()}, checkpoint)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--method", default="LocalSGD")
    parser.add_argument("--storage", type=Path, default="ray_results", help="shared directory")
    options = parser.parse_args()

    # Unlike a plain ray.init(), a local instance started this way queries no cloud metadata.
    with connected(Ray(), local_cpus=options.workers):
        result = TorchTrainer(
            train,
            train_loop_config={"method": options.method, "epochs": options.epochs},
            scaling_config=ray.train.ScalingConfig(num_workers=options.workers),
            run_config=ray.train.RunConfig(options.method, str(options.storage.resolve())),
        ).fit()
    summary = "{ranks} ranks, epochs {first} to {epoch}, test accuracy {accuracy:.1%}"
    print(summary.format(**result.metrics))


if __name__ == "__main__":
    main()
