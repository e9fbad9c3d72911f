"""Step time of LARS and LAMB on ResNet-50 parameters, compared with timm.

    python -m benchmarks.speed.optimizer_step
    python -m benchmarks.speed.optimizer_step --quick

timm is skipped if missing; the `dev` extra installs it. The baseline is the faster of its
per-tensor and foreach implementations. Optimizers are interleaved on the same tensors, with
torch.optim as a reference.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from benchmarks.common import figures, options
from offbeat.optim import LAMB, LARS, without_decay

RATE = 1e-6
"""A learning rate so small that the parameters barely change."""
DECAY = 1e-4
AT_MOST = 1.2
"""The target for the ratio to timm's step time."""


def resnet50_shapes(width: int = 64) -> Iterator[tuple[int, ...]]:
    """Yield the shapes of ResNet-50's 161 tensors, which have 25.6 million elements at width 64."""
    yield from _convolution(3, width, 7)
    entering = width
    for stage, blocks in enumerate((3, 4, 6, 3)):
        inner = width << stage
        for block in range(blocks):
            yield from _convolution(entering, inner, 1)
            yield from _convolution(inner, inner, 3)
            yield from _convolution(inner, 4 * inner, 1)
            if block == 0:
                yield from _convolution(entering, 4 * inner, 1)
            entering = 4 * inner
    yield (1000, entering)
    yield (1000,)


def _convolution(entering: int, leaving: int, side: int) -> Iterator[tuple[int, ...]]:
    """Yield the shapes of a convolution's weight, and of its batch norm's weight and bias."""
    yield (leaving, entering, side, side)
    yield (leaving,)
    yield (leaving,)


def contestants(parameters: list[nn.Parameter]) -> dict[str, Optimizer]:
    groups = without_decay((str(k), p) for k, p in enumerate(parameters))
    plain: dict[str, Callable[..., Optimizer]] = {
        "LARS": functools.partial(LARS, momentum=0.9),
        "LAMB": LAMB,
        "torch.optim.SGD": functools.partial(torch.optim.SGD, momentum=0.9),
        "torch.optim.AdamW": torch.optim.AdamW,
    }
    try:
        from timm.optim import Lamb, Lars
    except ImportError:
        print("timm is not installed: skipped")
    else:
        for foreach in (False, True):
            how = "foreach" if foreach else "each"
            settings: dict[str, Any] = {"foreach": foreach}
            plain[f"timm Lars, {how}"] = functools.partial(Lars, momentum=0.9, **settings)
            # timm clips gradients by default, but LAMB itself does not.
            plain[f"timm Lamb, {how}"] = functools.partial(Lamb, max_grad_norm=None, **settings)
    return {
        name: made([dict(group) for group in groups], lr=RATE, weight_decay=DECAY)
        for name, made in plain.items()
    }


def measure(width: int, rounds: int) -> figures.Part:
    torch.manual_seed(0)
    parameters = [nn.Parameter(torch.randn(shape)) for shape in resnet50_shapes(width)]
    for parameter in parameters:
        parameter.grad = torch.randn_like(parameter)
    count = sum(p.numel() for p in parameters)
    part = figures.Part(
        name="optimizers",
        title=f"One step on {len(parameters)} tensors, {count / 1e6:.3g} million numbers, ms",
    )
    optimizers = contestants(parameters)
    for optimizer in optimizers.values():
        optimizer.step()  # The first step allocates the state.
    for _ in range(rounds):
        for name, optimizer in optimizers.items():
            start = time.perf_counter()
            optimizer.step()
            part.add(name, 1e3 * (time.perf_counter() - start))
    for ours, theirs in (("LARS", "timm Lars"), ("LAMB", "timm Lamb")):
        baselines = [part.median(name) for name in optimizers if name.startswith(theirs)]
        if baselines:
            ratio = part.median(ours) / min(baselines)
            part.compare(f"{ours} / the faster {theirs}", ratio, AT_MOST)
    return part


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options.parser(__doc__)
    parser.add_argument(
        "--rounds", type=options.rounds, help="measurement rounds (default: 31; 2 with --quick)"
    )
    asked = parser.parse_args(arguments)
    torch.set_num_threads(1)
    part = measure(
        width=4 if asked.quick else 64, rounds=asked.rounds or (2 if asked.quick else 31)
    )
    figures.show([part])
    options.write(part.as_json(), asked.out)


if __name__ == "__main__":
    main()
