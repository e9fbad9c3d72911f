"""`state_dict` and `load_state_dict` inside a `distribute` block."""

from .checkpoints import Checkpoints as Checkpoints
