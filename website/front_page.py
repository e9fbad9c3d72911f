"""`python -m website.front_page` runs the README's examples, and draws its picture."""

import re
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.patches import Patch

import offbeat
from offbeat.charts.images import STYLE
from offbeat.report.plots import COMPUTING, TRANSFERRING, WAITING, draw_timeline

from .paths import DOCS, ROOT

TITLES = {"AllReduceSGD": "All-reduce", "AsyncSGD": "Asynchronous SGD"}
COLORS = {"computing": COMPUTING, "waiting": WAITING, "sending": TRANSFERRING}
TIMELINE_SECONDS = 0.1


def draw(comparison: offbeat.Comparison) -> Figure:
    """Return the first seed's timelines beside the curves of all seeds."""
    figure = Figure(figsize=(8.4, 2.9), layout="constrained")
    *timelines, curves = figure.subplots(1, 3, width_ratios=[1, 1, 1.25])
    for axes, (name, title) in zip(timelines, TITLES.items(), strict=True):
        draw_timeline(axes, comparison.runs[name][0], TIMELINE_SECONDS)
        axes.set(title=title, xlabel="simulated time (ms)")
    handles = [Patch(color=color, label=label) for label, color in COLORS.items()]
    figure.legend(handles=handles, loc="outside lower left", ncols=len(handles))
    offbeat.plot(comparison, "accuracy", ax=curves, xscale="log")
    return figure


if __name__ == "__main__":
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.S)
    names: dict[str, Any] = {"__name__": "__main__"}
    exec("\n".join(blocks), names)
    with mpl.rc_context(STYLE):
        draw(names["result"]).savefig(DOCS / "images" / "front-page.png", dpi=170)
