"""Config and cluster files. A step gets the settings."""

from .format import Format

CONFIG = Format(version=1)
