"""The HTML report and its data. Browser tests open the file in headless Chromium, offline."""

import dataclasses
import functools
import itertools
import json
import shutil
from base64 import b64decode
from html import unescape

import numpy as np
import pytest
import torch
from markupsafe import escape
from playwright.sync_api import expect, sync_playwright
from plotly.offline import get_plotlyjs

from offbeat import Budget, Cluster, simulate
from offbeat.charts.model import Chart, Mark, Panel, Series
from offbeat.cli import main
from offbeat.cluster import Fault
from offbeat.compare import compare_runs
from offbeat.methods import ADPSGD, SGD, AllReduceSGD, AsyncSGD, LocalSGD, StochasticGradientPush
from offbeat.problems import LeastSquares
from offbeat.report.html import find_runs, write_report
from offbeat.report.html.arrays import bin_totals
from offbeat.report.html.document import embed
from offbeat.report.html.network import network_data
from offbeat.report.html.staleness import gradient_owners
from offbeat.report.html.timeline import timeline_data
from offbeat.report.publication import export_results
from offbeat.results.reading.named_runs import named_runs
from offbeat.results.reading.rankings import rankings
from offbeat.results.reading.sources import Reading
from tests.support.curves import with_losses

pytestmark = pytest.mark.slow

CHROMIUM = shutil.which("chromium")
# Playwright's own limits of 5 and 30 seconds expire when other tests keep the machine busy.
TIMEOUT_MS = 240_000
expect.set_options(timeout=TIMEOUT_MS)
RAISING = """
from dataclasses import dataclass

from offbeat import Method


@dataclass(frozen=True, kw_only=True)
class Raising(Method):
    synchronous = False

    async def step(self, node):
        raise KeyError("broken")
"""
HOSTILE = "<script>alert(1)</script>&amp;\"'"


def run_of(method, problem=None, **settings):
    settings.setdefault("cluster", Cluster(workers=4, slow={2: 4.0}))
    settings.setdefault("budget", Budget(samples=1600))
    return simulate(method, problem, **settings)


@pytest.fixture(scope="module")
def runs():
    faults = (Fault(kind="crash", rank=1, at=0.1), Fault(kind="join", rank=3, at=0.05))
    return {
        "async": run_of(AsyncSGD()),
        HOSTILE: run_of(StochasticGradientPush(), cluster=Cluster(workers=4, faults=faults)),
        "diverged": run_of(AllReduceSGD(), optimizer=functools.partial(torch.optim.SGD, lr=1e30)),
        "alone": run_of(SGD(), LeastSquares()),
    }


@pytest.fixture(scope="module")
def page_file(runs, tmp_path_factory):
    return write_report(runs, tmp_path_factory.mktemp("report") / "report.html")


@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(
            executable_path=CHROMIUM, args=["--disable-gpu"], timeout=TIMEOUT_MS
        )
        yield launched
        launched.close()


class Tab:
    """An offline browser tab. Tests share it because its first page is slow to load."""

    def __init__(self, browser):
        self.complaints = []
        self.page = browser.new_context(offline=True).new_page()
        self.page.set_default_timeout(TIMEOUT_MS)
        self.page.on("console", lambda message: self.complaints.append(message.text))
        self.page.on("pageerror", lambda error: self.complaints.append(str(error)))
        self.page.on("dialog", lambda dialog: self.complaints.append(dialog.message))
        self.page.on("request", self._asked)

    def _asked(self, request):
        if not request.url.startswith(("file:", "data:")):
            self.complaints.append(request.url)

    def open(self, path, width=1440, scheme="light"):
        self.page.set_viewport_size({"width": width, "height": 900})
        self.page.emulate_media(color_scheme=scheme)
        self.page.mouse.move(0, 0)
        self.page.goto(path.as_uri())
        self.page.wait_for_selector("html[data-ready]")
        return self.page


@pytest.fixture(scope="module")
def tab(browser):
    return Tab(browser)


@pytest.fixture
def opened(tab, page_file):
    """`opened(width, scheme)` opens the page. Any console message or network request fails."""
    tab.complaints.clear()
    yield lambda width=1440, scheme="light", path=page_file: tab.open(path, width, scheme)
    assert tab.complaints == []


@pytest.fixture
def shown(opened):
    return opened()


