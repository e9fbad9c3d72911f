"""Keep the state of PyTorch that a run uses apart from that of its caller."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import torch

from ..problems.seeding import GlobalRandomState
from ..training.determinism import plain_modes, seed_generators
from ..util.devices import AUTOCAST_DTYPES


class RunGenerators:
    """The global generators of a run. They begin as in a `seeded` block, and last across pauses."""

    def __init__(self, seed: int, device: torch.device) -> None:
        self._cpu, self._device = GlobalRandomState(seed), device
        self._device_state = None
        with self.active(advance=True):
            seed_generators(seed, device)

    @contextmanager
    def active(self, *, advance: bool) -> Generator[None]:
        """Use these generators in the block. Without `advance`, its draws are then forgotten."""
        with self._cpu.active(advance=advance):
            if self._device.type == "cpu":
                yield
                return
            accelerator: Any = torch.get_device_module(self._device)
            callers = accelerator.get_rng_state(self._device)
            if self._device_state is not None:
                accelerator.set_rng_state(self._device_state, self._device)
            try:
                yield
            finally:
                if advance:
                    self._device_state = accelerator.get_rng_state(self._device)
                accelerator.set_rng_state(callers, self._device)


@contextmanager
def outside_callers_modes() -> Generator[None]:
    """Enter `plain_modes`. Decorate each public function that trains or analyzes runs with this.

    An autocast block without a cache stays in effect, because it casts the current weights.

    Raises:
        ValueError: inside an autocast block with a cache.
    """
    if not torch.is_autocast_cache_enabled():
        with torch.inference_mode(False), torch.enable_grad():
            yield
        return
    if any(map(torch.is_autocast_enabled, AUTOCAST_DTYPES)):
        raise ValueError(
            "this call is inside torch.autocast, whose cache would keep the first weights; pass "
            "cache_enabled=False to autocast, or use it only inside your model's forward"
        )
    with plain_modes(torch.get_default_dtype()):
        yield
