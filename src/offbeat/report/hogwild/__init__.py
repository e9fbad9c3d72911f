"""Tables, plots and the HTML report of `offbeat hogwild`.

Start with `table.py`.
"""

from .page import write_page, write_pages
from .table import print_outcomes

__all__ = ["print_outcomes", "write_page", "write_pages"]
