"""Create independent, identically initialized instances of a problem's model."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Collection, Mapping
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from ..experiments.config_diff import without_addresses
from ..experiments.identity.digest import crc
from ..experiments.model_state import copy_entry, with_versions
from ..problems import Problem, Supervised, call_model
from ..problems.seeding import GlobalRandomState
from ..python_state.baseline import is_transformers_config
from ..python_state.instances import give_state
from ..python_state.packing import Packed
from ..runs.frozen import Frozen, frozen_bytes, frozen_checksums
from ..tensors.batch_norm import is_batch_norm
from ..tensors.checks import require_real, require_same_dtype_and_device
from ..tensors.conv_pool import fuse_sequentials
from ..tensors.fused_model import defer, deferrable, stop_deferring, worth_deferring
from ..tensors.parameters import trained_parameters
from ..util.devices import using_threads
from ..util.patches import replace
from ..util.torch_private import ACCUMULATION_HOOKS, GRADIENT_HOOKS
from .copied_layers import CopiedLayers
from .determinism import plain_modes, seeded
from .thread_checks import is_compiled
from .validation import require_trainable

_DROPOUT = (
    nn.Dropout,
    nn.Dropout1d,
    nn.Dropout2d,
    nn.Dropout3d,
    nn.AlphaDropout,
    nn.FeatureAlphaDropout,
)


class Models:
    """Creates instances of a problem's model, all initialized identically from the seed.

    If the problem creates new layers on every call, its models are used as they are. Some problems
    reuse parts, such as a backbone that is loaded once, or always return the same model. Their
    originals are left unchanged: each instance is a copy that shares only the frozen parameters.

    As in a plain loop, the model's own `train()` decides which layers are in training mode. `fuse`
    fuses each instance's convolutions; see `to_defer`.

    The factory always runs with the run's number of `threads` and default `dtype`, and outside the
    caller's modes, since a weight that it computes, as by an SVD, rounds differently with others.

    Raises:
        ValueError: if the model's parameters cannot be trained separately on each node.
    """

    def __init__(
        self,
        problem: Problem,
        seed: int,
        device: torch.device,
        *,
        threads: int = 1,
        dtype: torch.dtype | None = None,
        fuse: bool = False,
    ) -> None:
        self.fuse = fuse
        self._problem = problem
        self._seed = seed
        self._device = device
        self._threads = threads
        self._dtype = dtype or torch.get_default_dtype()
        self.notes: list[str] = []
        self.deferred: list[str] = []
        """The names of the convolutions that are fused inside the model's own `forward`."""
        self.copied_layers: CopiedLayers | None = None
        # Build the model twice, to find out whether the problem reuses any layers or tensors.
        pair = [self._from_problem(seed), self._from_problem(seed)]
        self.checksum = _checksum_of(*pair)
        """A checksum of the model's `repr` by the version of PyTorch, on which that depends."""
        self.are_copies = bool(_mutable_object_ids(pair[0]) & _mutable_object_ids(pair[1]))
        self._prebuilt = [] if self.are_copies else pair
        layers = {*map(id, pair[0].modules())} & {*map(id, pair[1].modules())}
        if self.are_copies:
            self.copied_layers = CopiedLayers(pair[0], layers)
        first, second = ({t.data_ptr() for t in _mutable_tensors(module)} for module in pair)
        self._shared_memory = first & second
        """The addresses of the user's memory, as after `load_state_dict(assign=True)`."""
        self._reused = {*map(id, pair[0].parameters())} & {*map(id, pair[1].parameters())}
        """The ids of the parameters that the user holds, and puts into every model."""
        self._shared_configs = _open_configs(pair[0]).keys() & _open_configs(pair[1]).keys()
        self._frozen_bytes = frozen_bytes(pair[0])
        elsewhere = {p.device.type for p in pair[0].parameters()} - {"cpu", "meta"}
        if elsewhere and device.type == "cpu":
            self.notes.append(
                f"model: the factory returns a model on {min(elsewhere)}, but it runs on the CPU; "
                f"set device to {min(elsewhere)}"
            )
        first_ids, second_ids = ({id(p) for _, p in trained_parameters(module)} for module in pair)
        if first_ids and first_ids == second_ids:
            self.notes.append(
                "model: the factory returns the same parameters on every call, so all seeds share "
                "one initialization; to vary it, create the model inside the factory"
            )

    @cached_property
    def frozen(self) -> Frozen:
        """The frozen parameters that a run leaves out: those that do not depend on the seed."""
        option = self._problem.save_frozen if isinstance(self._problem, Supervised) else None
        if option is None or option:
            return Frozen(optional_bytes=self._frozen_bytes if option else 0)
        ours = frozen_checksums(self.make(plain=True))
        others = frozen_checksums(self._from_problem(self._seed ^ 1))
        return Frozen(
            left_out={name: ours[name] for name in ours if others.get(name) == ours[name]}
        )

    def make(self, *, plain: bool = False) -> nn.Module:
        """Return a new instance. With `plain`, none of its convolutions are fused."""
        original = self._prebuilt.pop() if self._prebuilt else self._from_problem(self._seed)
        try:
            require_trainable(original)
            module = (_copy_of(original) if self.are_copies else original).to(self._device)
            for tensor in _mutable_tensors(module):
                if tensor.data_ptr() in self._shared_memory:
                    tensor.data = tensor.detach().clone()
            _copy_hooks(original, module)
            if self.copied_layers is not None:
                self.copied_layers.add(module)
            self._enter_training_mode(module)
            require_real(trained_parameters(module))
            require_same_dtype_and_device(trained_parameters(module))
        except ValueError as error:
            raise ValueError(f"{type(self._problem).__name__}: {error}") from None
        # After `fuse_conv` in the factory, rounding would depend on an instance's past calls.
        stop_deferring(module)
        _keep_recurrent_weights_in_place(module)
        for key, layer in _open_configs(module).items():
            if key in self._shared_configs:  # Saved work would take the first pass for an edit.
                layer.config = copy.copy(layer.config)
        if self.fuse and not plain and not is_compiled(module):
            defer(fuse_sequentials(module), self.deferred)
        return module

    def trained(
        self,
        state: Mapping[str, Any],
        frozen: Frozen | None = None,
        *,
        python_state: Packed | None = None,
        plain: bool = False,
    ) -> nn.Module:
        """Return a new instance with a run's `state_dict` and Python state, in eval mode.

        `frozen` says what `state` lacks. By default, it is a state of this problem and seed.
        The instance shares no parameter or buffer, so its user may change all of them.
        """
        with plain_modes(self._dtype):
            module = self.make(plain=plain)
            if self.copied_layers is not None:
                self.copied_layers.discard(module)
            _copy_untrained(module, self._reused)
            left_out = (frozen or self.frozen).take_from(module)
            if python_state:  # Before loading, because it may add buffers.
                give_state(self._problem, module, self.make(plain=True), python_state)
                module.to(self._device)
            _load(module, {**left_out, **state})
            module.eval()  # After loading, because a layer may merge its weights in eval().
        return module

    def can_defer(self, module: nn.Module) -> bool:
        """Return whether an instance has convolutions that `to_defer` could select."""
        return self.fuse and not is_compiled(module) and bool(deferrable(module))

    def to_defer(self, inputs: Any) -> list[str]:
        """Return the convolutions that are worth deferring, from one forward pass.

        Deciding once makes all instances round alike.
        """
        module = fuse_sequentials(self.make(plain=True))
        with GlobalRandomState(0).active():
            return worth_deferring(module, partial(call_model, inputs=inputs))

    def _enter_training_mode(self, module: nn.Module) -> None:
        """Call `train()`. Add a note, or raise, if that takes a layer out of eval mode."""
        in_eval = {name: layer for name, layer in module.named_modules() if not layer.training}
        module.train()
        require_trainable(module)
        switched = [name for name, layer in in_eval.items() if layer.training]
        advice = "to keep a layer in eval mode, override the model's train()"
        # `from_pretrained` returns whole models in eval mode, and their dropout is meant to train.
        noted = [
            name
            for name in switched
            if getattr(in_eval[name], "track_running_stats", False)
            or (isinstance(in_eval[name], _DROPOUT) and name.rpartition(".")[0] not in in_eval)
        ]
        if noted:
            subject = "the model" if "" in in_eval else noted[0]
            note = f"model: {subject} was created in eval mode, and train() was called; {advice}"
            if note not in self.notes:
                self.notes.append(note)
        # If only some layers were in eval mode (the root is named ""), they were frozen on purpose.
        # Reject unfreezing them, which would overwrite their pretrained statistics.
        if "" not in in_eval:
            for name in switched:
                if getattr(in_eval[name], "track_running_stats", False):
                    raise ValueError(
                        f"{name} ({type(in_eval[name]).__name__}) is frozen in eval mode, but "
                        f"train() unfreezes it; {advice}, or else call train() in the factory"
                    )

    def _from_problem(self, seed: int) -> nn.Module:
        with (
            using_threads(self._threads),
            plain_modes(self._dtype),
            self.copied_layers.calling_factory() if self.copied_layers else nullcontext(),
            seeded(seed, self._device),
        ):
            return self._problem.model()


