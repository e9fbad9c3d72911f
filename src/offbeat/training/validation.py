"""Check that a problem's model, loss and data are compatible before training."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from ..problems import Data, Objective, Problem, Samples, call_model
from ..problems.classification import first_invalid_class
from ..problems.seeding import GlobalRandomState
from ..problems.supervised import penalty_of
from ..problems.widening import widening
from ..tensors.batch_norm import is_batch_norm, require_reestimable
from ..tensors.checks import require_initialized, require_separate_memory
from ..tensors.parameters import trained_parameters
from ..util.devices import require_cpu_as_default
from ..util.errors import user_code_location
from ..util.random_state import comparable_random_state
from ..util.torch_private import ACCUMULATION_HOOKS
from .determinism import fork_generators, seeded
from .edited_samples import require_unedited_samples
from .loading import BatchLoader
from .loss_scaling import needs_scaling
from .side_effects import gradient_leaves, graph_nodes, written_parameters


def require_device(device: str) -> None:
    """Raise ValueError unless this machine can compute on `device`."""
    require_cpu_as_default()
    try:
        torch.empty(0, device=device)
    except (RuntimeError, AssertionError, ImportError) as error:
        reason = str(error).splitlines()[0].partition(". ")[0]
        raise ValueError(f"device {device!r:.200} cannot be used: {reason:.500}") from error
    if torch.device(device).type == "meta":
        raise ValueError("device 'meta' cannot be used: its tensors have no data")


def require_trainable(module: nn.Module) -> None:
    """Raise ValueError unless a model has trainable parameters that each node can copy."""
    require_initialized(module, "model() returns it")
    named = trained_parameters(module)
    if not named:
        raise ValueError("the model has no parameter that requires gradients")
    require_separate_memory(named)


@dataclass(frozen=True, kw_only=True)
class Behavior:
    """The behavior that a model showed in its first forward passes in training mode.

    Args:
        draws: whether it drew random numbers from PyTorch, as dropout does.
        draws_in_python: whether it drew them from NumPy or `random`.
        operations: the names of the nodes in its autograd graph.
        written: the trainable parameters that it wrote to.
        unused: the trainable parameters that its loss did not depend on.
        scales_loss: whether its gradients pass through float16; see `loss_scaling`.
        foreign: the shapes of other parameters that would receive gradients.
    """

    draws: bool
    draws_in_python: bool
    operations: tuple[str, ...]
    written: list[str]
    unused: list[str]
    scales_loss: bool
    foreign: list[tuple[int, ...]]


def probe_model(problem: Problem, module: nn.Module, data: Data) -> Behavior:
    """Run two minibatches through the model to check it, and return its behavior.

    Raises:
        ValueError: if the model, loss and data do not fit together, or if the forward pass changes
            a buffer or a frozen parameter.
    """
    name = type(problem).__name__
    _require_data_and_batch_norm(name, module, data)
    require_unedited_samples(data)
    loader = BatchLoader(data, str(_device(module)))
    inputs, _ = loader.read(minibatch_indices(problem, data.train), seed=0)
    second_indices = minibatch_indices(problem, data.train, problem._pass_size)
    second_inputs, targets = loader.read(second_indices, seed=0)
    with seeded(0, _device(module)), GlobalRandomState(0).active():
        states_before, constants_before = _generator_states(module), _copy_constants(module)
        numpy_and_python_states = comparable_random_state()[1:]
        with written_parameters(module) as written:
            _checked_forward(problem, module, inputs)
        # The first pass may create buffers, such as a mask. They must not change afterwards.
        constants_after_first = _copy_constants(module)
        _require_unchanged(name, constants_before, constants_after_first)
        if constants_after_first:  # An average of the parameters changes only once they move.
            _forward_at_other_parameters(module, inputs)
        with written_parameters(module) as written_later:
            outputs = _checked_forward(problem, module, second_inputs)
        _require_unchanged(name, constants_after_first, _copy_constants(module))
        with torch.no_grad(), GlobalRandomState(0).active():
            for part in (data.train, data.validation, data.test):
                _require_classes(problem, module, outputs, part)
        loss = _checked_loss(problem, module, outputs, targets)
        if (penalty := penalty_of(problem)) is not None:
            loss = loss + penalty(module)
        draws = not all(map(torch.equal, states_before, _generator_states(module)))
        draws_in_python = comparable_random_state()[1:] != numpy_and_python_states
    # The parameters that the loss depends on. They may include some that the model does not own.
    used_shapes = {
        id(p): tuple(p.shape) for p in gradient_leaves(loss) if isinstance(p, nn.Parameter)
    }
    model_parameter_ids = {*map(id, module.parameters())}
    return Behavior(
        draws=draws,
        draws_in_python=draws_in_python,
        operations=tuple(node.name() for node in graph_nodes(loss)),
        written=written + written_later,
        unused=[n for n, p in trained_parameters(module) if id(p) not in used_shapes],
        scales_loss=needs_scaling(loss, module),
        foreign=[shape for key, shape in used_shapes.items() if key not in model_parameter_ids],
    )


def _require_data_and_batch_norm(name: str, module: nn.Module, data: Data) -> None:
    """Raise ValueError for an empty split, or batch norm whose statistics cannot be estimated."""
    for part in ("train", "test"):
        if not len(getattr(data, part)):
            raise ValueError(f"{name}: the {part} split is empty")
    try:
        require_reestimable(module)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def require_no_self_updates(problem: Problem, module: nn.Module, behavior: Behavior) -> None:
    """Raise ValueError if a model writes to its parameters or has a hook that would never run."""
    for name, parameter in trained_parameters(module):
        if name in behavior.written:
            raise ValueError(
                f"{type(problem).__name__}: the forward pass writes to parameter {name}, as "
                "max_norm and in-place clamping do, but it runs on a copy; compute the "
                "constrained value out of place, for example with torch.nn.utils.parametrize"
            )
        if ACCUMULATION_HOOKS.of(parameter):
            raise ValueError(
                f"{type(problem).__name__}: {name} has a post-accumulate-grad hook, which would "
                "never run because gradients are not stored in .grad; use register_hook"
            )


def require_evaluable(problem: Problem, module: nn.Module, data: Data) -> None:
    """Check that the untrained model also runs in eval mode.

    Raises:
        ValueError: if its forward pass fails.
    """
    inputs, _ = next(data.test.batches(problem._pass_size))
    with fork_generators(_device(module)), torch.no_grad():
        _checked_forward(problem, module, inputs)


def require_own_parameters(problem: Problem, behavior: Behavior) -> None:
    """Check that a copied model no longer uses the parameters of its original.

    Functions are not copied, so a closure in the copy may still refer to an original layer.

    Raises:
        ValueError: if it does. The message gives the shape of the first such parameter.
    """
    if behavior.foreign:
        raise ValueError(
            f"{type(problem).__name__}: the model was copied because its factory reuses "
            f"modules, but the copy uses a parameter of shape {behavior.foreign[0]} from the "
            "original, possibly through a closure; create new layers on each call"
        )


def _checked_forward(problem: Problem, module: nn.Module, inputs: Any) -> Any:
    mode = "" if module.training else " in eval mode"
    try:
        return call_model(module, inputs)
    except Exception as error:
        if isinstance(problem, Objective):
            raise ValueError(f"Objective: function(start) failed: {_error_text(error)}") from error
        are_bytes = isinstance(inputs, Tensor) and inputs.dtype == torch.uint8
        advice = "; for pixels from 0 to 255, begin the model with offbeat.models.Standardize"
        raise ValueError(
            f"{type(problem).__name__}: the model cannot take inputs"
            f"{_shape_text(inputs)}{mode}: {_error_text(error)}{advice if are_bytes else ''}"
        ) from error


def _forward_at_other_parameters(module: nn.Module, inputs: Any) -> None:
    """Run the model for its side effects. It may well reject these parameters."""
    originals = {parameter: parameter.data for _, parameter in trained_parameters(module)}
    for parameter, value in originals.items():
        parameter.data = value.mul(0.5).add_(0.1)
    with suppress(Exception), seeded(1, _device(module)):
        call_model(module, inputs)
    for parameter, value in originals.items():
        parameter.data = value


def _checked_loss(problem: Problem, module: nn.Module, outputs: Any, targets: Any) -> Tensor:
    """Compute the loss. Raise ValueError unless it is a scalar tensor."""
    name = type(problem).__name__
    try:
        loss = widening(problem.loss, module)(outputs, targets)
    except Exception as error:
        raise ValueError(
            f"{name}: the loss cannot compare the model's output{_shape_text(outputs)} with "
            f"targets{_shape_text(targets)}: {_error_text(error)}"
        ) from error
    if not isinstance(loss, Tensor):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise ValueError(f"{name}: the loss is a {type(loss).__name__}; it must be a tensor")
    if loss.dim() != 0:
        raise ValueError(f"{name}: the loss has shape {tuple(loss.shape)}; it must be a scalar")
    return loss


def _error_text(error: Exception) -> str:
    """Return the message and the location of an error in the user's code."""
    return (str(error) or type(error).__name__) + user_code_location(error)


