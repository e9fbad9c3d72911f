"""A directory in which the commands of README.md and docs/ run unchanged, but faster."""

import shutil
import sys
from pathlib import Path

import pytest
from matplotlib.layout_engine import ConstrainedLayoutEngine

from offbeat.analysis.runs import Settings
from offbeat.experiments import config
from offbeat.hogwild import SparseSVM, perceptron
from offbeat.problems import Digits

EXAMPLES = Path(__file__).parents[2] / "examples"
SAMPLES = 3000
"""The default sample budget. These tests do not check the quality of the results."""
BATCH_SIZE = 64
"""The batch size of `Digits`, enlarged so that runs with an explicit budget take fewer steps."""
ANALYZED = 256
"""The default number of samples of `offbeat analyze`."""
ROWS = 1000
"""The default number of rows of a sparse problem."""


def enter_workplace(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Copy the examples into `folder`, shrink the defaults, and change into it."""
    here = folder / "examples"
    here.mkdir()
    for example in EXAMPLES.glob("*.*"):
        shutil.copy(example, here)
    digits = (EXAMPLES / "digits.yaml").read_text()
    (here / "digits.yaml").write_text(digits.replace("samples: 30000", f"samples: {SAMPLES}"))
    monkeypatch.setattr(config, "DEFAULT_SAMPLES", SAMPLES)
    # jsonargparse caches the defaults of each class, which would carry these into later tests.
    monkeypatch.setattr("jsonargparse._typehints._cached_class_parsers", {})
    monkeypatch.setitem(Digits.__init__.__kwdefaults__ or {}, "batch_size", BATCH_SIZE)
    monkeypatch.setitem(SparseSVM.__init__.__kwdefaults__ or {}, "rows", ROWS)
    monkeypatch.setitem(Settings.__init__.__kwdefaults__ or {}, "samples", ANALYZED)
    monkeypatch.setattr(perceptron, "TESTED", 0.8)  # The rest is for training.
    # Laying out a figure takes longer than drawing it.
    monkeypatch.setattr(ConstrainedLayoutEngine, "execute", lambda self, figure: None)
    # Use one core: worker processes take seconds to start and give the same results.
    monkeypatch.setattr("os.sched_getaffinity", lambda process: {0}, raising=False)
    # Several pages and tests have files of these names. Forget their modules before and after each.
    for name in ("model", "my_problem"):
        monkeypatch.setitem(sys.modules, name, sys)
        del sys.modules[name]
    monkeypatch.chdir(folder)
