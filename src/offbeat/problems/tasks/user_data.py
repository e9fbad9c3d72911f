"""Versioned splitting and encoding, shared by the problems for tables and image folders.

The rules by which `CSV` and `ImageFolder` read and split files have changed between releases. A
saved run records its *data version*, and `Experiment` applies it with `_as_version`, so that a
resumed run sees exactly the data that it started with.
"""

import copy
from dataclasses import dataclass, field
from typing import Self

from offbeat.problems.data_versions import DataVersion
from offbeat.problems.holdout import hold_out
from offbeat.problems.samples import Samples
from offbeat.util.fields import DERIVED, Default

TEST_FRACTION = 0.2


@dataclass(frozen=True, kw_only=True)
class UserData:
    """A mixin for problems whose split and encoding are versioned."""

    # Experiments save this as `data_version`, which also covers problems made by a function.
    # The default is the last version that changed how the class reads its files.
    _version: DataVersion = field(default=2, repr=False)
    _is_saved: bool = field(default=False, repr=False, compare=False, metadata=DERIVED)

    @property
    def _data_version(self) -> DataVersion:
        return self._version

    def _as_version(self, version: DataVersion) -> Self:
        """Return this problem, or a copy that follows the rules of an earlier `version`."""
        if self._version <= version:
            return self
        old = copy.copy(self)  # `dataclasses.replace` would lose `Problem.made_by`.
        # A batch size of type `Default` may be lowered for small data, which version 1 never did.
        if version == 1:
            vars(old).update({k: int(v) for k, v in vars(self).items() if isinstance(v, Default)})
        vars(old).update(_version=version)
        return old

    def _hold_out[S: Samples](self, split: S, fraction: float) -> tuple[S, S]:
        return hold_out(split, fraction, shuffle=self._version > 1)
