"""Carry the finished runs of a built-in study to another machine, without their models and traces.

    python benchmarks/unfinished.py save NAME DIRECTORY
    python benchmarks/unfinished.py restore NAME DIRECTORY

`save` adds the runs in a study directory to `benchmarks/unfinished/NAME.jsonl`. After `restore`,
`offbeat study NAME --out DIRECTORY` computes only the other runs. It reuses a run only with the
same settings, data, and versions of offbeat and PyTorch.
"""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path
from typing import Any

from offbeat.grid.executor import Execution
from offbeat.grid.search import FIRST_SEED
from offbeat.grid.storage import CELLS, RESULT, saving
from offbeat.studies import StudyError, load_study, study_names
from offbeat.studies.probes import PROBES
from offbeat.studies.runners.base import Record
from offbeat.studies.schema import Study
from offbeat.studies.store import open_store, save_record
from offbeat.util.files import PART, whole

TABLES = Path(__file__).with_suffix("")


def needs_model(study: Study, run: str, record: dict[str, Any]) -> bool:
    """Return whether a measure has yet to probe the final model of a run."""
    seed = re.search(r"seed=(\d+)-\w+$", run)
    is_trial = seed is not None and int(seed[1]) >= FIRST_SEED
    if is_trial or record["probes"] or record["error"]:
        return False
    measures = str(study.measures | study.parts[run.partition(",")[0]].measures)
    return any(f"{probe}(" in measures for probe in PROBES)


def read_table(table: Path) -> dict[str, dict[str, Any]]:
    lines = table.read_text(encoding="utf-8").splitlines()
    return dict(map(json.loads, lines))


def save(study: Study, directory: Path, table: Path) -> int:
    """Add the self-contained runs in `directory` to `table`, and return its number of runs."""
    if not (directory / CELLS).is_dir():
        raise StudyError(f"{directory} contains no study; pass the --out of `offbeat study`")
    runs = read_table(table) if table.exists() else {}
    for path in (directory / CELLS).glob(f"*/{RESULT}"):
        if not (run := path.parent.name).startswith(PART):
            record = json.loads(path.read_bytes())
            if Record(**record).status != "failed" and not needs_model(study, run, record):
                runs[run] = record
    lines = [json.dumps(run, separators=(",", ":")) + "\n" for run in sorted(runs.items())]
    table.parent.mkdir(exist_ok=True)
    with whole(table) as path:
        path.write_text("".join(lines), encoding="utf-8")
    return len(runs)


def restore(table: Path, directory: Path) -> int:
    """Add the runs in `table` that `directory` lacks, and return their number."""
    runs = read_table(table)
    with open_store(directory, Execution(), print):
        missing = [run for run in runs if not (directory / CELLS / run).exists()]
        for run in missing:
            with saving(directory / CELLS / run) as folder:
                save_record(Record(**runs[run]), folder)
    return len(missing)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=["save", "restore"])
    parser.add_argument("name", choices=study_names(), metavar="NAME")
    parser.add_argument("directory", type=Path, metavar="DIRECTORY")
    arguments = parser.parse_args()
    table = TABLES / f"{arguments.name}.jsonl"
    try:
        if arguments.action == "save":
            print(
                f"{table} has {save(load_study(arguments.name), arguments.directory, table)} runs"
            )
        elif table.exists():
            print(f"Restored {restore(table, arguments.directory)} runs")
        else:
            print(f"No runs of {arguments.name} are saved, so the study starts from the beginning")
    except StudyError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
