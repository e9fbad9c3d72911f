"""Draw a `Chart` with Matplotlib, at the size at which a paper prints it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import RendererAgg
from matplotlib.colors import LogNorm, Normalize
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.transforms import ScaledTranslation

from .colors import series_style, text_color_on
from .fitting import SpacedLabels, wrap
from .images import COLUMN_WIDTH, PAGE_WIDTH, PRINT_DPI, SCREEN_DPI, escape_label
from .model import Chart, Gap, Mark, Panel, Series, axis_label, position_text
from .numbers import is_wide
from .palette import GREY, Style
from .raster import draw_raster
from .style import paper_style, preferred, set_tick_sizes, text_scale, tick_scale

MISSING_LEGEND = "a seed failed or missed the target"
PARTIAL_LEGEND = "hollow: mean of the other seeds"
SEED_LEGEND = "thin line: one seed"
_NO_VALUE_COLOR = "#dddddd"
_CHARACTERS_PER_INCH = 16
_SLANTED_CHARS = 40
"""The longest line of a slanted tick label. A longer one could leave no room for the axes."""
_SYMBOL_ROW_INCHES = 0.07
_MIN_LEGEND_ENTRY_INCHES = 0.6
_EXISTING_AXES_CHARS = 44
"""The number of characters that `draw_on` assumes to fit across the user's axes."""

Handles = dict[str, Any]
"""Legend handles by label: of the series, or of `symbols` for failures, events and references."""


def draw(
    chart: Chart,
    figure: Figure | None = None,
    title: str = "",
    colors: Mapping[str, str] = {},
    *,
    legend: bool = True,
) -> Figure:
    """Return a figure with one pair of axes per panel, and by default a common legend.

    Args:
        figure: an empty figure of `offbeat.plot`, which follows the user's `rcParams`.
        colors: by the name of a series, or of a category of the only series.
    """
    panels, columns = _arrange_panels(chart)
    rows = math.ceil(len(panels) / columns)
    handles: Handles = {}
    symbols: Handles = {}
    first_axes: dict[tuple[str, str], Axes] = {}
    with paper_style(follows_user=figure is not None) as scale:
        size = chart.size or preferred("figure.figsize", None)
        width, height = size or (scale * side for side in _default_size(chart, rows, columns))
        # The number of 8-point characters that fit across a panel, and along its vertical axis.
        x_chars = max(12, int(_CHARACTERS_PER_INCH * (width / columns - 0.6 * scale)))
        y_chars = max(12, int(_CHARACTERS_PER_INCH * (height / rows - 0.4 * scale)))
        label_chars = [_fitting(chars, "axes.labelsize") for chars in (x_chars, y_chars)]
        title_chars = _fitting(x_chars, "axes.titlesize")
        tick_chars = math.ceil(x_chars / tick_scale("x"))
        figure = figure or Figure()
        figure.set_layout_engine("constrained")
        if title and len(panels) > 1:
            add_title(figure, title, width)
        for index, panel in enumerate(panels, 1):
            axes = figure.add_subplot(rows, columns, index)
            set_tick_sizes(axes)
            _set_title(axes, [title if len(panels) == 1 else "", panel.title], title_chars)
            _set_labels(axes, chart, panel, *label_chars)
            if chart.is_map:
                image = _draw_map(axes, chart, panel, tick_chars, symbols)
                if index == len(panels):  # All panels share one color bar.
                    text = axis_label(chart.value, log=panel.has_log_y)
                    label = wrap(text, label_chars[1] * rows)
                    bar = figure.colorbar(image, ax=figure.axes, label=label, aspect=25 * rows)
                    set_tick_sizes(bar.ax)
                    if panel.has_log_y:
                        _set_log_ticks(bar.ax.yaxis, *bar.ax.get_ylim())
                continue
            handles |= _draw_panel(axes, chart, panel, symbols, colors)
            _set_scales(axes, chart, panel, tick_chars)
            # Share the vertical scale with the first panel of the same quantity and group.
            shared = first_axes.setdefault((panel.y, panel.group), axes)
            if shared is not axes:
                axes.sharey(shared)
                axes.autoscale(axis="y")
                is_log = panel.has_log_y or (panel.log and shared.get_yscale() == "log")
                if is_log and not (panel.percent or panel.limits):
                    axes.set_yscale("log")  # Drops the ticks that suited only the first panel.
                    _set_log_ticks(axes.yaxis, *axes.get_ylim())
            if limits := panel.limits or chart.limits:
                axes.set_ylim(*limits)
        legend_lines = _add_legend(figure, handles | symbols, width) if legend else 0
        slanted = any(text.get_rotation() for text in figure.axes[0].get_xticklabels()[:1])
        # Add height for the legend and for slanted tick labels, unless the user chose the size.
        extra = 0.16 * legend_lines * text_scale("legend.fontsize")
        extra += 0.4 * rows * slanted * tick_scale("x")
    figure.set_size_inches(width, height if size else height + extra)
    return figure


