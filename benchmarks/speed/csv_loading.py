"""Time loading a CSV problem beside `pandas.read_csv`, for growing numbers of rows and columns.

python -m benchmarks.speed.csv_loading
"""

import contextlib
import io
import tempfile
import time
from pathlib import Path

import numpy as np
import pandas as pd

from offbeat.problems import CSV

SHAPES = [(75_000, 1), (300_000, 1), (600_000, 1), (2_000, 40), (2_000, 160)]
"""Rows, and copies of the twelve input columns."""


def mixed_table(rows: int, copies: int) -> pd.DataFrame:
    """Return integers, floats with missing values, categories and dates."""
    rng, columns = np.random.default_rng(0), {}
    for k in range(copies):
        for high in (90, 100, 1_000_000):
            columns[f"integer_{high}_{k}"] = rng.integers(high, size=rows)
        for missing in (0, 0.01, 0.1):
            values = rng.normal(size=rows).round(4)
            columns[f"float_{missing}_{k}"] = np.where(rng.random(rows) < missing, np.nan, values)
        for count in (2, 5, 8, 16, 40):
            columns[f"text_{count}_{k}"] = rng.choice([f"value {j}" for j in range(count)], rows)
        columns[f"date_{k}"] = np.datetime64("2015-01-01") + rng.integers(3000, size=rows)
    return pd.DataFrame(columns | {"label": rng.choice(["no", "yes"], rows)})


def seconds(path: Path) -> tuple[float, float]:
    """Return the CPU time of pandas and of offbeat."""
    path.touch()  # Invalidates the cache.
    start = time.process_time()
    pd.read_csv(path)
    middle = time.process_time()
    with contextlib.redirect_stderr(io.StringIO()):
        CSV(path=path).data()
    return middle - start, time.process_time() - middle


def main() -> None:
    print("   rows  columns  pandas, s  offbeat, s  ratio")
    with tempfile.TemporaryDirectory() as directory:
        for rows, copies in SHAPES:
            mixed_table(rows, copies).to_csv(path := Path(directory, "table.csv"), index=False)
            base, own = np.min([seconds(path) for _ in range(3)], axis=0)
            print(f"{rows:7,} {12 * copies + 1:8,} {base:10.2f} {own:11.2f} {own / base:6.1f}")


if __name__ == "__main__":
    main()
