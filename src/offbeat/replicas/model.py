"""A problem's loss for several minibatches and replicas at once.

*Replicas* are copies of the model that train together with different optimizer settings. In shapes,
k is the number of minibatches, R the number of replicas and b the batch size.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.overrides import TorchFunctionMode

from ..problems import Problem, Supervised
from ..problems.batch import IGNORE_INDEX
from ..problems.classification import Classification
from ..problems.objective import take_noise_as_input
from ..problems.supervised import penalty_of
from ..problems.widening import widening
from ..tensors.batch_norm import drop_running_statistics
from ..training.batched_terms import FunctionalPenalty
from ..training.experiment_setup import ExperimentSetup
from ..training.vmap import SERIAL_UNDER_VMAP, has_sparse_gradients
from ..util.torch_private import Convolution, quiet_vmap, tree_leaves
from .layers import forward, stackable_layers

BATCH_BYTES = 4 << 20
"""The size of the parameters and activations per call, chosen to fit in the CPU cache."""


class _FrozenPadding(TorchFunctionMode):
    """Gives an embedding's `padding_idx` no gradient. `vmap` does so only for the first replica."""

    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if func is not F.embedding or kwargs["padding_idx"] is None:
            return result
        indices, weight = args
        is_padding = indices == kwargs["padding_idx"] % len(weight)
        return torch.where(is_padding[..., None], result.detach(), result)


class StackedModel:
    """Computes losses with `layers.forward` where that applies, and with `vmap` otherwise.

    Raises:
        ValueError: if the problem cannot be batched, or would be slower if it were.
    """

    def __init__(self, setup: ExperimentSetup) -> None:
        train, module = setup.data.train, setup.models.make()
        if not train.is_one_tensor:
            raise ValueError("replicas require training inputs in one in-memory tensor")
        if setup.behavior.draws:
            raise ValueError("replicas require a model that draws no random numbers")
        if setup.model_dtype not in (torch.float32, torch.float64):
            raise ValueError(f"replicas require float32 or float64, got {setup.model_dtype}")
        if setup.accumulates:
            raise ValueError("replicas take one pass for each gradient")
        if setup.scales_loss:
            raise ValueError("replicas do not scale the loss for float16")
        if not setup.is_proved:
            raise ValueError(f"replicas require code with a proof: {setup.proof_failure}")
        if unused := setup.behavior.unused:
            raise ValueError(f"replicas cannot skip the unused parameter {unused[0]}")
        inputs, targets = train.batch(torch.arange(setup.batch_size) % len(train))
        self.layers = stackable_layers(module, inputs.ndim)
        slow = (*SERIAL_UNDER_VMAP, Convolution)
        if self.layers is None and (
            has_sparse_gradients(module) or any(isinstance(m, slow) for m in module.modules())
        ):
            raise ValueError("vmap cannot batch this model's layers efficiently")
        self.fuse = setup.fused_conv
        """Whether to run a convolution, ReLU and pooling as one operation."""
        self._module = module
        self._names = setup.layout.names
        has_embedding = any("Embedding" in name for name in setup.behavior.operations)
        self._mode = _FrozenPadding if has_embedding else nullcontext
        self.draw_noise = take_noise_as_input(module)
        penalty = penalty_of(setup.problem)
        self._penalty = None if penalty is None else FunctionalPenalty(module, penalty)
        self.is_thread_safe = self.layers is not None and penalty is None
        """False if `functional_call` swaps the module's parameters."""
        self._loss = widening(setup.problem.loss, module)
        self.is_cross_entropy = _uses_cross_entropy(setup.problem)
        with torch.no_grad():
            self.working_bytes = setup.initial.nbytes + _activation_bytes(module, inputs.clone())
            """The size of one replica's parameters and its activations for one minibatch."""
        if setup.policy.runs_trial:
            # Hooks miss the tensors inside a layer. Count those if they are many times larger.
            self.working_bytes = max(self.working_bytes, setup.speedups.saved_bytes() // 8)
        # Drop the statistics only after a forward pass, which may freeze some batch norm layers.
        drop_running_statistics(module)
        if setup.policy.runs_trial:
            # Raise now if `vmap` cannot batch the code, as when it branches on a tensor's value.
            single = [nn.Parameter(p[None, None]) for p in setup.layout.views(setup.initial)]
            if self.draw_noise is not None:
                inputs = torch.zeros_like(single[0][0, 0])
            self.losses(single, inputs[None], targets[None])

    def losses(self, parameters: Sequence[Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        """Return losses (k, R) for parameters (k, R, ...), and inputs and targets (k, b, ...).

        They include the penalty. If `draw_noise` is set, the inputs are the noise (k, ...).
        """
        losses = self._data_losses(parameters, inputs, targets)
        return losses if self._penalty is None else losses + self._penalties(parameters)

    def _penalties(self, parameters: Sequence[Tensor]) -> Tensor:
        assert self._penalty is not None
        return vmap(vmap(self._penalty.at))(dict(zip(self._names, parameters, strict=True)))

    def _data_losses(self, parameters: Sequence[Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        # Repeat the targets per replica: vmap's mse_loss fails unless both arguments are batched.
        repeated = targets[:, None].expand(-1, parameters[0].shape[1], *targets.shape[1:])
        if self.layers is None:
            with quiet_vmap(), self._mode():
                # Map over minibatches, and within each over replicas, which share the inputs.
                return vmap(vmap(self._loss_of, (0, None, 0)))(parameters, inputs, repeated)
        outputs = forward(self.layers, parameters, inputs, fuse=self.fuse)
        if self.is_cross_entropy and targets.dtype == torch.int64:
            return _cross_entropy(outputs, targets)
        return vmap(vmap(self._scalar_loss))(outputs.contiguous(), repeated)

    def _loss_of(self, parameters: Sequence[Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        named = dict(zip(self._names, parameters, strict=True))
        return self._scalar_loss(functional_call(self._module, named, (inputs,)), targets)

    def _scalar_loss(self, outputs: Any, targets: Tensor) -> Tensor:
        return self._loss(outputs, targets).reshape(())


def _uses_cross_entropy(problem: Problem) -> bool:
    if isinstance(problem, Supervised) and type(problem).loss is Supervised.loss:
        loss: Any = problem.loss_function
        if type(loss) is not nn.CrossEntropyLoss:
            return loss is F.cross_entropy
        options = loss.ignore_index, loss.reduction, loss.label_smoothing
        return loss.weight is None and options == (IGNORE_INDEX, "mean", 0)
    return type(problem).loss is Classification.loss


def _cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return mean losses (k, R) for logits (k, R, b, classes), without the overhead of `vmap`."""
    batches, replicas, samples, _ = outputs.shape
    repeated = targets.repeat_interleave(replicas, dim=0)
    losses = F.cross_entropy(outputs.mT.flatten(0, 1), repeated, reduction="none")
    counts = (targets != IGNORE_INDEX).sum(dim=1, keepdim=True)
    return losses.view(batches, replicas, samples).sum(dim=2) / counts


def _activation_bytes(module: nn.Module, inputs: Tensor) -> int:
    sizes: list[int] = []

    def record(layer: nn.Module, arguments: Any, outputs: Any) -> None:
        sizes.extend(leaf.nbytes for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor))

    hooks = [layer.register_forward_hook(record) for layer in module.modules()]
    module(inputs)
    for hook in hooks:
        hook.remove()
    return sum(sizes)