def draw_on(
    axes: Axes,
    chart: Chart,
    title: str = "",
    colors: Mapping[str, str] = {},
    *,
    legend: bool = True,
) -> None:
    """Add a one-panel chart to existing axes, keeping their fonts and using unused styles."""
    (panel,) = chart.panels
    symbols: Handles = {}
    _set_title(axes, [title, panel.title], 80)
    if chart.is_map:
        image = _draw_map(axes, chart, panel, _EXISTING_AXES_CHARS, symbols)
        label = axis_label(chart.value, log=panel.has_log_y)
        axes.figure.colorbar(image, ax=axes, label=escape_label(label))
    else:
        styles_in_use = sum(artist.get_gid() == "series" for artist in axes.get_children())
        _draw_panel(axes, chart, panel, symbols, colors, styles_in_use)
        _set_scales(axes, chart, panel, _EXISTING_AXES_CHARS)
        if limits := panel.limits or chart.limits:
            axes.set_ylim(*limits)
    handles, names = axes.get_legend_handles_labels()
    if legend and (names or symbols):
        axes.legend([*handles, *symbols.values()], [*names, *symbols])
    _set_labels(axes, chart, panel, x_chars=80, y_chars=60)


def add_title(figure: Figure, title: str, width: float) -> None:
    """Add a title above all panels of a figure that will be `width` inches wide."""
    chars = _fitting(int(_CHARACTERS_PER_INCH * width) - 8, "figure.titlesize")
    figure.suptitle("\n".join(wrap(line, chars) for line in title.splitlines()))


def _fitting(chars: int, key: str) -> int:
    """Convert a number of 8-point characters to the size in an entry of `rcParams`."""
    return math.ceil(chars / text_scale(key))


def _default_size(chart: Chart, rows: int, columns: int) -> tuple[float, float]:
    """Return the width and height in inches for 8-point text, without the legend."""
    is_crowded = not chart.is_map and (len(chart.names) > 6 or _has_wide_categories(chart))
    gap_rows = max(sum(series.has_gaps for series in panel.series) for panel in chart.panels)
    is_crowded = is_crowded or gap_rows > 4
    width = PAGE_WIDTH if columns > 1 or is_crowded else COLUMN_WIDTH
    height = 3 if is_crowded and len(chart.panels) == 1 else 2.3 * rows
    return width, height + _SYMBOL_ROW_INCHES * gap_rows * rows


def _arrange_panels(chart: Chart) -> tuple[list[Panel], int]:
    """Return the panels in reading order, and the number of columns."""
    panels = chart.panels
    if _has_wide_categories(chart):
        return panels, 1
    # If there are two equal groups, such as measured and published, show them side by side.
    first_group = [panel for panel in panels if panel.group == panels[0].group]
    if 2 * len(first_group) == len(panels) and panels[: len(first_group)] == first_group:
        pairs = zip(first_group, panels[len(first_group) :], strict=True)
        return [panel for pair in pairs for panel in pair], 2
    # Use three columns if they fill every row. Keep two for maps with an x label, and if exactly
    # two panels show the first quantity.
    same_quantity = sum(panel.y == panels[0].y for panel in panels)
    is_triple = not (chart.is_map and chart.x) and len(panels) % 3 == 0 and same_quantity != 2
    return panels, 3 if is_triple else min(2, len(panels))


def _has_wide_categories(chart: Chart) -> bool:
    most = 3 if chart.kind == "interval" else 9  # The names of conditions are long.
    categories = [panel.positions for panel in chart.panels if chart.is_categorical(panel)]
    is_long = any(len(position_text(x)) > _SLANTED_CHARS for each in categories for x in each)
    return is_long or any(len(each) > most for each in categories)


def _set_title(axes: Axes, titles: Iterable[str], chars: int) -> None:
    if lines := [wrap(line, chars) for title in titles for line in title.splitlines()]:
        axes.set_title("\n".join(lines))


