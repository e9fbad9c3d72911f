"""`state_dict` and `load_state_dict` inside a `distribute` block.

Start with `checkpoints.py`.
"""

from .checkpoints import Checkpoints as Checkpoints
