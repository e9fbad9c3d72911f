"""Train a GAN on a two-dimensional Gaussian, with one `distribute` block per optimizer.

torchrun --nproc-per-node 2 examples/gan.py --method LocalSGD
"""

import argparse

import torch
import torch.nn.functional as F
from torch import nn

import offbeat

MEAN, STD = torch.tensor([2.0, -1.0]), 0.5
BATCH = 128


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--method", default="LocalSGD")
    options = parser.parse_args()

    torch.set_num_threads(1)  # ranks share this machine's cores
    torch.manual_seed(0)
    generator = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 2))
    discriminator = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 1))
    g_optimizer = torch.optim.Adam(generator.parameters(), lr=1e-3, betas=(0.5, 0.99))
    d_optimizer = torch.optim.Adam(discriminator.parameters(), lr=1e-2, betas=(0.5, 0.99))
    method = getattr(offbeat.methods, options.method)()

    with (
        offbeat.distribute(generator, g_optimizer, method=method) as g_optimizer,
        offbeat.distribute(discriminator, d_optimizer, method=method) as d_optimizer,
    ):
        torch.manual_seed(1 + g_optimizer.rank)  # each rank draws its own samples
        for _ in range(options.steps):
            real = MEAN + STD * torch.randn(BATCH, 2)
            fake = generator(torch.randn(BATCH, 8))

            d_optimizer.zero_grad()
            d_loss = F.softplus(-discriminator(real)) + F.softplus(discriminator(fake.detach()))
            d_loss.mean().backward()
            d_optimizer.step()

            g_optimizer.zero_grad()
            F.softplus(-discriminator(fake)).mean().backward()
            g_optimizer.step()

    if g_optimizer.rank == 0:
        samples = generator(torch.randn(4096, 8)).detach()
        error, std = samples.mean(0).dist(MEAN), samples.std(0).mean()
        print(f"{g_optimizer.world_size} ranks, mean error {error:.2f}, std {std:.2f} (data {STD})")


if __name__ == "__main__":
    main()
