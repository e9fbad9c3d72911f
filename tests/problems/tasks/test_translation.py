import gzip
import itertools
import math
import sys
from dataclasses import replace
from functools import partial

import pytest
import sacrebleu
import torch
import torch.nn.functional as F

from offbeat.models.translation import BOS
from offbeat.problems import Translation, evaluate_model
from offbeat.problems.tasks.parallel_text import Subwords, read_pairs
from tests.problems.tasks.training import assert_matches_plain_loop, simulate

PAIRS = [
    (f"Ein {noun[0]} {verb[0]}{end[0]}.", f"A {noun[1]} {verb[1]}{end[1]}.")
    for noun, verb, end in itertools.product(
        [("Hund", "dog"), ("Bär", "bear"), ("alter Mann", "man of age")],
        [("läuft", "runs"), ("schläft", "sleeps")],
        [("", ""), (" im Park", " in the park")],
    )
]
SOURCES, REFERENCES = map(list, zip(*PAIRS, strict=True))


@pytest.fixture
def problem(tmp_path):
    (tmp_path / "all.de").write_text("\r\n".join(SOURCES), encoding="utf-8-sig", newline="")
    (tmp_path / "all.en.gz").write_bytes(gzip.compress("\n".join([*REFERENCES, "\n"]).encode()))
    files = dict.fromkeys(("train", "validation", "test"), str(tmp_path / "all"))
    return Translation(**files, vocabulary=400, width=32, layers=1, dropout=0, batch_size=6)


def test_one_worker_matches_a_plain_loop_over_unpadded_sentences(problem):
    encode = problem.data().train.subwords.encode

    def loss_of(model, rows, smoothing=0.1):
        logits, targets = [], []
        for source, target in (map(encode, PAIRS[row]) for row in rows):
            logits.append(model(torch.tensor([source]), torch.tensor([[BOS, *target[:-1]]])))
            targets += target
        return F.cross_entropy(torch.cat(logits), torch.tensor(targets), label_smoothing=smoothing)

    run, model = assert_matches_plain_loop(problem, problem.model, loss_of)
    expected = math.exp(loss_of(model, range(len(PAIRS)), smoothing=0).item())
    assert run.metrics[-1]["perplexity"] == pytest.approx(expected, rel=1e-4)


@pytest.mark.slow
def test_bleu_scores_greedy_translations_against_the_raw_references(problem):
    run = simulate(problem, 100, optimizer=partial(torch.optim.Adam, lr=0.01))
    model = problem.model().eval()
    model.load_state_dict(run.state_dict)
    assert problem.translate(model, SOURCES) == REFERENCES
    assert run.metrics[0]["bleu"] < 5
    assert run.metrics[-1]["bleu"] == pytest.approx(100)
    others = [text.replace("dog", "small Dog") for text in REFERENCES]
    samples = replace(problem.data().test, pairs=list(zip(SOURCES, others, strict=True)))
    expected = sacrebleu.corpus_bleu(REFERENCES, [others]).score
    assert evaluate_model(problem, model, samples)["bleu"] == expected < 90


def test_translation_splits_are_disjoint_and_respect_the_size_limits(problem):
    data = replace(problem, validation=None, test=None).data()
    assert sorted(data.train.pairs + data.validation.pairs + data.test.pairs) == sorted(PAIRS)
    data = replace(problem, source="en", target="de", limit=5, evaluated=2, length=3).data()
    assert data.train.pairs == [pair[::-1] for pair in PAIRS[:5]]
    (source, prefix), targets = next(data.test.batches(8))
    assert source.shape == prefix.shape == targets.shape == (2, 3)


def test_the_vocabulary_is_deterministic_and_covers_unseen_text():
    text = "Ein Bär schläft, <pad> 猫!"
    first, second = (Subwords(SOURCES, 280) for _ in range(2))
    assert first.encode(text) == second.encode(text)
    assert first.decode(first.encode(text)) == text


def test_read_pairs_keeps_source_and_target_lines_aligned(tmp_path):
    (tmp_path / "a").write_text("a\u2028b\n\nc\n", encoding="utf-8")
    (tmp_path / "b").write_text("1\n2\na\u0308", encoding="utf-8")
    assert read_pairs(tmp_path / "a", tmp_path / "b") == [("a\u2028b", "1"), ("c", "ä")]
    (tmp_path / "b").write_text("1\n3\n")
    with pytest.raises(ValueError, match=r"a has 3 lines but .*b has 2"):
        read_pairs(tmp_path / "a", tmp_path / "b")


def test_sacrebleu_is_needed_only_for_bleu(problem, monkeypatch):
    monkeypatch.setitem(sys.modules, "sacrebleu", None)
    with pytest.raises(ValueError, match=r"pip install .offbeat\[translation\]."):
        problem.data()
    assert "bleu" not in simulate(replace(problem, bleu_sentences=0), 1).metrics[-1].extra


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"target": "fr"}, "all.fr does not exist"),
        ({"train": None, "source": "en"}, "set both source and target"),
        ({"vocabulary": 100}, "vocabulary is 100; it must be at least 259"),
        ({"heads": 5}, "width must be a multiple of heads"),
        ({"dropout": 1}, "dropout must be in"),
        ({"data_dir": "."}, "conflicts with train"),
    ],
)
def test_invalid_settings_raise_clear_errors(problem, settings, message):
    with pytest.raises(ValueError, match=message):
        replace(problem, **settings).data()