def traces(page, selector):
    """Return the name, x and y of each Plotly trace except error bands, with NaN as None."""
    return page.evaluate(
        """selector => document.querySelector(selector).data
          .filter(t => t.line?.width !== 0).map(t => ({
            name: t.name, x: Array.from(t.x ?? []), y: Array.from(t.y ?? []), visible: t.visible,
        }))""",
        selector,
    )


@pytest.mark.parametrize(("width", "scheme"), [(375, "light"), (1440, "dark")])
def test_every_section_is_present_and_fits_the_window(opened, width, scheme):
    page = opened(width, scheme)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    headings = page.locator("h2").all_inner_texts()
    assert headings == ["Digits, test set", "LeastSquares, test set"]
    for name in ("timeline", "staleness", "network"):
        assert page.locator(f"figure.{name}").count() == 2
    drawn = page.locator("[data-plot=timeline].js-plotly-plot .barlayer path")
    assert drawn.count() > 20
    ground = page.evaluate("getComputedStyle(document.body).backgroundColor")
    assert (ground == "rgb(255, 255, 255)") == (scheme == "light")


def test_the_summary_table_shows_the_learning_rate_and_final_metrics_of_each_run(shown, runs):
    rows = shown.locator("table.summary tbody tr")
    found = {
        row.locator("th").inner_text().strip(): row.locator("td").all_inner_texts()
        for row in rows.all()
    }
    assert list(found) == list(runs)
    assert found["async"][1:3] == ["0.1", f"{runs['async'].metrics[-1].accuracy:.1%}"]
    assert found["diverged"][1:3] == ["1e+30", "diverged"]
    # This problem has no accuracy, so that column is left out.
    loss, label = found["alone"][2].split(", ")
    assert label == "never communicated"
    assert float(loss) == pytest.approx(runs["alone"].metrics[-1].loss, rel=1e-3)


def test_the_error_of_a_failed_run_is_shown(shown, runs):
    error = shown.locator("p.error").inner_text()
    assert error == f"diverged: {runs['diverged'].error}"


def test_curves_match_the_metrics_for_every_choice_of_x_axis(opened, runs):
    page = opened()
    rows = runs["async"].metrics
    for axis in ("seconds", "samples", "epoch", "bytes"):
        page.locator(f".group:first-child input[value={axis}]").check(force=True)
        line = traces(page, "[data-group='0'] [data-curve=accuracy]")[0]
        assert line["x"] == pytest.approx([getattr(row, axis) for row in rows])
        assert line["y"] == pytest.approx([row.accuracy for row in rows])
    # A plot has only one problem's runs. LeastSquares has no accuracy, so it shows its loss.
    names = {t["name"] for t in traces(page, "[data-group='0'] [data-curve=accuracy]")}
    assert "alone" not in names
    assert page.locator("[data-group='1'] [data-curve=accuracy]").count() == 0
    loss = traces(page, "[data-group='1'] [data-curve=loss]")[0]["y"]
    assert loss == pytest.approx([row.loss for row in runs["alone"].metrics])


def test_the_curve_of_a_diverged_run_ends_with_a_cross(shown, runs):
    line, cross = (
        t for t in traces(shown, "[data-group='0'] [data-curve=loss]") if "diverged" in t["name"]
    )
    assert not np.isfinite(runs["diverged"].metrics[-1].loss)
    assert cross["y"] == line["y"] == [runs["diverged"].metrics[0].loss]


def opacities(page):
    return page.evaluate(
        "document.querySelector('[data-curve=accuracy]').data.map(t => [t.name, t.opacity])"
    )


def test_the_legend_highlights_and_hides_runs(opened):
    page = opened()
    chip = page.locator("[data-group='0'] .legend button").first
    chip.hover()
    best = chip.get_attribute("title")
    shares = opacities(page)
    assert {share for name, share in shares if unescape(name) == best} == {1}
    assert all(share < 0.3 for name, share in shares if unescape(name) != best)
    page.mouse.move(0, 0)
    assert {share for _, share in opacities(page)} == {1}
    page.locator("[data-group='0'] .switch input").first.focus()
    page.keyboard.press("Tab")
    assert opacities(page) == shares
    # Highlighting a hidden run does not dim the others.
    page.keyboard.press("Enter")
    assert {share for _, share in opacities(page)} == {1}
    page.keyboard.press("Enter")
    page.locator(".legend button[title=async]").click()
    shown = traces(page, "[data-group='0'] [data-curve=accuracy]")
    assert [t["visible"] for t in shown if t["name"] == "async"] == [False]


