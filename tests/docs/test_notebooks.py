"""Execute the tutorials' notebooks in a Jupyter kernel."""

from __future__ import annotations

import re
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from traitlets.config import Config

from tests.docs.pages import ROOT

pytestmark = pytest.mark.slow

NOTEBOOKS = {
    path.stem: nbformat.read(path, as_version=4) for path in sorted(ROOT.glob("docs/*/*.ipynb"))
}
SHORTER = {
    "seeds = [0, 1, 2]": "seeds = [0]",
    '"trials": 15': '"trials": 2',
    "problem=base, seeds=seeds": "problem=base, rates=[lr], tuning_seeds=[1000], seeds=seeds",
    "seeds=range(7)": "rates=None, tuning_seeds=None, seeds=[0, 1]",
    "Constant(), Cosine(), ": "Constant(), ",
    "(1, 4, 16)": "(1, 4)",
    "samples=200 *": "samples=8 *",
    "warmup_epochs=2": "warmup_epochs=0.1",
    "[16, 64, 256]": "[64, 256]",
    "(0, 2, 8, 32)": "(0, 2)",
    "workers=[2, 8]": "workers=[2]",
    "workers=16": "workers=2",
}


def shortened(source):
    """Use few seeds and learning rates, small grids and short runs. The results are not checked."""
    for full, short in SHORTER.items():
        source = source.replace(full, short)
    return re.sub(r"\bepochs=\d+", "epochs=0.5", source)


def test_the_notebooks_run_and_draw_their_figures(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    monkeypatch.delenv("MPLBACKEND", raising=False)
    # The notebooks share a kernel, but no variables, so that torch is imported once.
    joined = nbformat.v4.new_notebook()
    for notebook in NOTEBOOKS.values():
        sources = [cell.source for cell in notebook.cells if cell.cell_type == "code"]
        joined.cells += map(nbformat.v4.new_code_cell, [*map(shortened, sources), "%reset -f"])
    client = NotebookClient(joined, config=Config({"KernelManager": {"transport": "ipc"}}))
    outputs = [output for cell in client.execute().cells for output in cell.get("outputs")]
    assert sum("image/png" in output.get("data", {}) for output in outputs) == 13
    # Importing Optuna warns in a kernel without ipywidgets.
    assert not any(re.search("(?<!Tqdm)Warning", output.get("text", "")) for output in outputs)
    assert (tmp_path / "paper" / "loss.pdf").read_bytes().startswith(b"%PDF")
    assert any("over 2 seeds" in output.get("data", {}).get("text/html", "") for output in outputs)
    assert not list(tmp_path.rglob("comparison.yaml"))


def test_each_answer_of_the_course_project_has_at_most_ten_lines_and_a_saved_figure():
    cells = NOTEBOOKS["course-project"].cells
    answers = [cell for cell in cells if cell.cell_type == "code" and "plot(" in cell.source]
    assert len(answers) == 12
    for cell in answers:
        assert len(cell.source.splitlines()) <= 10
        assert sum("image/png" in output.get("data", {}) for output in cell.outputs) == 1


def test_the_saved_outputs_have_no_errors_progress_bars_or_paths():
    for notebook in NOTEBOOKS.values():
        for output in (output for cell in notebook.cells for output in cell.get("outputs", ())):
            assert output.output_type != "error"
            text = output.get("text") or output.get("data", {}).get("text/plain", "")
            assert not re.search(r"\r|(?<!\w)/\w+/", text)


def test_the_course_project_saves_no_notices_about_the_machine_that_ran_it():
    for cell in NOTEBOOKS["course-project"].cells:
        assert all(output.get("name") != "stderr" for output in cell.get("outputs", ()))


def test_method_tutorial_contains_the_whole_gosgd_example_of_at_most_40_lines():
    example = (ROOT / "examples/gosgd.py").read_text().rstrip()
    assert example in [cell.source for cell in NOTEBOOKS["writing-a-method"].cells]
    assert len(example.splitlines()) <= 40
