"""Helpers for checking what a release stored."""

import shlex
from pathlib import Path

import torch

import offbeat
from offbeat.cli import main


def command(line):
    assert main(shlex.split(line)) == 0


def assert_close(actual, expected):
    # The last bits depend on the processor that wrote the files.
    torch.testing.assert_close(actual, expected, atol=1e-4, rtol=1e-3)


def model_of(folder):
    return offbeat.load_run(Path(folder)).vector


def trained(name, load):
    """Return the weights three steps after `load(model, optimizer)`, in the loop that was saved."""
    torch.manual_seed(0)
    model, inputs = torch.nn.Linear(4, 2), torch.randn(8, 4)
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    method = getattr(offbeat.methods, name)(**({"local_steps": 2} if name == "DiLoCo" else {}))
    with offbeat.distribute(model, inner, method=method) as optimizer:
        load(model, optimizer)
        for _ in range(3):
            model(inputs + optimizer.rank).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return model.weight.detach().clone()