@pytest.fixture(scope="module")
def long_names(runs, tmp_path_factory):
    named = {
        f"AdaptiveDelayCompensatedSGD, workers 16, slow {{3: 4}}, lr {10.0**-k:g}": runs["async"]
        for k in range(6)
    }
    return write_report(named, tmp_path_factory.mktemp("long") / "report.html")


@pytest.mark.parametrize("width", [375, 1440])
def test_long_names_do_not_overflow_the_layout(opened, long_names, width):
    page = opened(width, path=long_names)
    assert page.evaluate("document.documentElement.scrollWidth") == width
    for row in page.locator("table.summary tbody tr").all():
        name = row.locator(".name")
        assert name.evaluate("box => box.scrollWidth <= box.clientWidth")
        box = name.bounding_box()
        assert box["x"] + box["width"] <= row.locator("td").first.bounding_box()["x"]
    for chip in page.locator(".legend button").all():
        box = chip.bounding_box()
        assert box["x"] + box["width"] <= width
        assert chip.get_attribute("title").startswith("AdaptiveDelayCompensatedSGD, workers 16")
    chooser = page.locator(".chooser select").bounding_box()
    assert chooser["x"] + chooser["width"] <= width
    # The label does not wrap.
    assert page.locator(".chooser span").bounding_box()["height"] < 30
    if width > 375:
        assert page.locator(".runs .scroller").evaluate("box => box.scrollWidth <= box.clientWidth")


def window(page):
    return page.evaluate("document.querySelector('[data-plot=timeline]').layout.xaxis.range")


def test_the_timeline_shows_each_event_and_zooms(opened, runs):
    page = opened()
    start, end = window(page)
    table = runs["async"].trace.gradients
    bars = next(t for t in traces(page, "[data-plot=timeline]") if t["name"] == "computing")
    inside = table[(table["start_ns"] / 1e9 <= end) & (table["end_ns"] / 1e9 >= start)]
    assert sorted(bars["y"]) == sorted(inside["node"].tolist())
    page.locator("[data-move=in]").first.click()
    assert window(page) == pytest.approx([start + (end - start) / 4, end - (end - start) / 4])
    page.locator("[data-move=whole]").first.click()
    assert window(page)[0] == 0
    assert window(page)[1] >= runs["async"].seconds
    page.evaluate(
        "Plotly.relayout(document.querySelector('[data-plot=timeline]'), "
        "{'xaxis.range[0]': 0.01, 'xaxis.range[1]': 0.02})"
    )
    hint = page.locator(".timeline .hint").first
    expect(hint).to_contain_text("10.00 ms to 20.00 ms")


def test_the_chosen_run_is_shown_with_its_faults_and_staleness(opened):
    page = opened()
    group = page.locator("[data-group='0']")
    group.locator("select").select_option(index=1)
    faults = group.locator(".faults li:visible").all_inner_texts()
    assert faults == ["worker 3: join at 0.050 s", "worker 1: crash at 0.100 s"]
    marked = next(t for t in traces(page, "[data-plot=timeline]") if t["name"] == "faults")
    assert sorted(zip(marked["x"], marked["y"], strict=True)) == [(0.05, 3), (0.1, 1)]
    hint, chooser = group.locator(".staleness .hint"), group.locator("select")
    said = "Averaging with neighbors does not count as an optimizer step."
    chooser.select_option(label=HOSTILE)
    assert hint.inner_text() == f"Staleness was 0 throughout. {said}"
    chooser.select_option(label="diverged")
    assert hint.inner_text() == "Staleness was 0 throughout."


def test_the_staleness_plot_counts_every_gradient_and_has_a_row_per_worker(shown, runs):
    bars, by_node = shown.evaluate(
        "document.querySelector('[data-plot=staleness]').data.map(t => t.customdata)"
    )
    total = sum(int(count.replace(",", "")) for _, count in bars)
    assert total == len(runs["async"].staleness)
    assert [row[0][2] for row in by_node] == [f"worker {k}" for k in range(4)]


