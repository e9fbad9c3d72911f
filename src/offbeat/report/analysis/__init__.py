"""The table, files and HTML report of `offbeat analyze`."""

from .page import write_page
from .results import Results

__all__ = ["Results", "write_page"]
