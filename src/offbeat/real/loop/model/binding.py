"""Connect the user's module to a worker's flat parameter vector, in both directions.

The method updates the vector, while the training loop computes with the module and may write to its
parameters, as weight clipping does. `Stepper` therefore alternates between two calls: `hold` loads
the vector before the loop's forward pass, and `absorb` adds the loop's writes to it when the step
begins.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Generator, Iterable, Sequence

import torch
from torch import Tensor, nn

from ....tensors.parameters import ALIGNMENT, Layout
from .dtensors import broadcast_replicated, fsdp_modules, is_dtensor, local, worker_mesh

DEVICE_ALIGNMENT = 16
"""The alignment in bytes that compiled GPU kernels assume for a tensor at storage offset zero."""
_copy_all, _add_all, _sub_all = torch._foreach_copy_, torch._foreach_add_, torch._foreach_sub_


class Binding:
    """Makes a module compute with the values of a flat vector, and collects writes to the module.

    Parameters alias the vector where possible. Those with another dtype or memory format, DTensors
    and those that would be misaligned on an accelerator keep their own memory and receive copies.
    """

    def __init__(
        self,
        module: nn.Module,
        parameters: Sequence[nn.Parameter],
        layout: Layout,
        dtype: torch.dtype,
    ) -> None:
        self._parameters, self._layout, self._dtype = parameters, layout, dtype
        self._fsdp, self._mesh = fsdp_modules(module), worker_mesh(parameters)
        self._kinds = [(p.dtype, p.device, p.shape) for p in parameters]
        # Whether a parameter is aligned depends on the number of unused elements, or padding,
        # before the vector. Find the padding for each parameter that could alias the vector.
        period = 1 if parameters[0].is_cpu else max(1, DEVICE_ALIGNMENT // dtype.itemsize)
        paddings = {
            index: -span.start % period
            for index, (p, span) in enumerate(zip(parameters, layout.spans, strict=True))
            if not is_dtensor(p) and p.dtype == dtype and p.is_contiguous() and p.numel()
        }
        aligned_elements = Counter({0: 0})  # By padding. The default is no padding.
        for index, padding in paddings.items():
            aligned_elements[padding] += parameters[index].numel()
        self._padding = aligned_elements.most_common(1)[0][0]
        """The elements of padding before a vector, chosen to maximize the aligned parameters."""
        self.copied = {
            index for index in range(len(parameters)) if paddings.get(index) != self._padding
        }
        """The indices of the parameters that keep their own memory."""
        dtypes = dict.fromkeys(p.dtype for p in parameters)
        groups = ([i for i in self.copied if parameters[i].dtype == each] for each in dtypes)
        self._copied_by_dtype = [group for group in groups if group]
        self._aliased = sorted(set(range(len(parameters))).difference(self.copied))
        self._aliased_parameters = [parameters[index] for index in self._aliased]
        self._strides = [p.stride() for p in self._aliased_parameters]
        self._aliases: _Aliases | None = None
        self._previous_aliases: _Aliases | None = None
        """Cached, since the module may alternate between `_scratch` and the worker's vector."""
        self._scratch: Tensor | None = None
        """The copy of the loaded vector that the module aliases, unless that is held in place."""
        self._loaded: Tensor | None = None
        """The vector passed to `hold`, or None while the training loop is not using the module."""
        self._in_place = False

    @property
    def is_in_use(self) -> bool:
        """Whether the loop is using the module, from `hold` to `absorb` or `discard_writes`."""
        return self._loaded is not None

    @property
    def is_direct(self) -> bool:
        """Whether all writes to the module are in the loaded vector already."""
        return self._in_place and not self.copied and not self._has_replaced_data()

    def flatten(self) -> Tensor:
        """Return a copy of the module's current parameters, of shape (d,)."""
        vector = self._new_vector()
        for view, parameter in zip(self._layout.views(vector), self._parameters, strict=True):
            view.copy_(local(parameter))
        return vector

    def hold(self, vector: Tensor, *, in_place: bool) -> None:
        """Load a vector of shape (d,), which must not change while the module computes.

        Args:
            in_place: Whether the module may use the vector's memory, and thus write to it.
        """
        start = vector.data_ptr() - self._padding * vector.itemsize
        self._in_place = in_place and start % ALIGNMENT == 0 and vector.is_contiguous()
        if self._in_place:
            self.alias(vector)
        elif self._aliased:
            if self._scratch is None:
                self._scratch = self._new_vector()
            self.alias(self._scratch.copy_(vector))
        if self.copied:
            self._copy_to_unaliased(self._layout.views(vector))
        self._loaded = vector

    def absorb(self, x: Tensor) -> None:
        """Add the changes made to the module since `hold` to the worker's parameters `x`.

        `x` must be the loaded vector if that is held in place. Call `hold` before the next forward.
        """
        if self._loaded is None:
            return
        self.collect()
        if self._aliased and not self._in_place:
            assert self._scratch is not None
            x.add_(self._scratch.sub_(self._loaded))  # The writes are the difference of the two.
        for indices in self._copied_by_dtype:
            self._add_writes(x, indices)
        self.alias(x)
        self._loaded = None

    def discard_writes(self) -> None:
        """End the loop's use of the module as `absorb` does, but discard its writes."""
        self._loaded = None

    def add_writes(self, x: Tensor) -> None:
        """Add the module's writes to `x`, a copy of the worker's parameters. Changes only `x`."""
        if self._loaded is not None:
            if self._in_place:
                x.copy_(self._loaded)
            for index in range(len(self._parameters)):
                self._add_writes(x, [index])

    @contextlib.contextmanager
    def applying_updates_to(self, x: Tensor) -> Generator[None]:
        """Return a context in which updates to the module's parameters are applied to `x`.

        A parameter with less precision is updated in its own dtype, and `x` keeps the residual.
        """
        self.alias(x)
        groups = [(group, self._views(x, group)) for group in self._copied_by_dtype]
        for indices, views in groups:
            _copy_all(values := self._local_data(indices), views)
            if values[0].dtype != x.dtype:
                _sub_all(views, values)  # Leave only the rounding residual in `x`.
        try:
            yield
        finally:
            for indices, views in groups:
                values = self._local_data(indices)
                write_back = _copy_all if values[0].dtype == x.dtype else _add_all
                write_back(views, values)
        self.collect()

    def collect(self) -> None:
        """Restore the alias of each parameter whose `.data` was replaced, keeping its new values.

        Raises:
            ValueError: If a parameter has another dtype, device or shape.
        """
        for index in self.copied:
            self._require_same_kind(index)
        if self._aliases is not None and self._has_replaced_data():
            for index, alias in zip(self._aliased, self._aliases.tensors, strict=True):
                if (parameter := self._parameters[index]).data_ptr() != alias.data_ptr():
                    self._require_same_kind(index)
                    parameter.data = alias.copy_(parameter.data.clone())

    def assign(self, tensors: Sequence[Tensor]) -> None:
        """Load one contiguous tensor per parameter. The module takes ownership of their memory."""
        for index, stride in zip(self._aliased, self._strides, strict=True):
            _, _, shape = self._kinds[index]
            self._parameters[index].data = tensors[index].as_strided(shape, stride)
        self._aliases = self._loaded = None
        self._copy_to_unaliased(tensors)
        self.align_replicas()

    def release(self) -> None:
        """Give every parameter its own memory again."""
        if self._aliases is not None:
            for parameter in self._aliased_parameters:
                parameter.data = parameter.data.clone()
        self._aliases = self._previous_aliases = self._scratch = self._loaded = None

    def align_replicas(self) -> None:
        """Make replicated parameters equal within a sharded worker. This is a collective."""
        # Scripts destroy their process groups before they exit, which ends an open block.
        if self._mesh is not None and torch.distributed.is_initialized():
            broadcast_replicated(self._parameters, self._mesh)

    def _add_writes(self, x: Tensor, indices: Sequence[int]) -> None:
        """Add the writes to the parameters at `indices`, which must share a dtype, to `x`."""
        assert self._loaded is not None
        values, views = self._local_data(indices), self._views(x, indices)
        if self._in_place and values[0].dtype == x.dtype:
            _copy_all(views, values)
            return
        for value, view, loaded in zip(
            values, views, self._views(self._loaded, indices), strict=True
        ):
            written = value if self._in_place else view + (value - loaded)
            # Skip the elements that the loop left alone, so that they keep their full precision.
            view.copy_(torch.where(value == loaded.to(value.dtype), view, written))

    def _new_vector(self) -> Tensor:
        size = self._padding + self._layout.size
        memory = local(self._parameters[0]).new_empty(size, dtype=self._dtype)
        return memory[self._padding :] if self._padding else memory

    def _local_data(self, indices: Iterable[int]) -> list[Tensor]:
        return [local(self._parameters[index]) for index in indices]

    def _views(self, vector: Tensor, indices: Iterable[int]) -> list[Tensor]:
        return [vector[self._layout.spans[i]].view(self._layout.shapes[i]) for i in indices]

    def _has_replaced_data(self) -> bool:
        """Return whether the script has replaced the `.data` of an aliased parameter."""
        pointers = [*map(Tensor.data_ptr, self._aliased_parameters)]
        return self._aliases is not None and pointers != self._aliases.pointers

    def _require_same_kind(self, index: int) -> None:
        parameter = self._parameters[index]
        if (parameter.dtype, parameter.device, parameter.shape) != self._kinds[index]:
            raise ValueError(
                f"parameter {self._layout.names[index]} was moved, converted or resized inside "
                "the distribute() block; do that before distribute()"
            )

    def alias(self, vector: Tensor) -> None:
        """Point all parameters that are not in `copied` at the memory of a vector (d,)."""
        current, aliases = self._aliases, self._previous_aliases
        if current is not None and current.vector is vector and not self._has_replaced_data():
            return
        if aliases is None or aliases.vector is not vector:
            aliases = _Aliases(vector, self._layout, self._aliased, self._strides)
        for parameter, alias in zip(self._aliased_parameters, aliases.tensors, strict=True):
            parameter.data = alias
        alternates = current is not None and any(
            v is self._scratch for v in (vector, current.vector)
        )
        self._aliases, self._previous_aliases = aliases, current if alternates else None

    def _copy_to_unaliased(self, tensors: Sequence[Tensor]) -> None:
        """Copy one tensor per parameter into the parameters that keep their own memory."""
        for module in self._fsdp:
            module.reshard()  # A forward pass without backward leaves stale gathered parameters.
        for indices in self._copied_by_dtype:
            _copy_all(self._local_data(indices), [tensors[index] for index in indices])


class _Aliases:
    """Tensors that share memory with a flat vector.

    They are slices of the storage rather than views: safetensors and Accelerate treat tensors with
    one storage as tied and save only the first, and torch.save writes the whole storage.
    """

    def __init__(
        self,
        vector: Tensor,
        layout: Layout,
        indices: Sequence[int],
        strides: Sequence[tuple[int, ...]],
    ) -> None:
        self.vector, self.tensors = vector, list[Tensor]()
        storage, first, size = vector.untyped_storage(), vector.storage_offset(), vector.itemsize
        for index, stride in zip(indices, strides, strict=True):
            span = layout.spans[index]
            piece = storage[(first + span.start) * size : (first + span.stop) * size]
            self.tensors.append(vector.new_empty(0).set_(piece, 0, layout.shapes[index], stride))
        self.pointers = [*map(Tensor.data_ptr, self.tensors)]