def test_the_copy_button_copies_the_command_that_repeats_the_run(opened, runs, tmp_path):
    run = runs["async"]
    run.save(tmp_path / "a run")
    path = write_report([tmp_path / "a run"], tmp_path / "report.html")
    page = opened(path=path)
    command = f"offbeat simulate --config '{tmp_path}/a run/experiment.yaml'"
    assert page.locator(".command code").inner_text() == command
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.locator(".copy").click()
    expect(page.locator(".copy")).to_have_text("Copied")
    assert page.evaluate("navigator.clipboard.readText()") == command
    page.locator("summary").click()
    assert page.locator("pre").inner_text() == (tmp_path / "a run/experiment.yaml").read_text()


def test_the_timeline_shows_binned_activity_when_there_are_too_many_events(opened, tmp_path):
    run = run_of(
        SGD(),
        LeastSquares(samples=4000),
        cluster=Cluster(workers=64),
        budget=Budget(samples=64 * 8 * 150),
        evaluate_every=10**6,
    )
    page = opened(path=write_report({"many": run}, tmp_path / "report.html"))
    page.locator("[data-move=whole]").click()
    assert [t["name"] for t in traces(page, "[data-plot=timeline]")] == ["shares"]
    assert "9,600 events are too many to draw" in page.locator(".timeline .hint").inner_text()


@pytest.fixture(scope="module")
def ranked(runs, tmp_path_factory):
    """Seven methods that reach loss 1 after one interval with seed 0, and after two with seed 1."""
    intervals = {AllReduceSGD(): 10} | {LocalSGD(local_steps=k): k - 1 for k in (6, 2, 3, 4, 5)}
    base = runs["alone"]
    base = dataclasses.replace(base, metrics=[dataclasses.replace(base.metrics[-1], bytes=1)])
    made = [
        with_losses(base, losses, interval=interval, method=method, seed=seed)
        for method, interval in intervals.items()
        for seed, losses in enumerate([[4, 1, 0.5], [4, 2, 1]])
    ]
    # The fastest run of all, but its other seed misses the target.
    made += [with_losses(base, [4, 1 + seed], interval=0.1, seed=seed) for seed in (0, 1)]
    return write_report(made, tmp_path_factory.mktemp("ranked") / "r.html", target="loss=1")


def test_the_toolbar_is_above_a_chart_and_its_legend_below(opened, tmp_path):
    series = [Series(f"a long name, number {k}", [Mark(1, [k]), Mark(2, [1])]) for k in range(6)]
    chart = embed(Chart(x="x", panels=[Panel(y="y", series=series)]))
    page = f"<html data-ready><script>{get_plotlyjs()}</script><body>{chart}"
    (tmp_path / "chart.html").write_text(page, "utf-8")
    page = opened(500, path=tmp_path / "chart.html")
    boxes = [page.locator(name).bounding_box() for name in (".modebar", ".xtitle", ".legend")]
    for upper, lower in itertools.pairwise(boxes):
        assert upper["y"] + upper["height"] <= lower["y"] + 1


def test_report_opens_with_a_sortable_ranking(opened, ranked):
    page = opened(path=ranked)
    answer = page.locator(".answer").inner_text()
    assert answer.endswith("Two seeds are too few to rank the methods. SGD: never communicated.")
    assert answer.startswith(
        "LocalSGD(local_steps=2) reaches test loss 1 in 1.50 ± 0.71 simulated seconds, "
        "and AllReduceSGD in 15.00 ± 7.07 (10.00 times as long)."
    )
    assert page.locator(".setup").inner_text() == (
        "Problem: LeastSquares. Cluster: 4 simulated workers (1 of them 4 times slower), "
        "10 ms per gradient (random times), 1 Gbit/s links. Partition: IID. Budget: 1,600 samples. "
        "Optimizer: SGD. Batch size per worker: 8. Schedule: Constant."
    )
    first, *_, last = (
        r.locator("td").all_inner_texts() for r in page.locator(".ranking tbody tr").all()
    )
    assert first[:5] == ["1", "1.50 ± 0.71", "10.00\u00d7", "150 ± 71", "0.7500 ± 0.3536"]
    assert last[1] == "0.10, 1 of 2 seeds"
    for order in ("1234567", "6543217"):
        page.get_by_role("button", name="seconds to 1").click()
        assert page.locator(".ranking td:first-of-type").all_inner_texts() == list(order)


