"""Self-contained HTML reports of one or more runs."""

from .page import write_report
from .sources import find_runs

__all__ = ["find_runs", "write_report"]
