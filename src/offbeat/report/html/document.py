"""The shared setup of self-contained pages that consist of tables and Plotly figures."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path
from typing import Any

import plotly.graph_objects as go
from jinja2 import ChoiceLoader, Environment, PackageLoader, StrictUndefined
from markupsafe import Markup
from plotly.offline import get_plotlyjs

from ...util.files import whole
from ...util.version import __version__

INK, GRID = "#808891", "rgba(128, 136, 145, 0.25)"
"""Readable on a light page and on a dark one."""
COLORS = ("#0072B2", "#D55E00", "#009E73", "#AA4499", "#E69F00", "#56B4E9", "#8B5E3C", "#777777")
DASHES = ("solid", "dash", "dot")
_PACKAGE = "offbeat.report.html"


def write_document(package: str, path: Path, **context: Any) -> Path:
    """Render a package's assets/page.html.jinja, which extends document.html.jinja, to `path`."""
    environment = Environment(
        loader=ChoiceLoader([PackageLoader(name, "assets") for name in (package, _PACKAGE)]),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=StrictUndefined,
    )
    text = environment.get_template("page.html.jinja").render(
        context,
        version=__version__,
        css=Markup(files(_PACKAGE).joinpath("assets", "report.css").read_text("utf-8")),
        plotly=Markup(get_plotlyjs()),
    )
    with whole(path) as part:
        part.write_text(text, encoding="utf-8")
    return path


def line_style(index: int) -> dict[str, Any]:
    """Return the Plotly style of a figure's `index`-th line."""
    cycle, color = divmod(index, len(COLORS))
    return {"color": COLORS[color], "dash": DASHES[cycle % len(DASHES)], "width": 2}


def embed(figure: go.Figure) -> Markup:
    """Apply the page's style to a figure and return its HTML."""
    figure.update_xaxes(gridcolor=GRID, zeroline=False)
    figure.update_yaxes(gridcolor=GRID, zeroline=False)
    figure.update_layout(
        paper_bgcolor="rgba(0,0,0,0)",
        plot_bgcolor="rgba(0,0,0,0)",
        font={"color": INK, "size": 12},
        margin={"l": 58, "r": 14, "t": 10, "b": 44},
    )
    config = {"displaylogo": False, "responsive": True, "showSendToCloud": False}
    return Markup(figure.to_html(full_html=False, include_plotlyjs=False, config=config))
