"""Check the links, commands and Python examples of the documentation."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from offbeat.cli import main
from offbeat.experiments.config import build, experiment_parser, parse
from tests.docs.pages import ROOT, anchors, commands, markdown, prose, python_blocks, save_files
from tests.support.workplace import enter_workplace

DOCS = ROOT / "docs"
FILES = sorted([*DOCS.rglob("*.md"), *DOCS.glob("*/*.ipynb")])
PAGES = {page.relative_to(DOCS).as_posix(): markdown(page) for page in FILES}
# Programs that users may have copied from the manual, and that it has no room for.
KEPT = {f"programs/{page.name}": markdown(page) for page in ROOT.glob("tests/docs/programs/*.md")}
PROGRAMS = PAGES | dict(sorted(KEPT.items()))
OTHER_PAGES = (
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "benchmarks/README.md",
    "benchmarks/results/README.md",
)
EXAMPLES = sorted((ROOT / "examples").glob("*.yaml"))
# Commands that are slow or need a download. The tests of each feature cover them.
NOT_RUN = ("--workers 2 10 100", "CIFAR10")
# Blocks that need a recorded job.
FRAGMENTS = ("replay_loop(",)
# Its real workers find its state class only in a module.
SCRIPT = "how-to/test-your-own-method.md"


def runnable(text: str) -> list[list[str]]:
    return [c for c in commands(text) if not any(part in " ".join(c) for part in NOT_RUN)]


def blocks(text: str) -> list[str]:
    return [b for b in python_blocks(text) if not any(part in b for part in FRAGMENTS)]


@pytest.fixture
def workplace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    from tests.support.torchvision_data import generate_downloads  # It takes seconds to import.

    enter_workplace(tmp_path, monkeypatch)
    generate_downloads(monkeypatch)
    for name in ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


@pytest.mark.parametrize("page", [*PAGES, *(f"../{page}" for page in OTHER_PAGES)])
def test_links_and_anchors_resolve(page: str):
    source = DOCS / page
    for link in re.findall(r"\]\((?!https://)([^)]+)\)", prose(markdown(source))):
        path, _, anchor = link.partition("#")
        target = source.parent / path if path else source
        assert target.exists(), link
        assert not anchor or anchor in anchors(target.read_text()), link


def test_a_students_commands_work_in_every_shell():
    """cmd has no single quotes and no continuation with a backslash. zsh's prompt has no `#`."""
    guides = PAGES["README.md"].split("### Simulate and compare")[1].partition("###")[0]
    pages = ["../README.md", "install.md", "concepts.md", "tutorials/getting-started.md"]
    for page in pages + re.findall(r"\]\((.+)\)", guides):
        for line in re.findall(r"(?m)^ *(?:offbeat|make|pip) [a-z]+ .*", markdown(DOCS / page)):
            is_prose = not re.match(r" {4}|make|pip|.* --", line)
            assert is_prose or not re.search(r"['#]|\\$", line), f"{page}: {line}"


def test_every_torchvision_example_is_run():
    for page, text in PROGRAMS.items():
        assert not [b for b in re.findall(r"(?s)```py\n(.*?)```", text) if "torchvision" in b], page


def test_the_index_lists_every_page():
    for page in PAGES:
        in_studies = f"({page.removeprefix('studies/')})" in PAGES["studies/README.md"]
        folder, _, name = page.rpartition("/")
        in_studies |= f"({name})" in PAGES.get(f"{folder}/README.md", "")
        assert page == "README.md" or in_studies or f"({page})" in PAGES["README.md"]


def test_the_architecture_tree_names_every_package():
    tree = PAGES["design/architecture.md"].split("```")[1]
    packages = {path.parent.name for path in ROOT.glob("src/offbeat/*/__init__.py")}
    assert packages <= set(re.findall(r"(\w+)/", tree))


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.stem)
def test_example_config_builds_an_experiment(example: Path):
    parser = experiment_parser("offbeat")
    options = ["--config", str(example), "--method", "AsyncSGD"]
    assert build(parser, parse(parser, options)).cluster.workers >= 1


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page, text in PROGRAMS.items() if runnable(text)])
@pytest.mark.timeout(600)  # A page can have a dozen commands that train.
def test_every_command_runs(page: str, workplace: Path):
    text = PROGRAMS[page]
    save_files(text)
    for command in runnable(text):
        assert main(command[1:]) in (0, None), shlex.join(command)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_five_experiments_draw_their_figures(workplace: Path):
    script = Path("examples/five_experiments.sh").read_text()
    # Further seeds and rates would take minutes, and run no new code.
    short_search = "--seeds 0 --tuning_seeds 1 --rates 0.01,0.03 --extend 0"
    script = script.replace("seed=0,1,2", "seed=0").replace("--num_seeds 3", short_search)
    script = script.replace("--budget.epochs 5", "--budget.epochs 2")
    script = script.replace("--budget.train_loss 0.2", "--budget.train_loss 1")
    for command in re.findall(r"(?m)^offbeat (.*)", script):
        assert main(shlex.split(command)) in (0, None), command
    figures = re.findall(r"(?m)^# Figure: (.*)", script)
    assert [Path(figure).is_file() for figure in figures] == [True] * 5


@pytest.mark.slow
@pytest.mark.parametrize(
    "page", [page for page in PROGRAMS if blocks(PROGRAMS[page]) and page != SCRIPT]
)
def test_every_python_block_runs(page: str, workplace: Path):
    names = {"__name__": "docs"}
    for block in blocks(PROGRAMS[page]):
        if page == "how-to/compare-and-sweep.md":  # It trains hundreds of runs.
            block = block.replace("batch_size=16", "batch_size=128")
        exec(compile(block, f"docs/{page}", "exec"), names)


@pytest.mark.slow
def test_the_guide_for_a_new_method_runs_as_a_script(workplace: Path):
    script = "\n".join(blocks(PROGRAMS[SCRIPT])).replace("seconds=40", "seconds=15")
    Path("guide.py").write_text(script, encoding="utf-8")
    done = subprocess.run([sys.executable, "guide.py"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "edge of the grid" not in done.stdout
    assert all(name in Path("paper/results.tex").read_text() for name in ("Damped", "Rennala"))