def minibatch_indices(problem: Problem, part: Samples, start: int = 0) -> Tensor:
    """Return indices (b,) from `start`. They wrap around, as a loss may need a whole batch."""
    if part.sequential and start + problem._pass_size > len(part):
        start = 0
    return (start + torch.arange(min(problem._pass_size, len(part)))) % len(part)


def _shape_text(outputs: object) -> str:
    if isinstance(outputs, dict):
        return f" with keys {list(outputs)}"
    return f" of shape {tuple(outputs.shape)}" if isinstance(outputs, Tensor) else ""


def _device(module: nn.Module) -> torch.device:
    return next(module.parameters()).device


def _generator_states(module: nn.Module) -> list[Tensor]:
    states, device = [torch.get_rng_state()], _device(module)
    if device.type != "cpu":
        states.append(torch.get_device_module(device).get_rng_state(device))
    return states


def _require_classes(problem: Problem, module: nn.Module, outputs: object, part: Samples) -> None:
    """Raise ValueError if a target class has no output in the model and the loss rejects it."""
    labels = part.labels_to_check()
    if labels is None or not isinstance(outputs, Tensor):
        return
    beyond = first_invalid_class(outputs, labels)
    if beyond is None:
        return
    sample, wrong_class = beyond
    inputs, targets = part.batch(minibatch_indices(problem, part, start=sample))
    # Use the CPU: on a GPU, an index out of range would end the process.
    logits, targets = call_model(module, inputs).cpu(), targets.cpu()
    try:
        widening(problem.loss, module)(logits, targets)
    except Exception as error:
        raise ValueError(
            f"{type(problem).__name__}: targets contain class {wrong_class} but the model has "
            f"{outputs.shape[1]} outputs, for classes 0 to {outputs.shape[1] - 1}"
        ) from error


