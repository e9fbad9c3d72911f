"""Pass the settings of `offbeat launch` to the script's processes, in environment variables.

This module does not import torch, but unpickling the settings imports the method. `hooks.install`
runs too early for that, so the few settings that it needs also have variables of their own.
"""

from __future__ import annotations

import base64
import os
import pickle
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...util.user_code import record_imports

if TYPE_CHECKING:
    from ...core.method import Method
    from ...real.loop.balancing.settings import Balance
    from ...real.loop.output import Output

SETTINGS_VARIABLE = "OFFBEAT_LAUNCH"
"""The pickled `Settings`, in Base64."""
MARKER_VARIABLE = "OFFBEAT_LAUNCH_MARKER"
"""Names a file that any process of the script writes to when it creates a DDP wrapper."""
WORKER_SIZE_VARIABLE = "OFFBEAT_LAUNCH_RANKS"
"""The value of `--ranks-per-worker`, or empty."""
KEEPS_DDP = "OFFBEAT_LAUNCH_KEEPS_DDP"
"""Non-empty if `Settings.keeps_ddp` is true."""
SHARES_BATCHES = "OFFBEAT_LAUNCH_SHARES_BATCHES"
"""Non-empty if `Settings.shares_batches` is true."""
BALANCES_BATCHES = "OFFBEAT_LAUNCH_BALANCES_BATCHES"
"""Non-empty if `Settings.balance` is set."""
HAS_LAUNCHER = "OFFBEAT_LAUNCH_HAS_LAUNCHER"
"""Set if `offbeat launch` supervises this rank, and thus reports interrupts itself."""

INTERRUPTED_MESSAGE = (
    "interrupted; run the same command again to resume from the script's last checkpoint"
)


def mark_wrapper() -> None:
    """Record in the `MARKER_VARIABLE` file that the script has created a DDP wrapper."""
    if (marker := os.environ.get(MARKER_VARIABLE)) and os.path.exists(marker):
        Path(marker).write_bytes(b"DDP")
    record_imports()  # The user may edit the files while the script trains.


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The training settings of an `offbeat launch` job.

    Args:
        options: Other arguments of `distribute`.
        consensus_file: Where rank 0 saves the final consensus model.
        output: Where rank 0 records the job.
        shares_batches: Whether fast ranks take over the batches of slow ones.
        balance: How to divide each step's samples by speed, or None to leave them alone.
        keeps_ddp: Whether DDP itself trains, in place of `AllReduceSGD`.
    """

    method: Method
    options: dict[str, Any] = field(default_factory=dict[str, Any])
    consensus_file: Path | None = None
    output: Output | None = None
    shares_batches: bool = False
    balance: Balance | None = None
    keeps_ddp: bool = False

    def export(self, import_paths: Sequence[str] = ()) -> None:
        """Pass the settings to processes started from now on. `import_paths` locate the method."""
        # Pickle twice, so that the paths can be read before the method is imported.
        encoded = pickle.dumps((list(import_paths), pickle.dumps(self)))
        os.environ[SETTINGS_VARIABLE] = base64.b64encode(encoded).decode()
        os.environ[WORKER_SIZE_VARIABLE] = str(self.options.get("ranks_per_worker", ""))
        os.environ[KEEPS_DDP] = "1" if self.keeps_ddp else ""
        os.environ[SHARES_BATCHES] = "1" if self.shares_batches else ""
        os.environ[BALANCES_BATCHES] = "1" if self.balance else ""
        # Make Python run boot/sitecustomize.py at startup, which installs the hooks.
        paths = (str(Path(__file__).with_name("boot")), os.environ.get("PYTHONPATH"))
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))

    @staticmethod
    def from_environment() -> Settings:
        """Return the settings that an ancestor of this process exported."""
        import_paths, encoded = pickle.loads(base64.b64decode(os.environ[SETTINGS_VARIABLE]))
        sys.path += [path for path in import_paths if path not in sys.path]
        return pickle.loads(encoded)
