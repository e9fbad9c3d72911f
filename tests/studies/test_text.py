"""The text of a study describes the runs that take place."""

import re

import pytest

from offbeat.studies import load_study, study_names
from offbeat.studies.adapting.parts import with_parts
from offbeat.studies.adapting.text import render_study_text
from offbeat.studies.adapting.variables import settable_variables, with_variables

BUILT_IN = r"MNIST|CIFAR|digits|Shakespeare|Multi30k|WMT17|a9a|LeNet|ResNet-20|[Rr]eal data"
# Phrases with a number that equals a variable's default, but does not refer to it.
COINCIDENCES = {
    "bandwidth": "16 workers",
    "communication": r"1/8 to 1/2|ratio of 1 means at most 1|means over 8|norm 1|at 1 Gbit",
    "delay": r"batch size (32|64)|delays? 32|32 by default",
    "delay-rule": r"[+\u2212\u2265] 1|1 [+\u2212]|predicts 1|delay 1",
    "hogwild": "paper trains for 20 epochs",
    "local": r"8 workers|8 channels instead of 64|64 local steps|16\u00d716",
    "one-pass": "64 units",
    "preemption": "min_workers to 2",
    "stragglers": "one of 16 gradients",
    "regularization": "40 samples|1,000 MNIST",
    "topology": "about 4 ms",
    "transformer": "width 48",
    "worker-delays": r"(4|10) times|1, 2, 4, 8",
}


def templates(name, scale):
    """With another problem, the text is not filled in until the study is adapted to it."""
    study = load_study(name, scale, overrides={"problem": "mine.py:cnn"})
    return study.model_copy(update={"overrides": {}})


def text_of(study):
    study = render_study_text(study)
    texts = [study.question, study.description, *study.notes]
    texts += [part.title for part in study.parts.values()]
    texts += [text for figure in study.figures.values() for text in (figure.title, figure.caption)]
    text = "\n".join(texts)
    assert not re.search(r"{[{%]", "".join([text, *(claim.claim for claim in study.claims)]))
    return text


@pytest.mark.slow
@pytest.mark.parametrize("name", study_names())
def test_study_text_contains_no_default_value_after_every_variable_is_changed(name):
    for scale in ("quick", "laptop", "paper"):
        study = templates(name, scale)
        defaults = {k: v for k, v in settable_variables(study).items() if type(v) in (int, float)}
        text = text_of(with_variables(study, {k: 7.77 * v + 7777 for k, v in defaults.items()}))
        text = re.sub(COINCIDENCES.get(name, "$^"), "", text)
        found = re.finditer(r"(?<![\w.,-])\d+(,\d{3})*(\.\d+)?\b", text)
        stale = [m for m in found if float(m[0].replace(",", "")) in defaults.values()]
        assert [text[max(0, m.start() - 12) : m.end() + 12] for m in stale] == []
        own = study.model_copy(update={"overrides": {"problem": "mine.py:cnn"}})
        assert re.findall(BUILT_IN, text_of(own)) == []
        assert render_study_text(own).published == []
    for part in study.parts:
        text_of(with_parts(study, [part]))


def test_study_text_reflects_the_chosen_problem_variables_and_parts():
    study = with_variables(templates("regularization", "quick"), {"target": "0.4", "epochs": 8})
    study = with_parts(study.model_copy(update={"overrides": {"problem": "a/b.py:cnn"}}), ["real"])
    text = text_of(study)
    assert "cnn at tuned learning rates, at training loss 0.4" in text
    assert "for up to 8 epochs" in text
    assert not re.search("synthetic|diagonal|0.05", text)
    assert load_study("stragglers", overrides={"workers": "4"}).description.startswith("One of 4 ")


def test_braces_that_are_not_a_valid_template_stay_as_written(tmp_path, capsys):
    (tmp_path / "s.yaml").write_text("question: Is x_{{k}} small?\nparts: {main: {}}")
    assert load_study(tmp_path / "s.yaml").question == "Is x_{{k}} small?"
    assert "'k' is undefined" in capsys.readouterr().err