def _set_labels(axes: Axes, chart: Chart, panel: Panel, x_chars: int, y_chars: int) -> None:
    axes.set_xlabel(wrap(axis_label(chart.x, log=chart.has_log_x(panel)), x_chars))
    axes.set_ylabel(wrap(axis_label(panel.y, log=panel.has_log_y and not chart.is_map), y_chars))


def _add_legend(figure: Figure, handles: Handles, width: float) -> int:
    """Add a legend below the panels, and return its height in lines."""
    if not handles:
        return 0
    scaled_width = width / text_scale("legend.fontsize")
    chars = max(8, int(_CHARACTERS_PER_INCH * scaled_width) - 8)
    columns = min(len(handles), max(1, int(scaled_width / _MIN_LEGEND_ENTRY_INCHES)))
    # Use the most columns that fit at every resolution, because font hinting changes text widths.
    renderers = [RendererAgg(1, 1, dpi) for dpi in (figure.dpi, SCREEN_DPI, PRINT_DPI)]
    while True:
        labels = [wrap(name, chars) for name in handles]
        legend = figure.legend(handles.values(), labels, loc="outside lower center", ncols=columns)
        needed = max(legend.get_window_extent(each).width / each.dpi for each in renderers)
        if needed <= width or (columns == 1 and chars <= 12):
            break
        legend.remove()
        if columns > 1:
            columns -= 1
        else:
            chars -= 4
    # Find the tallest column. Matplotlib fills each column before the next.
    line_counts = [label.count("\n") + 1 for label in labels]
    return max(map(sum, np.array_split(line_counts, columns)))


def _range_of_means(panels: Iterable[Panel]) -> tuple[float, float]:
    means = [mark.mean for panel in panels for series in panel.series for mark in series.marks]
    finite = list(filter(math.isfinite, means))
    return min(finite, default=0), max(finite, default=1)