COMPARED_VALUES = 1 << 16
"""The number of values compared in a large tensor, since a frozen network may fill the memory."""


def _copy_constants(module: nn.Module) -> dict[str, Tensor]:
    """Return copies of the buffers and frozen parameters by name, except those of batch norm.

    Large tensors are subsampled evenly, since a running average would change every value.
    """
    return {
        f"{prefix}.{name}".lstrip("."): _subsample(tensor.detach()).clone()
        for prefix, layer in module.named_modules()
        if not is_batch_norm(layer)
        for name, tensor in [*layer.named_buffers(recurse=False), *_frozen_parameters(layer)]
    }


def _subsample(tensor: Tensor) -> Tensor:
    if tensor.layout is not torch.strided or tensor.numel() <= COMPARED_VALUES:
        return tensor
    return tensor.flatten()[:: tensor.numel() // COMPARED_VALUES]


def _are_equal(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors, which may be sparse, are exactly equal. NaNs count as equal."""
    try:
        torch.testing.assert_close(one, other, rtol=0, atol=0, equal_nan=True)
    except AssertionError:
        return False
    return True


def _frozen_parameters(layer: nn.Module) -> list[tuple[str, Tensor]]:
    named = layer.named_parameters(recurse=False)
    return [(name, parameter) for name, parameter in named if not parameter.requires_grad]


def _require_unchanged(name: str, before: dict[str, Tensor], after: dict[str, Tensor]) -> None:
    for constant in before:
        if constant in after and not _are_equal(before[constant], after[constant]):
            raise ValueError(
                f"{name}: {constant} changes during training but is not trainable, and "
                "only trainable parameters are synchronized; make it trainable or remove it"
            )
