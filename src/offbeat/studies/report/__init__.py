"""The files that present a study's results.

Start with `page.py`.
"""

from .page import write_report

__all__ = ["write_report"]