def _load(module: nn.Module, state: Mapping[str, Any]) -> None:
    # `set_extra_state` may keep the object that it gets, and change it later.
    extra = {name: copy_entry(state[name]) for name in state if name.endswith("_extra_state")}
    try:
        module.load_state_dict(with_versions({**state, **extra}, module.state_dict()))
    except RuntimeError as error:
        raise ValueError(
            "the saved parameters do not fit the problem's model; restore the code that the "
            f"run used ({' '.join(str(error).split())})"
        ) from error


def _checksum_of(first: nn.Module, second: nn.Module) -> dict[str, int]:
    with suppress(Exception):  # A model need not have a working `repr`.
        if (text := without_addresses(first)) == without_addresses(second):
            return {str(torch.__version__): crc(text)}
    return {}


def _mutable_object_ids(module: nn.Module) -> set[int]:
    """Return the ids of the objects that training changes: layers, parameters and buffers."""
    trained = [parameter for _, parameter in trained_parameters(module)]
    return {*map(id, module.modules()), *map(id, trained), *map(id, module.buffers())}


def _mutable_tensors(module: nn.Module) -> list[Tensor]:
    """Return the trainable parameters and the batch norm statistics."""
    tensors: list[Tensor] = [parameter for _, parameter in trained_parameters(module)]
    for layer in filter(is_batch_norm, module.modules()):
        tensors += layer.buffers()
    return [t for t in tensors if not (nn.parameter.is_lazy(t) or t.is_sparse)]