def test_best_curves_and_baseline_are_shown_and_every_metric_is_available(opened, ranked):
    page = opened(path=ranked)

    def visible():
        return [t["name"] for t in traces(page, "[data-curve=loss]") if t["visible"]]

    names = ["AllReduceSGD", *(f"LocalSGD(local_steps={k})" for k in (2, 3, 4, 5))]
    assert visible() == names
    page.get_by_role("button", name="Show all").click()
    assert len(visible()) == 7
    assert traces(page, "[data-curve=f1]")[0]["y"][-2:] == [0.75, 1.5]
    assert page.locator("[data-curve=parameter_norm]").is_hidden()
    page.get_by_label("Parameter norm").check()
    assert len(traces(page, "[data-curve=parameter_norm]")) == 7


def test_plots_have_no_upload_button(shown):
    assert shown.locator(".modebar-btn[data-title^=Download]").count() > 0
    assert shown.locator(".modebar-btn[data-title^=Share]").count() == 0


# Tests without a browser


def test_unreached_default_target_is_hidden_but_a_given_one_is_not(runs, tmp_path):
    for seed in (0, 1):
        experiment = dataclasses.replace(runs["async"].experiment, seed=seed)
        dataclasses.replace(runs["async"], experiment=experiment).save(tmp_path / str(seed))
    result, path = compare_runs(tmp_path), tmp_path / "report.html"
    page = write_report(result, path).read_text("utf-8")
    assert '"answer">AsyncSGD ends at test accuracy' in page
    assert "Cluster: 4 simulated workers (1 of them 4 times slower), 10 ms per gradient " in page
    assert "seconds to" not in page
    page = write_report(result, path, target=0.93).read_text("utf-8")
    assert '"answer">No run reached 93% test accuracy' in page
    (table,) = export_results(tmp_path, "latex", tmp_path / "paper", columns="seconds_to_target")
    assert "The target is the best value" in table.read_text("utf-8")


def test_methods_that_miss_the_target_equally_often_are_ranked_by_final_value(runs):
    curves = {"early": [[4, 1], [4, 3]], "low": [[4, 4, 1], [4, 4, 2]]}
    made = {
        name: [with_losses(runs["async"], each, seed=seed) for seed, each in enumerate(losses)]
        for name, losses in curves.items()
    }
    (ranking,) = rankings(made, "loss=1")
    assert ranking.order == [1, 0]
    table = ranking.table.table()
    assert "speedup" not in table.head
    assert "Speedups" not in table.note


def test_the_title_names_variants_of_a_method_once(runs, tmp_path):
    base = runs["async"]
    variants = (dataclasses.replace(base.experiment, method=AsyncSGD(servers=k)) for k in (1, 2))
    made = [dataclasses.replace(base, experiment=each) for each in variants]
    assert "<title>AsyncSGD on " in write_report(made, tmp_path / "r.html").read_text("utf-8")


def test_a_script_metric_that_stops_being_logged_keeps_its_last_value(runs, monkeypatch):
    run = with_losses(runs["async"], [4, 2, 1])
    run.metrics[-1] = dataclasses.replace(run.metrics[-1], extra={"f1": float("nan")})
    assert "f1" not in rankings(run)[0].table.own
    monkeypatch.setattr(type(run.description), "is_script", True)
    assert rankings(run)[0].table.columns["f1"].cells == [("0.5000", 0.5)]


def test_html_in_a_run_name_is_escaped(page_file):
    page = page_file.read_text()
    assert HOSTILE not in page
    assert "<script>alert" not in page
    data = page.split('id="data">')[1].split("</script>")[0]
    assert json.loads(data)["groups"][0]["runs"][1]["name"] == HOSTILE


def test_the_same_runs_give_the_same_file(runs, page_file, tmp_path):
    again = write_report(runs, tmp_path / "again.html")
    assert again.read_bytes() == page_file.read_bytes()


def test_bin_totals_spreads_each_amount_evenly_over_the_bins_of_its_interval():
    edges = np.array([0.0, 1.0, 2.0, 3.0])
    found = bin_totals(np.array([0.5, 2.5]), np.array([2.0, 2.5]), np.array([3.0, 7.0]), edges)
    assert found == pytest.approx([1.0, 2.0, 7.0])


