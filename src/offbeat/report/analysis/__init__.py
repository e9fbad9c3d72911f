"""`offbeat.analyze`, and the table, files and HTML report of its results.

Start with `measuring.py`.
"""

from .measuring import analyze
from .page import write_page
from .results import Results

__all__ = ["Results", "analyze", "write_page"]
