"""The table and the HTML report of `offbeat plan`.

Start with `text.py`.
"""

from .page import write_page

__all__ = ["write_page"]