def test_network_load_adds_up_to_the_bytes_sent(runs):
    run = runs["async"]
    found = network_data(run)
    total = np.frombuffer(b64decode(found["total"]["bdata"]), "<f8")
    assert total.sum() * found["width"] == pytest.approx(run.metrics[-1].bytes, rel=1e-6)


def test_network_load_excludes_messages_between_colocated_nodes():
    run = run_of(AsyncSGD(servers=2, colocated=True))
    found = network_data(run)
    total = np.frombuffer(b64decode(found["total"]["bdata"]), "<f8")
    assert total.sum() * found["width"] == pytest.approx(run.metrics[-1].bytes, rel=1e-6)


def test_server_steps_are_attributed_to_the_workers_that_computed_the_gradients(runs):
    run = runs["async"]
    owners = gradient_owners(run)
    computed = np.bincount(run.trace.gradients["node"], minlength=4)
    assert np.bincount(owners, minlength=4).tolist() == computed.tolist()
    # The slow worker's gradients are the stalest.
    means = [run.staleness[owners == k].mean() for k in range(4)]
    assert max(range(4), key=means.__getitem__) == 2


def test_the_timeline_keeps_only_a_window_of_events_when_there_are_too_many(runs):
    found = timeline_data(runs["async"], most=50)
    assert found["events_kept"] < found["events"]
    assert found["kept"][0] == 0 < found["kept"][1] < found["seconds"]
    assert found["view"][1] <= found["kept"][1]


def test_the_initial_timeline_view_shows_about_80_gradients_with_many_workers():
    run = run_of(AsyncSGD(), cluster=Cluster(workers=16), budget=Budget(samples=6400))
    begin, end = timeline_data(run)["view"]
    ends = run.trace.gradients["end_ns"] / 1e9
    assert begin == 0
    assert 60 <= (ends <= end).sum() <= 100


def test_the_initial_timeline_view_includes_the_first_message():
    run = run_of(LocalSGD(local_steps=50), budget=Budget(samples=16 * 4 * 200))
    begin, end = timeline_data(run)["view"]
    assert begin == 0
    assert run.trace.messages["end_ns"].min() / 1e9 <= end < run.seconds


def test_run_names_include_the_settings_that_differ():
    plain = run_of(AsyncSGD(), cluster=Cluster(workers=4), budget=Budget(samples=320))
    slow = run_of(
        AsyncSGD(),
        optimizer=functools.partial(torch.optim.SGD, lr=0.03),
        budget=Budget(samples=320),
        evaluator="serial",
    )
    real = dataclasses.replace(slow, mode="processes")
    other = run_of(ADPSGD(), budget=Budget(samples=320))
    assert [entry.name for entry in named_runs(Reading([plain, slow, real, other]).found)] == [
        "AsyncSGD, lr 0.1",
        "AsyncSGD, worker 2 is 4\u00d7 slower, lr 0.03",
        "AsyncSGD, lr 0.03 (real)",  # Without `inject`, no worker is slowed.
        "ADPSGD",
    ]
    assert [entry.name for entry in named_runs(Reading({"mine": real}).found)] == ["mine (real)"]
    assert named_runs(Reading({"mine (balanced)": real}).found)[0].name == "mine (balanced, real)"
    assert [entry.name for entry in named_runs(Reading([slow, slow]).found)] == [
        "AsyncSGD (1)",
        "AsyncSGD (2)",
    ]


def test_a_note_appears_once_with_the_runs_that_it_concerns(runs, tmp_path):
    def noted(method, seed):
        run = with_losses(runs["alone"], [2, 1], method=method, seed=seed)
        run.notes = [f"shards of {30 + seed} samples"] + ["odd"] * (method == SGD() or seed == 1)
        return run

    made = [noted(method, seed) for method in (SGD(), AllReduceSGD()) for seed in (0, 1)]
    page = write_report(made, tmp_path / "report.html").read_text("utf-8")
    assert page.count("shards of") == 1
    assert "All runs</strong>: shards of 30 samples (the numbers are those of SGD, seed 0)" in page
    assert "<strong>SGD; AllReduceSGD, seed 1</strong>: odd" in page


