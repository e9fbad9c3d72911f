"""Check what the documentation generates from the method registry."""

import re
import shlex
from xml.etree import ElementTree

import pytest

import offbeat
from offbeat.experiments.config import build, experiment_parser, parse
from offbeat.methods import METHODS, AllReduceSGD, AsyncSGD, DiLoCo, Hogwild
from website.methods import docstrings, page, results
from website.methods.committed import committed_files
from website.methods.notation import latex, with_symbols
from website.methods.timelines import timeline


def test_the_committed_lists_and_timelines_are_current():
    stale = [path.name for path, text in committed_files().items() if path.read_text() != text]
    assert not stale, "run `python -m website.methods`"


@pytest.mark.parametrize(
    ("formula", "expected"),
    [
        ("x <- x - lr * g(x_{k-tau})", r"x\leftarrowx-\mathrm{lr}\:g(x_{{k-\tau}})"),
        ("a + (b - c) / max(1, d_i)", r"a+\frac{b-c}{\mathrm{max}(1,d_{i})}"),
        ("(1 / N) sum_j W_ij xhat_j", r"{\frac{1}{N}}\sum_{j}W_{ij}\hat{x}_{j}"),
        ("lambda / sqrt(v + eps)", r"\frac{\lambda}{\sqrt{v+\epsilon}}"),
    ],
)
def test_a_formula_becomes_latex(formula: str, expected: str):
    assert latex(formula).replace(" ", "") == expected


def test_typesetting_symbols_in_prose_leaves_words_names_and_code_unchanged():
    text = with_symbols("A step of D-PSGD, e.g. a `tau` one, is x_i - tau for top-k.")
    assert re.sub("<span>.*?</span>", "#", text) == (
        "A step of D-PSGD, e.g. a `tau` one, is # \N{MINUS SIGN} # for top-k."
    )


def test_every_update_rule_parses_into_labeled_statements_that_convert_to_latex():
    for method in METHODS.values():
        for when, statements in docstrings.rule(method):
            assert when[0].isupper() or when.startswith("tau "), method
            assert all(re.search(r" (<-|<=|=) ", each) for each in statements), method
            assert all(map(latex, statements)), method


def shapes(method: offbeat.Method) -> set[str | None]:
    return {shape.get("class") for shape in ElementTree.fromstring(timeline({"": method}))}


def test_timeline_shows_waits_and_messages():
    kinds = {"wait", "reduce", "message", "server"}
    assert shapes(AllReduceSGD()) & kinds == {"wait", "reduce"}
    assert shapes(AsyncSGD()) & kinds == {"wait", "message", "server"}
    assert shapes(Hogwild()) & kinds == set()


def test_a_method_page_mentions_launch_and_studies_only_where_they_apply():
    assert "offbeat launch" in page.method_page("DiLoCo")
    assert "offbeat launch" not in page.method_page("Hogwild")
    assert "local" in results.studies_of("DiLoCo")
    assert "local" not in results.studies_of("AsyncSGD")


def test_command_and_python_examples_of_a_method_page_describe_the_same_experiment():
    command, program = page.examples("DiLoCo")
    parser = experiment_parser("offbeat")
    experiment = build(parser, parse(parser, shlex.split(command.replace("\\\n", ""))[2:]))
    names = {}
    exec(program.replace("60_000", "512"), names)
    shown = names["run"].experiment
    assert experiment.method == shown.method == DiLoCo()
    assert (experiment.cluster, experiment.problem) == (shown.cluster, shown.problem)
    assert experiment.optimizer([*shown.problem.model().parameters()]).defaults["lr"] == 0.3
