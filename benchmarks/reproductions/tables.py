"""Tables whose rows define runs and record their results."""

import csv
import time
from collections.abc import Callable
from pathlib import Path

from offbeat.runs.locks import hold
from offbeat.util.files import atomic_write

Row = dict[str, str]


def read(path: Path) -> list[Row]:
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def fill(table: Path, run: Callable[[Row, Path], dict[str, object]], folder: Path) -> None:
    """Run each unfinished row that no other process is running, and record what it returns."""
    folder.mkdir(parents=True, exist_ok=True)
    for index in range(len(read(table))):
        with (folder / f"{index}.lock").open("w") as claim:
            if not hold(claim.fileno()) or (row := read(table)[index])["cpu_seconds"]:
                continue
            began = time.process_time()
            result = run(row, folder / str(index))
            result.setdefault("cpu_seconds", round(time.process_time() - began, 1))
            _update(table, index, result, folder / "table.lock")
            print(", ".join(f"{key} {value}" for key, value in (row | result).items()), flush=True)


def _update(table: Path, index: int, result: dict[str, object], lock: Path) -> None:
    with lock.open("w") as claim:
        while not hold(claim.fileno()):
            time.sleep(0.1)
        rows = read(table)
        rows[index] |= {key: str(value) for key, value in result.items()}
        with atomic_write(table) as part, part.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
            writer.writeheader()
            writer.writerows(rows)
