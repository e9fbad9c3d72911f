"""The titles, colors and `rcParams` of `offbeat.plot`."""

import itertools

import matplotlib as mpl
import pytest
from matplotlib import pyplot, style
from matplotlib.colors import to_hex
from matplotlib.figure import Figure

import offbeat
from offbeat.charts.palette import COLORS
from offbeat.methods import SGD
from offbeat.testing import simulated, small_experiment
from tests.support.curves import with_losses
from tests.support.sweeps import made_up_sweep

RED, BLACK = "#ff0000", "#000000"
GRID = made_up_sweep(
    {"delay": [0, 4], "optimizer.lr": [0.1, 1]}, lambda delay, lr: {"loss": 1 + delay + lr}
)


@pytest.fixture(scope="module")
def runs():
    base = simulated(small_experiment(SGD(), workers=1, steps=2))
    return {"a": with_losses(base, [4, 2, 1]), "b": with_losses(base, [4, 3, 3])}


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


def line_colors(figure):
    return [to_hex(line.get_color()) for line in figure.axes[0].lines]


def font_sizes(figure):
    axes = figure.axes[0]
    texts = axes.xaxis.label, axes.get_xticklabels()[-1], figure.legends[0].get_texts()[0]
    return [text.get_fontsize() for text in texts]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"colors": ["red", (0, 0, 0)]}, [RED, BLACK]),
        ({"colors": (1, 0, 0)}, [RED, RED]),
        ({"colors": {"b": "red"}}, [COLORS[0].lower(), RED]),
        ({"colors": {"a": "k", "Second": "r"}, "labels": ["First", "Second"]}, [BLACK, RED]),
        ({"colors": {"A": "red"}, "labels": ["A, slow", "A, fast"]}, [RED, RED]),
    ],
)
def test_colors_are_given_in_order_or_by_name(runs, options, expected):
    assert line_colors(offbeat.plot(runs, **options)) == expected
    assert line_colors(offbeat.plot(runs, ax=Figure().subplots(), **options)) == expected


def test_each_bar_can_have_its_own_color(runs):
    bars = offbeat.plot(runs, "final-loss", colors=["red", "black"]).axes[0].patches
    on_top = {bar.get_height(): to_hex(bar.get_facecolor()) for bar in bars}
    assert on_top == {1: RED, 3: BLACK}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"colors": ["r", "g", "b"]}, "expected 2 colors, for lr 0.1, lr 1; got 3"),
        ({"colors": {"c": "r"}}, "no series is named 'c'; choose from lr 0.1, lr 1"),
        ({"colors": ["r", "rouge"]}, "colors has 'rouge'"),
        ({"colors": ["r"], "kind": "heatmap"}, "has a color scale; remove colors"),
        ({"colors": ["r"], "kind": "timeline"}, "a timeline takes only"),
    ],
)
def test_colors_that_do_not_fit_are_refused_before_a_figure_opens(options, message):
    with pytest.raises(ValueError, match=message):
        offbeat.plot(GRID, **options)
    assert not pyplot.get_fignums()


def test_the_title_is_above_the_only_panel_or_above_all(runs):
    assert offbeat.plot(runs, title="T").axes[0].get_title() == "T"
    figure = offbeat.plot(runs, ["loss", "f1"], title="T")
    assert (figure.get_suptitle(), figure.axes[0].get_title()) == ("T", "")
    left, right = Figure().subplots(1, 2)
    offbeat.plot(runs, title="T", ax=right)
    assert (left.get_title(), right.get_title()) == ("", "T")


@pytest.mark.parametrize(("size", "scale"), [(10, 1), (16, 2), (6, 0.75)])
def test_text_and_the_default_size_follow_the_font_size(runs, size, scale):
    with mpl.rc_context({"font.size": size}):
        figure, timeline = offbeat.plot(runs), offbeat.plot(runs, kind="timeline")
        assert offbeat.plot(runs, size=(5, 4)).get_size_inches().tolist() == [5, 4]
    assert font_sizes(figure) == font_sizes(timeline) == [8 * scale, 7 * scale, 7.5 * scale]
    assert figure.get_size_inches().tolist() == pytest.approx([3.3 * scale, 2.46 * scale])
    assert timeline.get_figwidth() == 6.8 * scale


def test_changed_entries_win_over_the_style(runs):
    changed = {
        "axes.prop_cycle": mpl.cycler(color=["red", "black"]),
        "lines.linewidth": 3,
        "xtick.labelsize": 12,
        "legend.fontsize": 5,
        "grid.alpha": 0.9,
        "figure.figsize": (5, 4),
        "figure.dpi": 50,
    }
    with mpl.rc_context(changed):
        before = dict(mpl.rcParams.copy())
        figure = offbeat.plot(runs)
        assert line_colors(offbeat.plot(runs, colors={"a": "k"})) == [BLACK, BLACK]
        assert dict(mpl.rcParams.copy()) | {"backend": ""} == before | {"backend": ""}
    (axes,) = figure.axes
    assert (line_colors(figure), font_sizes(figure)) == ([RED, BLACK], [8, 12, 5])
    assert (axes.lines[0].get_linewidth(), axes.get_ygridlines()[0].get_alpha()) == (3, 0.9)
    assert figure.bbox.size.tolist() == [250, 200]
    assert not axes.spines["top"].get_visible()


@pytest.mark.parametrize(("name", "lowest"), [("viridis", "white"), ("Blues", "black")])
def test_the_numbers_of_a_heat_map_contrast_with_any_color_map(name, lowest):
    with mpl.rc_context({"image.cmap": name}):
        texts = offbeat.plot(GRID, kind="heatmap").axes[0].texts
    assert texts[0].get_color() == lowest != texts[-1].get_color()


@pytest.mark.parametrize("settings", [{"font.size": 16}, "ggplot"])
def test_no_text_is_cut_off_or_overlaps(runs, settings):
    title = "A title that is too long for one line of a figure in one column"
    with style.context(settings):
        figure = offbeat.plot(runs, title=title, labels=["A long name " * 4, "b"])
        figure.draw_without_rendering()
    (axes,) = figure.axes
    parts = axes.title, axes.xaxis.label, axes.yaxis.label, figure.legends[0], axes.patch
    boxes = [part.get_window_extent() for part in parts]
    assert all(figure.bbox.contains(*corner) for box in boxes for corner in box.corners())
    assert not any(one.overlaps(other) for one, other in itertools.combinations(boxes, 2))


@pytest.mark.usefixtures("no_figure_layout")
def test_reports_and_exports_ignore_rcparams(runs, tmp_path):
    rows = offbeat.run_sweep(runs["a"].experiment, over={"delay": [0, 1]})

    def written(folder):
        paths = offbeat.export_results(runs["a"], "svg", folder)
        assert "timeline.svg" in [path.name for path in paths]
        return [path.read_bytes() for path in (*paths, offbeat.write_report(rows, folder / "r"))]

    changed = {"font.size": 16, "savefig.bbox": "tight", "figure.facecolor": "red"}
    plain = written(tmp_path / "plain")
    with style.context(["ggplot", changed]):
        assert written(tmp_path / "styled") == plain
