"""The directories of sweeps and comparisons. A step gets the manifest."""

from .format import Format

GRID = Format(version=1)
SCRIPT_COMPARISON = Format(version=1)
