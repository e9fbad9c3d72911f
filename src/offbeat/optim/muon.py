"""Muon for a model's hidden matrices, with AdamW for the rest."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn
from torch.optim import AdamW, Optimizer

from .combined import Combined


def muon_adamw(
    named_parameters: Iterable[tuple[str, nn.Parameter]],
    lr: float = 1e-3,
    weight_decay: float = 0.0,
    momentum: float = 0.95,
    nesterov: bool = True,
    adamw_lr: float | None = None,
    exclude: str | None = None,
) -> Combined:
    """Return Muon for the hidden matrices, combined with AdamW for all other parameters.

    Muon's updates are scaled to the size of AdamW's, so one learning rate suits both.

    Args:
        named_parameters: the result of `model.named_parameters()`.
        lr: the learning rate.
        weight_decay: the decoupled weight decay of both optimizers.
        momentum: Muon's momentum factor.
        nesterov: whether Muon uses Nesterov momentum.
        adamw_lr: AdamW's learning rate. Defaults to `lr`.
        exclude: a regular expression for the names of matrices that are not hidden. By default,
            these are the last matrix and those named like an embedding or a head.

    Raises:
        ValueError: if `exclude` is invalid, there is no hidden matrix, or PyTorch has no Muon.
    """
    if not hasattr(torch.optim, "Muon"):
        raise ValueError(f"Muon requires PyTorch 2.9 or later, not {torch.__version__}; upgrade it")
    hidden, others = _split_hidden_matrices(named_parameters, exclude)
    muon = torch.optim.Muon(
        hidden, lr, weight_decay, momentum, nesterov, adjust_lr_fn="match_rms_adamw"
    )
    if not others:
        return Combined([muon])
    rate = lr if adamw_lr is None else adamw_lr
    return Combined([muon, AdamW(others, lr=rate, weight_decay=weight_decay)])


def float32_muon_adamw(
    named_parameters: Iterable[tuple[str, nn.Parameter]],
    lr: float = 1e-3,
    momentum: float = 0.95,
    nesterov: bool = True,
    betas: tuple[float, float] = (0.9, 0.999),
    exclude: str | None = None,
) -> Combined:
    """Like `muon_adamw` without weight decay, but orthogonalize in float32. `betas` are AdamW's.

    PyTorch's Muon uses bfloat16, which is several times slower on CPUs that have to emulate it.
    """
    hidden, others = _split_hidden_matrices(named_parameters, exclude)
    muon = _Float32Muon(hidden, {"lr": lr, "momentum": momentum, "nesterov": nesterov})
    return Combined([muon, AdamW(others, lr, betas, weight_decay=0.0)] if others else [muon])


def _split_hidden_matrices(
    named_parameters: Iterable[tuple[str, nn.Parameter]], exclude: str | None
) -> tuple[list[nn.Parameter], list[nn.Parameter]]:
    """Return the hidden matrices and the other trainable parameters."""
    trainable = {name: p for name, p in named_parameters if p.requires_grad}
    matrices = [name for name, parameter in trainable.items() if parameter.ndim == 2]
    if exclude is None:  # Leave out the output layer, and embeddings under their usual names.
        matrices, exclude = matrices[:-1], r"(?i)emb|wte|wpe|positions|lm_head"
    try:
        pattern = re.compile(exclude)
    except re.error as error:
        raise ValueError(f"exclude {exclude!r:.200} is not a regular expression: {error}") from None
    hidden = [trainable.pop(name) for name in matrices if not pattern.search(name)]
    if not hidden:
        raise ValueError("the model has no hidden matrix for Muon; change `exclude` or use AdamW")
    return hidden, list(trainable.values())


class _Float32Muon(Optimizer):
    """Muon without weight decay: a step along the orthogonalized momentum of each matrix."""

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # pyright: ignore[reportIncompatibleMethodOverride]
        loss = None if closure is None else torch.enable_grad()(closure)()
        for group in self.param_groups:
            for matrix in (p for p in group["params"] if p.grad is not None):
                average = self.state[matrix].setdefault("momentum_buffer", torch.zeros_like(matrix))
                update = average.lerp_(matrix.grad, 1 - group["momentum"])
                if group["nesterov"]:
                    update = matrix.grad.lerp(average, group["momentum"])
                # Scale the update to the size of AdamW's, like PyTorch's "match_rms_adamw".
                rate = group["lr"] * 0.2 * math.sqrt(max(matrix.shape))
                matrix.sub_(_orthogonalize(update.float()), alpha=rate)
        return loss


def _orthogonalize(x: Tensor) -> Tensor:
    """Apply five Newton-Schulz iterations, with the coefficients of `torch.optim.Muon`."""
    if x.shape[0] > x.shape[1]:
        return _orthogonalize(x.T).T
    x = x / x.norm().clamp(min=1e-7)
    for _ in range(5):
        gram = x @ x.T
        # x <- 3.4445 x + (-4.775 gram + 2.0315 gram^2) x
        x = x.addmm(gram.addmm(gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x