def test_runs_are_found_in_the_order_of_comparison_csv(runs, tmp_path):
    for name in ("SlowMo-seed-0", "SGD-seed-1", "SGD-seed-0", "LocalSGD-local_steps=4", "another"):
        runs["alone"].save(tmp_path / name)
    (tmp_path / "comparison.csv").write_text(
        "method,seed\nSlowMo,0\nSGD,0\nSGD,1\nLocalSGD(local_steps=4),0\nfailed,\n"
    )
    names = [path.name for path in find_runs([tmp_path])]
    assert names == [
        "SlowMo-seed-0",
        "SGD-seed-0",
        "SGD-seed-1",
        "LocalSGD-local_steps=4",
        "another",
    ]


def test_a_comparison_report_has_the_same_notes_as_the_terminal_table(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "raising_on_page.py").write_text(RAISING)
    methods = ["SGD", "ADPSGD", "raising_on_page.py:Raising"]
    options = ["--cluster.workers", "2", "--budget.samples", "320", "--jobs", "1"]
    search = ["--rates", "0.1,1e10", "--target", "0.1", "--seeds", "0"]
    assert main(["compare", *methods, *options, *search, "--out", "out"]) == 0
    printed = capsys.readouterr().out.splitlines()
    notes = printed[
        printed.index(
            "* at the edge of the grid: a better learning rate may lie outside it; raise --extend, "
            "or widen --rates"
        ) : -3
    ]
    assert main(["report", "out", "--out", "again.html"]) == 0
    for name in ("out/report.html", "again.html"):
        page = (tmp_path / name).read_text()
        assert page.count("<td>0.1*</td>") == 2
        assert any(
            f"edge of the grid for {both}." in page for both in ("SGD and ADPSGD", "ADPSGD and SGD")
        )
        text = page.replace("</strong>", "")
        assert [note for note in notes if escape(note) not in text] == []


def test_runs_are_found_in_comparisons_and_sweeps(runs, tmp_path):
    for path in ("one", "compared/a", "compared/b", "sweep/cells/x"):
        runs["alone"].save(tmp_path / path)
    (tmp_path / "compared/plots").mkdir()
    found = find_runs([tmp_path / "one", tmp_path / "compared", tmp_path / "sweep"])
    names = ["one", "compared/a", "compared/b", "sweep/cells/x"]
    assert [str(path.relative_to(tmp_path)) for path in found] == names


def test_the_report_command_writes_the_file(runs, tmp_path, capsys):
    runs["alone"].save(tmp_path / "run")
    out = tmp_path / "made.html"
    assert main(["report", str(tmp_path / "run"), "--out", str(out)]) == 0
    assert capsys.readouterr().out == f"wrote {out}\n"
    assert "SGD on LeastSquares" in out.read_text()


@pytest.mark.parametrize(
    ("argv", "told"),
    [
        ([], "nothing to report; specify at least one run directory"),
        (["nowhere"], "directory not found: nowhere"),
        (["empty"], "empty has no run.json: not a run directory, or the run did not finish"),
        (["run", "--out", "empty"], "--out empty is a directory; specify a file name"),
        (["run", "--out", "missing/r.html"], "cannot write --out missing/r.html: No such file"),
        (["run", "--target", "bleu=20"], "the target metric 'bleu' is not recorded"),
        (["run", "--baseline", "Best"], "unknown baseline 'Best'; choose from 'SGD'"),
        (["damaged"], "damaged/metrics.csv is missing"),
    ],
)
def test_bad_input_gives_a_single_error_and_writes_nothing(
    runs, argv, told, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "empty").mkdir()
    for name in ("run", "damaged"):
        runs["alone"].save(tmp_path / name)
    (tmp_path / "damaged/metrics.csv").unlink()
    assert main(["report", *argv]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert told in line
    assert {path.name for path in tmp_path.iterdir()} == {"empty", "run", "damaged"}


def test_curves_on_a_log_axis_start_at_their_first_positive_time(opened, runs, tmp_path):
    slow = run_of(AllReduceSGD(), cluster=Cluster(workers=4, slow={0: 50.0}))
    page = opened(path=write_report({"fast": runs["async"], "slow": slow}, tmp_path / "log.html"))
    lines = {line["name"]: line["x"] for line in traces(page, "[data-curve=accuracy]")}
    assert lines["slow"][0] == pytest.approx(slow.metrics[1].seconds)
    assert "log scale" in page.locator("[data-curve=accuracy] .xtitle").text_content()
