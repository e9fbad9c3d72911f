"""The journals of real runs."""

from .format import Format

JOURNAL = Format(version=3, first=2)
"""Version 2 has the same layout. It marked the training rules of releases up to 0.2."""
