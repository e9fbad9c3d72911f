"""Draw when each node computes, waits and sends in a simulation, as SVG for both color themes."""

from offbeat import Method
from offbeat.core.trace import Trace

from .simulations import WORKERS, milliseconds, short_run

WIDTH, LEFT, ROW, BAR = 720, 104, 36, 16
# Media queries see the width of the image, so the text stays legible on a phone.
STYLE = """\
text { font: 14px system-ui, sans-serif; fill: #737b87; dominant-baseline: central }
.title { font-weight: 700; font-size: 16px }
.number { font-size: 12px; text-anchor: middle }
.inside { fill: #fff }
.compute { fill: #2b83c4 }
.wait { fill: #e69f00; opacity: 0.4 }
.reduce { fill: #009e73 }
.server { fill: #737b87; opacity: 0.12 }
.axis, .message { stroke: #737b87; fill: none }
.message { marker-end: url(#head) }
@media (max-width: 480px) { text { font-size: 21px } .title { font-size: 23px }
  .number { font-size: 16px } .message { stroke-width: 1.4 } }"""
HEAD = (
    '<marker id="head" viewBox="0 0 6 6" refX="6" refY="3" markerWidth="5.5" markerHeight="5.5" '
    'orient="auto"><path d="M0 0L6 3L0 6z" fill="#737b87"/></marker>'
)
LEGEND = {"compute": "Compute", "wait": "Wait", "reduce": "All-reduce", "message": "Message"}


def _text(x: float, y: float, text: object, style: str = "") -> str:
    return f'<text class="{style}" x="{x:.1f}" y="{y:.1f}">{text}</text>'


def _bar(start: float, end: float, y: float, style: str, height: float = BAR) -> str:
    size = f'width="{max(end - start - 1, 1.5):.1f}" height="{height}"'
    return f'<rect class="{style}" x="{start:.1f}" y="{y - height / 2:.1f}" {size} rx="2"/>'


def _line(x1: float, y1: float, x2: float, y2: float, style: str) -> str:
    return f'<path class="{style}" d="M{x1:.1f} {y1:.1f}L{x2:.1f} {y2:.1f}"/>'


def _staleness(method: Method, trace: Trace) -> dict[tuple[int, int], int]:
    """Return the largest staleness of each step of the shared model, by node and time."""
    found: dict[tuple[int, int], int] = {}
    for node, at, staleness in trace.steps[["node", "at_ns", "staleness"]].tolist():
        if node >= WORKERS or method.shares_parameters:
            found[node, at] = max(staleness, found.get((node, at), 0))
    return found


def _rows(method: Method, top: float, length: int) -> tuple[list[str], float]:
    """Return the shapes of the first `length` milliseconds, and where they end vertically."""
    trace, limit = short_run(method).trace, length * 10**6
    workers = list(range(WORKERS))
    # With the server in the middle, no message crosses more than one row.
    nodes = workers[:2] + [WORKERS] * method.server_count + workers[2:]
    y = {node: top + ROW * (row + 0.5) for row, node in enumerate(nodes)}

    def x(nanoseconds: int) -> float:
        return LEFT + (WIDTH - LEFT) * min(nanoseconds / limit, 1)

    shapes = [_text(0, y[n], f"Worker {n}" if n in workers else "Server") for n in nodes]
    shapes += [_bar(LEFT, WIDTH, y[n], "server") for n in nodes if n not in workers]
    for style, table in (("wait", trace.waits), ("compute", trace.gradients)):
        for node, start, end in table[["node", "start_ns", "end_ns"]].tolist():
            if node in workers and start < min(end, limit):
                shapes.append(_bar(x(start), x(end), y[node], style))
    columns = ["source", "to", "kind", "start_ns", "end_ns"]
    for source, to, kind, start, end in trace.messages[columns].tolist():
        if trace.kinds[kind] == "all_reduce":
            shapes += [_bar(x(start), x(end), y[source], "reduce", BAR + 6)] * (start < limit)
        elif end <= limit:
            edge = BAR / 2 if y[to] > y[source] else -BAR / 2
            shapes.append(_line(x(start), y[source] + edge, x(end), y[to] - edge, "message"))
    free = dict.fromkeys(nodes, 0.0)  # Numbers move to the right instead of overlapping.
    for (node, at), staleness in _staleness(method, trace).items():
        shift, style = (10, "number inside") if node in workers else (0, "number")
        half = 2 + 4 * len(str(staleness))
        middle = max(x(at) - shift, free[node] + half)
        free[node] = middle + half
        if at < limit and free[node] < WIDTH:
            shapes.append(_text(middle, y[node], staleness, style))
    return shapes, top + ROW * len(nodes)


def _footer(top: float, length: int, drawn: str) -> list[str]:
    """Return the time axis, and a legend for the styles that occur in `drawn`."""
    shapes = [_line(LEFT, top, WIDTH, top, "axis")]
    for time in range(0, length, length // 3):
        x = LEFT + (WIDTH - LEFT) * time / length
        shapes += [_line(x, top, x, top + 5, "axis"), _text(x, top + 18, f"{time} ms")]
    x, y = LEFT, top + 50
    for style, name in LEGEND.items():
        if f'class="{style}"' in drawn:
            is_line = style == "message"
            shapes.append(_line(x, y, x + 22, y, style) if is_line else _bar(x, x + 22, y, style))
            shapes.append(_text(x + 28, y, name))
            x += 56 + 11 * len(name)
    return shapes


def timeline(panels: dict[str, Method]) -> str:
    """Return an image with one timeline per method, each below its title, if that is not empty."""
    length = max(map(milliseconds, panels.values()))
    shapes, top = [], 0.0
    for title, method in panels.items():
        if title:
            shapes.append(_text(0, top + 14, title, "title"))
            top += 28
        rows, top = _rows(method, top, length)
        shapes += rows
        top += 8
    shapes += _footer(top, length, "".join(shapes))
    size = f'width="{WIDTH}" height="{top + 66:g}" viewBox="0 0 {WIDTH} {top + 66:g}"'
    start = f'<svg xmlns="http://www.w3.org/2000/svg" {size}>\n<style>\n{STYLE}\n</style>'
    return "\n".join([start, HEAD, *shapes, "</svg>\n"])
