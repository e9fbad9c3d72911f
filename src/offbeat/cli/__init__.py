"""The command line.

Start with `main.py`.
"""

from .main import main

__all__ = ["main"]
