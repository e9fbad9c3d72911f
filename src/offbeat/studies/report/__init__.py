"""The files that present a study's results."""

from .page import write_report

__all__ = ["write_report"]