def _open_configs(module: nn.Module) -> dict[int, Any]:
    """Return the outermost layer with each config in which a pass may set `problem_type`, by id."""
    configs = [(vars(layer).get("config"), layer) for layer in module.modules()]
    return {
        id(config): layer
        for config, layer in reversed(configs)
        if is_transformers_config(config) and getattr(config, "problem_type", "") is None
    }


def _keep_recurrent_weights_in_place(module: nn.Module) -> None:
    """Disable `flatten_parameters`, which with cuDNN moves the weights out of the flat vector."""
    for layer in module.modules():
        if isinstance(layer, nn.RNNBase):
            replace(layer, "flatten_parameters", _do_nothing, "Keep the weights in the flat vector")
            if any(parameter.is_cuda for parameter in layer.parameters()):
                warnings.filterwarnings("ignore", "RNN module weights are not part of single")


def _do_nothing() -> None:
    pass


def _copy_of(module: nn.Module) -> nn.Module:
    """Return a deep copy whose frozen parameters share memory with the original."""
    frozen = [parameter for parameter in module.parameters() if not parameter.requires_grad]
    same_memory: dict[int, Tensor] = {id(parameter): copy.copy(parameter) for parameter in frozen}
    try:
        return copy.deepcopy(module, same_memory)
    except Exception as error:  # Non-leaf tensors, locks, open files and more cannot be copied.
        raise ValueError(
            "the model factory reuses modules or parameters between calls, and they cannot "
            f"be copied: {error}; create new ones on each call"
        ) from error


def _copy_untrained(module: nn.Module, reused: Collection[int]) -> None:
    """Give frozen parameters and buffers their own memory. `reused` has the ids of the user's."""
    copies = {id(p): copy.copy(p) for p in module.parameters() if id(p) in reused}
    for layer in module.modules():
        for name, parameter in list(layer.named_parameters(recurse=False, remove_duplicate=False)):
            if id(parameter) in copies:
                setattr(layer, name, copies[id(parameter)])
    for tensor in (*module.parameters(), *module.buffers()):
        if not tensor.requires_grad:
            tensor.data = tensor.clone()


def _copy_hooks(original: nn.Module, module: nn.Module) -> None:
    """Copy the parameters' hooks and attributes, which `deepcopy` leaves out."""
    for source, target in zip(original.parameters(), module.parameters(), strict=True):
        if target is not source and target.requires_grad:
            vars(target).update(vars(source) | vars(target))
            for hook in (GRADIENT_HOOKS.of(source) or {}).values():
                target.register_hook(hook)
            for hook in (ACCUMULATION_HOOKS.of(source) or {}).values():
                target.register_post_accumulate_grad_hook(hook)
