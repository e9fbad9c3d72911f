"""The parts of `torch.cuda` that graphs need, for the stand-in device.

As on CUDA, a replay runs the device's recorded operators on the recorded memory, without the
model's Python and without the CPU's operators. A capture leaves no results, and fails at any wait.
"""

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only


class Generator:
    """A handle of a state, which it may share with other handles."""

    def __init__(self, state=None):
        self.state = state or torch.Generator()

    def __getattr__(self, name):
        return getattr(self.state, name)

    def clone_state(self):
        return Generator(self.state.clone_state())

    def graphsafe_get_state(self):
        return Generator(self.state)

    def graphsafe_set_state(self, other):
        self.state = other.state


generator = Generator()
"""The device's global generator."""
live = set()
"""The graphs that have begun a capture, and have not been reset."""


def _tensors(value):
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def _address(tensor):
    return tensor.untyped_storage().data_ptr()


class Graph(TorchDispatchMode):
    captures = replays = 0

    def __init__(self, device_module):
        super().__init__()
        self._device_module = device_module
        self._operators = []

    def register_generator_state(self, state):
        pass

    def pool(self):
        return id(self)

    def capture_begin(self, pool, capture_error_mode):
        assert torch.accelerator.current_stream().stream_id, "the default stream cannot capture"
        Graph.captures += 1
        live.add(self)
        self._device_module.set_sync_debug_mode("error")
        self.__enter__()

    def capture_end(self):
        self.__exit__(None, None, None)
        self._device_module.set_sync_debug_mode(0)
        for *_, results, _ in self._operators:
            for tensor in results.values():
                tensor.zero_()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        outputs = operator(*args, **(kwargs or {}))
        is_view = operator.is_view or torch.Tag.inplace_view in operator.tags
        if not is_view and not all(tensor.is_cpu for tensor in _tensors((args, outputs))):
            operands = {*map(_address, _tensors((args, kwargs)))}
            results = {
                index: tensor.detach()
                for index, tensor in enumerate(_tensors(outputs))
                if _address(tensor) not in operands
            }
            # Keep the memory, whatever a tensor is later pointed at, and the values on the CPU.
            fixed = tree_map_only(
                torch.Tensor, lambda x: x.clone() if x.is_cpu else x.detach(), (args, kwargs or {})
            )
            self._operators.append((operator, *fixed, results, generator.state))
        return outputs

    @torch.no_grad()
    def replay(self):
        assert self in live, "the graph was reset"
        Graph.replays += 1
        usual = generator.state
        with torch.autocast(torch.accelerator.current_accelerator().type, enabled=False):
            for operator, args, kwargs, results, generator.state in self._operators:
                outputs = _tensors(operator(*args, **kwargs))
                for index, tensor in results.items():
                    tensor.copy_(outputs[index])
        generator.state = usual

    def reset(self):
        live.discard(self)
        self._operators.clear()
