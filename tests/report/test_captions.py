"""Captions say what ran, and exports have no advice on what to call next."""

import pytest

import offbeat
from offbeat import Budget, Cluster
from offbeat.methods import AllReduceSGD, AsyncSGD, DelayCompensatedSGD, LocalSGD
from offbeat.problems import LeastSquares
from offbeat.results.reading.rankings import rankings

SHARED = {
    "problem": LeastSquares(dimension=2, batch_size=4),
    "cluster": Cluster(workers=2),
    "budget": Budget(samples=32),
    "evaluate_every": 32,
    "tune": "none",
}


@pytest.mark.parametrize(
    ("methods", "varying", "start"),
    [
        ([AsyncSGD(), LocalSGD(local_steps=2)], None, ""),
        ([AsyncSGD(), LocalSGD()], {"method.local_steps": [1, 2]}, ""),
        ({"LocalSGD": LocalSGD(local_steps=2)}, None, ""),
        (
            {"Sync": AllReduceSGD(), "AsyncSGD": AsyncSGD(), "Local": LocalSGD(local_steps=2)},
            {"delay": [0, 1]},
            "",
        ),
        ({"Mine": LocalSGD()}, {"method.local_steps": [1, 2]}, ""),
        ({"Often": LocalSGD(local_steps=2), "Rarely": LocalSGD()}, None, "Method: LocalSGD. "),
    ],
)
def test_a_caption_does_not_spell_out_a_named_method(methods, varying, start):
    result = offbeat.compare_methods(methods, varying=varying, seeds=[0], **SHARED)
    for table in (result.table(), rankings(result)[0].table.table()):
        assert table.note.startswith(f"{start}Problem: ")


@pytest.mark.slow
def test_a_document_keeps_the_fact_of_a_note_but_not_its_advice(tmp_path):
    result = offbeat.compare_methods([AsyncSGD(), DelayCompensatedSGD()], seeds=[0], **SHARED)
    for each in (result, offbeat.effect(result, "method")):
        offbeat.export_results(each, "document", tmp_path, metrics=["loss"])
        document = (tmp_path / "main.tex").read_text("utf-8")
        assert "which often has no effect." in document
        assert "method.strength" not in document
        assert 'over={"method.strength"' in " ".join(str(each).split())
