"""Template rendering and chart embedding for all self-contained HTML reports."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from importlib.resources import files
from pathlib import Path
from typing import Any

from jinja2 import ChoiceLoader, Environment, PackageLoader, StrictUndefined
from markupsafe import Markup
from plotly.offline import get_plotlyjs

from ...charts.interactive import plotly_figure
from ...charts.model import Chart
from ...util.files import write_text
from ...util.version import __version__

_PACKAGE = "offbeat.report.html"


def render_template(
    package: str, name: str, filters: Mapping[str, Callable[..., Any]] = {}, **context: Any
) -> str:
    """Render a template from a package's assets. HTML pages extend document.html.jinja."""
    environment = Environment(
        loader=ChoiceLoader([PackageLoader(each, "assets") for each in (package, _PACKAGE)]),
        autoescape=not name.endswith(".md"),
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=StrictUndefined,
    )
    environment.filters.update(filters)
    return environment.get_template(name).render(
        context, version=__version__, asset=_asset, plotly=lambda: Markup(get_plotlyjs())
    )


def write_document(package: str, path: Path, **context: Any) -> Path:
    """Render a package's assets/page.html.jinja to `path`."""
    text = render_template(package, "page.html.jinja", **context)
    write_text(path, text)
    return path


def _asset(name: str) -> Markup:
    return Markup(files(_PACKAGE).joinpath("assets", name).read_text("utf-8"))


def embed(chart: Chart) -> Markup:
    """Return the HTML of an interactive chart."""
    config = {"displaylogo": False, "responsive": True, "showSendToCloud": False}
    figure = json_in_html(plotly_figure(chart) | {"config": config})
    script = "<script>Plotly.newPlot(document.currentScript.previousElementSibling, {})</script>"
    return Markup("<div></div>" + script).format(figure)


def json_in_html(data: Any) -> Markup:
    """Return JSON that is escaped for use inside a `<script>` element."""
    text = json.dumps(data, allow_nan=False, separators=(",", ":"))
    return Markup(text.replace("<", "\\u003c").replace(">", "\\u003e").replace("&", "\\u0026"))