def _set_category_ticks(axes: Axes, values: list[Any], x_chars: int) -> None:
    """Label the x-axis with categories, slanted if they do not fit in `x_chars` characters."""
    labels = list(map(position_text, values))
    wrapped = [wrap(text, max(1, x_chars // max(1, len(labels)))) for text in labels]
    longest = max((len(line) for text in wrapped for line in text.split("\n")), default=0)
    slanted: Any = {"rotation": 35, "ha": "right"} if longest * len(labels) > x_chars else {}
    if slanted:
        wrapped = [wrap(text, _SLANTED_CHARS) for text in labels]
    axes.set_xticks(range(len(labels)), wrapped, **slanted)


def _draw_panel(
    axes: Axes,
    chart: Chart,
    panel: Panel,
    symbols: Handles,
    colors: Mapping[str, str],
    offset: int = 0,
) -> Handles:
    """Draw a panel's series and return their legend handles. Other handles go into `symbols`.

    `offset` is the index of the first style to use.
    """
    positions, categorical = panel.positions, chart.is_categorical(panel)
    uses_bars = _uses_bars(chart, panel)
    slot_width = (0.8 if uses_bars else 0.5) / max(1, len(panel.series))
    handles: Handles = {}
    cross_rows = 0
    for slot, series in enumerate(panel.series):
        if not (marks := chart.marks_of(panel, series)):
            continue
        index = offset + chart.names.index(series.name)
        style = series_style(index, colors.get(position_text(series.name)))
        # Prepend a space, because Matplotlib omits labels that start with an underscore.
        name = f" {series.label}" if series.label.startswith("_") else series.label
        x = np.array([positions.index(m.x) if categorical else m.x for m in marks], dtype=float)
        if chart.has_categories:  # Put the series side by side within each category.
            x += (slot - (len(panel.series) - 1) / 2) * slot_width
            axes.set_xlim(-0.5, len(positions) - 0.5)
        bar_width = slot_width if uses_bars else None
        handle = _draw_marks(axes, chart, panel, marks, x, index, style, bar_width)
        for k, mark in enumerate(marks if chart.names == [""] else ()):
            if color := colors.get(position_text(mark.x)):  # Cover the mark in its own color.
                own = series_style(index, color)
                _draw_marks(axes, chart, panel, [mark], x[k : k + 1], index, own, bar_width)
        if any(mark.is_partial for mark in marks) and chart.kind != "curve":
            symbols[PARTIAL_LEGEND] = Line2D([], [], ls="", marker="s", color=GREY, mfc="white")
        if chart.kind == "paired":
            symbols[SEED_LEGEND] = Line2D([], [], color=GREY, linewidth=0.5)
        handle.set_label(wrap(name, _EXISTING_AXES_CHARS))
        # Tag one artist per series, which `draw_on` counts to find the styles in use.
        (handle[0] if isinstance(handle, tuple) else handle).set_gid("series")
        if name:
            handles[name] = handle
        x_of = dict(zip((mark.x for mark in marks), x, strict=True))
        # Points and bars get rings around their events, since a marker would hide a cross.
        _mark_events(axes, series, style, symbols, x_of, rings=chart.kind != "curve")
        # Put a cross above the axes wherever a seed has no value, in one row per series.
        missing = {x_of[m.x]: m for m in marks if math.isnan(m.mean) or m.is_partial}
        if missing and chart.kind != "curve":
            symbols |= _mark_missing(axes, chart, missing, style, cross_rows)
            # Bars are offset sideways, so their crosses can share a row.
            cross_rows += not chart.has_categories
            title = axes.get_title(mpl.rcParams["axes.titlelocation"])
            axes.set_title(title, pad=12 + 6 * cross_rows)  # Above the crosses.
    for k, (name, height) in enumerate(panel.references.items()):
        dashes = (6, 3, *(1, 3) * k)  # Each further line has one more dot.
        if math.isnan(height):
            symbols[name] = Line2D([], [], ls="")
        else:
            color = preferred("text.color", "#333333")
            symbols[name] = axes.axhline(height, color=color, ls=(0, dashes), linewidth=0.7)
    return handles


def _uses_bars(chart: Chart, panel: Panel) -> bool:
    """Return whether to draw bars. Close means are drawn as points, since bars start at zero."""
    low, high = _range_of_means(other for other in chart.panels if other.y == panel.y)
    are_within_factor_two = high / 2 > 0 and low > high / 2
    return chart.kind == "bar" and not are_within_factor_two


def _draw_marks(
    axes: Axes,
    chart: Chart,
    panel: Panel,
    marks: list[Mark],
    x: Any,
    index: int,
    style: Style,
    bar_width: float | None,
) -> Any:
    """Draw the `index`-th series at `x`, and return its legend handle.

    A mark for which only some seeds have a value is left out of a curve, and is otherwise hollow.
    """
    y, band = np.array([m.mean for m in marks]), np.array([*map(panel.band, marks)]).T
    error = np.nan_to_num(abs(band - y))
    partial = np.array([mark.is_partial for mark in marks])
    complete_y = np.where(partial, np.nan, y)
    handle: Any
    if chart.kind == "curve":
        # Stagger the markers of the series, so that they stay visible where curves overlap.
        every = (0.04 * (index % 5 + 1), 0.22)
        marker: Any = {"marker": style.marker, "markevery": every if len(x) > 3 else 1}
        marker = marker if len(chart.names) > 2 or len(x) == 1 else {}
        (handle,) = axes.plot(x, complete_y, **_line_options(style), **marker)
        axes.fill_between(x, band[0], band[1], ~partial, color=style.color, alpha=0.18, lw=0)
    elif bar_width is not None:
        hatch = ("", "////", "....", "xxxx", "\\\\\\\\")[index % 5]
        fill: Any = {"color": style.color, "edgecolor": "white", "hatch": hatch, "lw": 0}
        handle = axes.bar(x, np.nan_to_num(y), bar_width, yerr=error, error_kw={"lw": 0.8}, **fill)
        for k in np.flatnonzero(partial):
            handle[k].set(facecolor="white", edgecolor=style.color, linewidth=1)
    else:
        line: Any = _line_options(style) | ({} if chart.kind == "line" else {"linestyle": "none"})
        spread = error if error.any() else None
        if chart.kind == "paired":
            axes.plot(x, [m.values for m in marks], color=style.color, linewidth=0.5, alpha=0.4)
            spread, line = None, line | {"markersize": 5}
        if chart.kind == "interval":  # An estimate need not lie within its interval.
            axes.vlines(x, *np.transpose([m.band for m in marks]), colors=style.color, lw=1)
            spread = None
        handle = axes.errorbar(x, complete_y, spread, marker=style.marker, elinewidth=0.8, **line)
        axes.plot(x[partial], y[partial], style.marker, color=style.color, mfc="white")
    return handle


def _line_options(style: Style) -> dict[str, Any]:
    return {"color": style.color, "linestyle": (0, style.dashes) if style.dashes else "-"}


def _mark_missing(
    axes: Axes, chart: Chart, marks: dict[float, Mark], style: Style, row: int
) -> Handles:
    """Draw the symbols of marks, given by coordinate, in a row above the axes."""
    default = "no estimate; see the table" if chart.kind == "interval" else MISSING_LEGEND
    by_cause: dict[tuple[str, str], list[float]] = {}
    for x, mark in marks.items():
        cause = (mark.note, mark.symbol) if isinstance(mark, Gap) else (default, "x")
        by_cause.setdefault(cause, []).append(x)
    shift = ScaledTranslation(0, _SYMBOL_ROW_INCHES * (row + 1), axes.figure.dpi_scale_trans)
    look: Any = {"transform": axes.get_xaxis_transform() + shift, "clip_on": False, "ls": ""}
    for (_, symbol), places in by_cause.items():
        axes.plot(places, np.ones(len(places)), marker=symbol, color=style.color, **look)
    axes.update_datalim([(x, 1) for x in marks], updatey=False)
    return {note: Line2D([], [], ls="", marker=symbol, color=GREY) for note, symbol in by_cause}


def _mark_events(
    axes: Axes, series: Series, style: Style, symbols: Handles, x_of: dict[Any, Any], *, rings: bool
) -> None:
    """Draw a series' events. `x_of` maps each mark's position to its coordinate."""
    for event in series.events:
        look: Any = {"marker": "x", "ms": 6, "mew": 1.5, "ls": ""}
        look |= {"marker": "o", "ms": 9, "mew": 0.8, "mfc": "none"} if rings else {}
        axes.plot(x_of.get(event.x, event.x), event.mean, color=style.color, clip_on=False, **look)
        symbols[event.note] = Line2D([], [], color=GREY, **look)


def _set_scales(axes: Axes, chart: Chart, panel: Panel, x_chars: int) -> None:
    """Set the scale, ticks and grid of both axes."""
    positions = panel.positions
    if panel.has_log_y:
        axes.set_yscale("log")
        _set_log_ticks(axes.yaxis, *(panel.limits or (axes.dataLim.minposy, axes.dataLim.y1)))
    if panel.percent:
        axes.yaxis.set_major_formatter(lambda value, _: f"{100 * value:.10g}%")
    if chart.is_categorical(panel):
        _set_category_ticks(axes, positions, x_chars)
    else:
        _set_numeric_x(axes, chart, panel, x_chars)
    alike = (each for each in chart.panels if each.y == panel.y)
    if all(math.isnan(m.mean) for each in alike for series in each.series for m in series.marks):
        axes.set_yticks([])  # No panel has a value of this quantity.
    axes.set_axisbelow(preferred("axes.axisbelow", True))
    if not mpl.rcParams["axes.grid"]:
        alpha, linewidth = preferred("grid.alpha", 0.3), preferred("grid.linewidth", 0.6)
        axes.grid(axis="y", alpha=alpha, linewidth=linewidth)


def _set_numeric_x(axes: Axes, chart: Chart, panel: Panel, x_chars: int) -> None:
    """Set the scale and ticks of a horizontal axis that has numbers instead of categories."""
    positions = panel.positions
    if chart.has_log_x(panel):
        positive = [x for x in positions if 0 < x < math.inf]
        if chart.kind == "curve" or not any(x <= 0 for x in positions):
            axes.set_xscale("log")
            _set_log_ticks(axes.xaxis, min(positive), max(positive))
        else:
            # Show zero with a linear part that ends at the first tick, so that none overlap.
            decade = 10.0 ** math.floor(math.log10(min(positive)))
            linear = min(positive) if chart.discrete else decade
            axes.set_xscale("symlog", linthresh=linear, linscale=0.3)
    else:
        axes.locator_params(axis="x", nbins=max(3, x_chars // 7))
        if max(filter(math.isfinite, positions), default=0) >= 1e4:
            axes.xaxis.set_major_formatter(ticker.EngFormatter(sep=""))
    if has_own_ticks := chart.discrete and len(positions) <= 10:
        axes.set_xticks(positions, list(map(position_text, positions)))
        axes.xaxis.set_minor_locator(ticker.NullLocator())
        if sum(len(position_text(x)) + 1 for x in positions) > x_chars:
            axes.tick_params(axis="x", labelrotation=45)
    if has_own_ticks or chart.has_log_x(panel):  # These ticks can be arbitrarily close.
        axes.xaxis.set_major_formatter(SpacedLabels(axes.xaxis.get_major_formatter()))


def _set_log_ticks(axis: Any, low: float, high: float) -> None:
    """Label a logarithmic axis with plain numbers, unless it spans many decades."""
    axis.set_minor_formatter(ticker.NullFormatter())
    if high < 100 * low or (low >= 1e-3 and high < 1e5):
        axis.set_major_formatter("{x:g}")
    if high < 100 * low:  # Powers of ten would give too few ticks, so add some between them.
        steps = ticker.LogLocator(subs=(1, 3) if high > 20 * low else (1, 2, 5))
        axis.set_major_locator(steps if high > 5 * low else ticker.MaxNLocator(5))


def _draw_dots(
    axes: Axes, chart: Chart, panel: Panel, x_chars: int, norm: Normalize, symbols: Handles
) -> Any:
    """Draw each mark at the height that names its series, with a cross if it lacks a value."""
    columns = panel.positions
    is_categorical = chart.is_categorical(panel)
    dots: list[tuple[Any, Any, float]] = []
    for series in panel.series:
        y = escape_label(series.name) if isinstance(series.name, str) else series.name
        for mark in series.marks:
            x = columns.index(mark.x) if is_categorical else mark.x
            if math.isnan(mark.mean) or mark.is_partial:
                (symbols[MISSING_LEGEND],) = axes.plot([x], [y], "x", color=GREY)
            else:
                dots.append((x, y, mark.mean))
        for event in series.events:
            x = columns.index(event.x) if is_categorical else event.x
            (symbols[event.note],) = axes.plot([x], [y], "o", ms=9, color=GREY, mfc="none")
    x, y, means = ([dot[k] for dot in dots] for k in range(3))
    image = axes.scatter(x, y, 30, means, norm=norm, edgecolors="black", linewidths=0.4)
    if is_categorical:
        _set_category_ticks(axes, columns, int(0.8 * x_chars))
    else:
        _set_numeric_x(axes, chart, panel, int(0.8 * x_chars))
    heights = [s.name for s in panel.series if s.marks and not isinstance(s.name, str)]
    if is_wide(heights):
        axes.set_yscale("log")
        axes.set_ylabel(axis_label(axes.get_ylabel(), log=True))
        _set_log_ticks(axes.yaxis, min(heights), max(heights))
    return image


def _draw_map(axes: Axes, chart: Chart, panel: Panel, x_chars: int, symbols: Handles) -> Any:
    """Draw a heat map or contour plot, and return the artist to pass to `colorbar`."""
    low, high = chart.limits or _range_of_means(chart.panels)
    axes.grid(False)  # Its lines would cross the numbers in the cells.
    if chart.kind == "raster":
        return draw_raster(axes, chart, panel, high)
    norm = LogNorm(low, high) if panel.has_log_y and low > 0 else Normalize(low, high)
    if chart.kind == "dots":
        return _draw_dots(axes, chart, panel, x_chars, norm, symbols)
    rows, columns, cells = panel.grid()
    values = np.full((len(rows), len(columns)), math.nan)
    for cell, mark in cells.items():
        values[cell] = math.nan if mark.is_partial else mark.mean
    if chart.kind == "contour":
        levels = ticker.MaxNLocator(20).tick_values(low, high)
        return axes.contourf(columns, rows, values, levels=levels)
    digits = 2 if len(columns) > 7 else 3
    for (row, column), mark in cells.items():
        mean = values[row, column]
        text = f"{mean:,.0f}" if 10**digits - 0.5 <= abs(mean) < 1e6 else f"{mean:#.{digits}g}"
        text = escape_label(mark.note) if math.isnan(mean) else text.rstrip(".")
        if math.isnan(mean) and mark.has_diverged:
            symbols["div.: diverged"] = Patch(color=_NO_VALUE_COLOR)
        color = text_color_on(norm(mean)) if math.isfinite(mean) else "black"
        axes.text(column, row, text, ha="center", va="center", color=color, fontsize="small")
    dot: Any = {"marker": "o", "color": "black", "mfc": "white", "mew": 0.6, "ls": ""}
    for series in panel.series:
        for event in series.events:  # Put a dot in the corner of the cell.
            axes.plot(columns.index(event.x) + 0.35, rows.index(series.name) + 0.33, **dot)
            symbols[event.note] = Line2D([], [], **dot)
    _set_category_ticks(axes, columns, int(0.8 * x_chars))  # The color bar takes the rest.
    axes.set_yticks(range(len(rows)), [wrap(position_text(row), _SLANTED_CHARS) for row in rows])
    axes.set_facecolor(_NO_VALUE_COLOR)
    edges = [np.arange(count + 1) - 0.5 for count in (len(columns), len(rows))]
    return axes.pcolormesh(*edges, values, norm=norm)
