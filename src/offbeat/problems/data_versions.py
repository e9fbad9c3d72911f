"""The versions of the rules by which problems split and encode their data."""

from typing import Literal

DataVersion = Literal[1, 2, 3, 4, 5, 6]
"""The rules for splitting and encoding. A saved model needs those that it was trained with."""
ALL_OF_TRAIN: DataVersion = 4
"""The version of the runs of a `Supervised` without `validation` that hold nothing out."""
FAIR_HOLD_OUT: DataVersion = 5
"""The version of the runs of a `Supervised` that hold out a shuffled fraction."""
CLEAN_DATA: DataVersion = 6
"""The version of the runs that hold out images with the transform of `test`, or read CRLF as LF."""
LATEST_VERSION: DataVersion = 6
