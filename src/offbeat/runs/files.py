"""The directory that stores a run: how its files are written, read and found.

run.json is written last, so it marks a complete directory. It records the size of each other file,
by which a reader detects truncation. Reading imports none of the code that the files name.
"""

from __future__ import annotations

import json
import math
import os
import platform
import re
import shutil
import zlib
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Protocol
from zipfile import BadZipFile

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file, save, save_file
from torch import Tensor

from ..core.trace import Trace
from ..encoding import decode, encode
from ..experiments.description import describe_saved
from ..experiments.identity.input_record import InputRecord, is_record
from ..experiments.metrics import COLUMNS, REQUIRED_COLUMNS, Metrics
from ..experiments.parsing.config_file import dump_settings, read_settings
from ..experiments.saved import (
    SavedExperiment,
)
from ..migrations.kinds import read_error, read_notes
from ..migrations.runs import RUN, SavedRun
from ..system.shell import quote
from ..tensors.parameters import Layout
from ..textio.csv_output import append_row, unescape, write_rows
from ..textio.tables import Table, is_missing, read_table
from ..util.errors import error_fields
from ..util.files import PARTIAL_PREFIX, atomic_write, write_text
from ..util.notices import note_fields
from ..util.version import __version__
from .frozen import Frozen
from .outcome import History

PYTHON_STATE_FILE = "python_state.safetensors"
"""A run has this file only if training changed its model or loss, or a callback has state."""
RUN_FILES = ("experiment.yaml", "metrics.csv", "trace.npz", "model.safetensors", PYTHON_STATE_FILE)
"""The files of a run directory, apart from run.json, which is written last."""


class _Result(History, Protocol):
    """The attributes of a `Run` that its directory stores."""

    seconds: float
    notes: list[str]
    vector: Tensor
    layout: Layout
    resolved: dict[str, Any]
    reasons: dict[str, str]
    fused_conv: bool
    _proof_failure: str | None
    summary: str
    inputs: InputRecord | None
    _python_state: list[Any]

    @property
    def state_dict(self) -> dict[str, Tensor]: ...


def write_run(
    directory: Path, run: _Result, directions: Mapping[str, bool], frozen: Frozen
) -> None:
    """Write a run's files, replacing any. `directions` has the metrics' `higher_is_better`."""
    directory.mkdir(parents=True, exist_ok=True)
    is_script = run.description.is_script
    config = run.description.config | run.resolved
    write_text(directory / "experiment.yaml", dump_settings(config))
    _write_metrics(directory / "metrics.csv", run.metrics)
    if not is_script:
        with atomic_write(directory / "model.safetensors") as path:
            _save_tensors(run.state_dict, path)
            # safetensors makes the file private to its owner. Give it the other files' mode.
            shutil.copymode(directory / "experiment.yaml", path)
    if run._python_state:
        with atomic_write(directory / PYTHON_STATE_FILE) as path:
            path.write_bytes(encode(run._python_state))
    # The trace comes after the model, which matters more if the disk fills up.
    with atomic_write(directory / "trace.npz") as path:
        run.trace.save(path)
    record = {
        **RUN.entry(),
        "mode": run.mode,
        "seconds": run.seconds,
        "stop": run.stop,
        **error_fields(run.error),
        **note_fields(run.notes),
        "description": run.description.record(),
        "versions": getattr(run, "_versions", None) or versions(),
        "reasons": run.reasons,
        "fused_conv": run.fused_conv,
        "proof_failure": run._proof_failure,
        "layout": {"names": run.layout.names, "shapes": run.layout.shapes},
        "evaluations": len(run.metrics),
        "inputs": run.inputs,
        "higher_is_better": directions,
    }
    if frozen.left_out:
        record["left_out"] = frozen.left_out
    # `read_run` detects truncation from "evaluations" (rows) and "bytes" (each file's size).
    if is_script:
        # Disable those checks, because a reader may see the files of the next save.
        record |= {"evaluations": 0, "bytes": None}
        record |= {"dtype": str(run.vector.dtype), "summary": run.summary}
    else:
        names = [name for name in RUN_FILES if run._python_state or name != PYTHON_STATE_FILE]
        record["bytes"] = {name: (directory / name).stat().st_size for name in names}
    write_text(directory / "run.json", json.dumps(record, indent=2) + "\n")


class MetricsFile:
    """The metrics.csv of a run in progress. It replaces the state from which the run resumed."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "metrics.csv"
        self._columns: list[str] = []

    def update(self, rows: Sequence[Metrics]) -> None:
        """Write the latest of `rows`, or all of them on the first call."""
        # A full disk or an open file must not stop training. `Run.save` reports a lasting error.
        # After a failed write `_columns` stays empty, so the next call rewrites the whole file.
        names, self._columns = self._columns, []
        with suppress(OSError):
            if names and rows[-1].extra.keys() <= {*names}:
                append_row(self.path, map(rows[-1].get, names))
            else:
                self.path.parent.mkdir(parents=True, exist_ok=True)
                self.path.with_name("run.json").unlink(missing_ok=True)
                names = _write_metrics(self.path, rows, retry=False)
            self._columns = names


def _write_metrics(path: Path, rows: Sequence[Metrics], *, retry: bool = True) -> list[str]:
    names = [*COLUMNS, *dict.fromkeys(name for row in rows for name in row.extra)]
    write_rows(path, names, (map(row.get, names) for row in rows), retry=retry)
    return names


def read_run(folder: Path, *, with_trace: bool = True) -> dict[str, Any]:
    """Return the fields of the `Run` that a directory stores.

    Raises:
        ValueError: if a file is missing or corrupt.
    """
    require_finished(folder)
    with _reading(folder / "run.json") as path:
        record = json.loads(path.read_text(encoding="utf-8"))
        version = RUN.pop_version(record, "it")
        sizes = record["bytes"]  # The size of each file when saved, or None for a script's job.
    with _reading(folder / "experiment.yaml", sizes) as path:
        config = read_settings(path)
    with _reading(folder / "metrics.csv") as path:
        rows = [row.as_dict() for row in _load_metrics(path, record)]
    with _reading(folder / "run.json"):
        RUN.upgrade(version, SavedRun(folder, record, config, rows))
        names, shapes = record["layout"]["names"], record["layout"]["shapes"]
        layout = Layout(tuple(names), tuple(tuple(shape) for shape in shapes))
        outcome = {name: record[name] for name in ("mode", "seconds", "stop")}
        outcome["error"] = read_error(record)
        outcome["notes"] = read_notes(record)
        outcome["inputs"] = record["inputs"] if is_record(record["inputs"] or {}) else None
        outcome["reasons"] = dict(record.get("reasons", {}))
        outcome["fused_conv"] = record["fused_conv"] is True
        outcome["_proof_failure"] = record["proof_failure"]
        outcome["_versions"] = {k: str(v) for k, v in dict(record["versions"]).items()}
        outcome["_saved_directions"] = dict(record["higher_is_better"])
        outcome["_frozen"] = Frozen(left_out=dict(record.get("left_out", {})))
    with _reading(folder / "experiment.yaml") as path:
        description = describe_saved(config, record.get("description"))
        experiment = SavedExperiment(path, description)
    trace = _load_trace(folder, sizes) if with_trace else Trace()
    vector, buffers = _load_model(folder, record, layout, is_script=description.is_script)
    if sizes and PYTHON_STATE_FILE in sizes:
        with _reading(folder / PYTHON_STATE_FILE, sizes) as path:
            outcome["_python_state"] = decode(path.read_bytes(), device="cpu")
    return {
        "experiment": experiment,
        "metrics": [Metrics.from_dict(row) for row in rows],
        "trace": trace,
        "vector": vector,
        "layout": layout,
        "buffers": buffers,
        "summary": str(record.get("summary") or ""),
        **outcome,
    }


def _load_trace(folder: Path, sizes: Mapping[str, int] | None) -> Trace:
    if not (folder / "trace.npz").exists() and (folder / "cell.json").exists():
        raise ValueError(f"{folder} is from a sweep with --light, which does not save traces")
    with _reading(folder / "trace.npz", sizes) as path:
        return Trace.load(path)


def read_cell_run(folder: Path, metrics: list[dict[str, float]]) -> SavedRun:
    """Read only the record and the settings of a sweep's cell, and upgrade them with `metrics`."""
    path = folder / "run.json"  # A cell whose model raised an exception has none.
    record = json.loads(path.read_bytes()) if path.is_file() else RUN.entry()
    saved = SavedRun(folder, record, read_settings(folder / "experiment.yaml"), metrics)
    RUN.upgrade(RUN.pop_version(record, path), saved)
    return saved


def _load_metrics(path: Path, record: Mapping[str, Any]) -> list[Metrics]:
    """Read metrics.csv, and check against run.json (`record`) that it is not truncated."""
    sizes = record["bytes"]
    # A spreadsheet may have changed this file's size, so check it only if it looks truncated.
    if sizes and _is_cut_short(path, sizes[path.name], has_count="evaluations" in record):
        _require_size(path, sizes[path.name])
    metrics = read_metrics(path)
    if len(metrics) < (count := record.get("evaluations", 0)):
        raise ValueError(f"it has {len(metrics):,} rows, but had {count:,} when saved")
    return metrics


def read_state_names(folder: Path) -> list[str]:
    """Return the keys of a saved model without reading its tensors, or [] if it is unreadable."""
    with suppress(OSError, SafetensorError), safe_open(folder / "model.safetensors", "pt") as file:
        return file.keys()
    return []


def _load_model(
    folder: Path, record: Mapping[str, Any], layout: Layout, *, is_script: bool
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return the flat parameters and the buffers. `record` holds the contents of run.json."""
    if is_script:
        # A script's job has no model. Its empty vector only records the dtype.
        with _reading(folder / "run.json"):
            dtype = vars(torch)[str(record["dtype"]).removeprefix("torch.")]
            return torch.empty(0, dtype=dtype), {}
    with _reading(folder / "model.safetensors", record["bytes"]) as path:
        state = _load_tensors(path)
        vector = layout.flatten([state.pop(name) for name in layout.names])
    # Copy the buffers, which would keep the file mapped. Windows could not rename its folder.
    return vector, {name: tensor.clone() for name, tensor in state.items()}


def require_finished(folder: Path) -> None:
    """Check that a directory holds a finished run.

    Raises:
        ValueError: if it does not. If the run has checkpoints, the message says how to resume it.
    """
    if (folder / "run.json").is_file():
        return
    if (folder / "checkpoints").is_dir():
        command = "simulate" if (folder / "checkpoints" / "history").exists() else "run"
        raise ValueError(
            f"the run in {folder} is unfinished but has checkpoints: "
            f"resume it with `offbeat {command} --resume {quote(folder)}`"
        )
    raise ValueError(f"{folder} has no run.json: not a run directory, or the run did not finish")


def run_directories(folder: Path) -> list[Path]:
    """Return `folder` if it is a run directory, or else the runs directly in it or in `cells`.

    A folder that holds both a sweep and a run counts as the sweep.
    """
    if (folder / "run.json").is_file() and not (folder / "sweep.yaml").is_file():
        return [folder]
    below = [*folder.glob("*/run.json"), *folder.glob("cells/*/run.json")]
    return sorted(
        (p.parent for p in below if not p.parent.name.startswith(PARTIAL_PREFIX)), key=_by_numbers
    )


def _by_numbers(path: Path) -> tuple[list[str | float], Path]:
    """A sort key that puts `workers=4` before `workers=16`."""
    parts = re.split(r"(\d+(?:\.\d+)?(?:e-?\d+)?)", path.as_posix())
    return [float(part) if k % 2 else part for k, part in enumerate(parts)], path


def load_parameters(directory: Path, layout: Layout) -> Tensor:
    """Load the final parameters (d,) from a run directory.

    Raises:
        ValueError: if the file is missing or corrupt.
    """
    with _reading(directory / "model.safetensors") as path:
        stored = _load_tensors(path)
        return layout.flatten([stored[name] for name in layout.names])


def _save_tensors(tensors: Mapping[str, Tensor], path: Path) -> None:
    """Write a safetensors file. A sparse tensor becomes its indices, values and shape.

    A tensor of a dtype that safetensors refuses, such as complex128, becomes its bytes.
    """
    dense: dict[str, Tensor] = {}
    for name, tensor in tensors.items():
        if tensor.layout == torch.strided:
            dense[name] = tensor
        else:
            coo = tensor.to_sparse_coo().coalesce()
            dense[f"{name}:indices"], dense[f"{name}:values"] = coo.indices(), coo.values()
            dense[f"{name}:{tensor.layout}"] = torch.tensor(tensor.shape)
    for name in [name for name in dense if not _can_store(dense[name].dtype)]:
        tensor = dense.pop(name)
        elements = tensor.detach().resolve_conj().flatten().contiguous()
        dense[f"{name}:{tensor.dtype}"] = elements.view(torch.uint8).view(
            *tensor.shape, tensor.itemsize
        )
    try:
        save_file({name: tensor.contiguous() for name, tensor in dense.items()}, path)
    except SafetensorError as error:
        # Such as a full disk. safetensors 0.5 has the second wording.
        if code := re.search(r"(?:os error|Os \{ code:) (\d+)", str(error)):
            raise OSError(int(code[1]), os.strerror(int(code[1]))) from error
        raise


@cache
def _can_store(dtype: torch.dtype) -> bool:
    """Return whether the installed release of safetensors has this dtype."""
    try:
        save({"probe": torch.empty(1, dtype=dtype)})
    except KeyError, SafetensorError:
        return False
    return True


def _load_tensors(path: Path) -> dict[str, Tensor]:
    """Read what `_save_tensors` wrote. Block-sparse tensors are returned in COO layout."""
    tensors = load_file(path)
    for key in [key for key in tensors if ":torch." in key]:
        name, _, suffix = key.rpartition(":torch.")
        dtype = vars(torch).get(suffix)
        if isinstance(dtype, torch.dtype):
            data = tensors.pop(key)
            if data.dtype != torch.uint8 or data.shape[-1:] != (dtype.itemsize,):
                raise ValueError(f"{name} does not hold the bytes of {dtype} values")
            tensors[name] = data.clone().view(dtype).squeeze(-1)  # The copy is aligned.
    for key in [key for key in tensors if ":torch.sparse_" in key]:
        name, _, layout = key.rpartition(":torch.")
        indices, values = tensors.pop(f"{name}:indices"), tensors.pop(f"{name}:values")
        shape = tensors.pop(key).tolist()
        try:
            coo = torch.sparse_coo_tensor(indices, values, shape, check_invariants=True).coalesce()
        except RuntimeError as error:
            raise ValueError(f"{name}: {error}") from error
        is_compressed = layout in ("sparse_csr", "sparse_csc")
        tensors[name] = coo.to_sparse(layout=getattr(torch, layout)) if is_compressed else coo
    return tensors


def read_metrics(path: Path) -> list[Metrics]:
    """Read a metrics.csv, which a spreadsheet may have saved again."""
    table = read_table(path, header=True)
    # Map column indices to names. Keep the standard columns, and any others that hold metrics.
    standard = {table.find(name): name for name in COLUMNS}
    names = {
        k: standard.get(k, unescape(name))
        for k, name in enumerate(table.names)
        if k in standard or (name and not _is_comment_column(table, k))
    }
    if missing := [name for name in REQUIRED_COLUMNS if name not in names.values()]:
        raise ValueError(f"missing columns {', '.join(missing)}")
    columns = [table.numbers(k, missing=True, infinite=True).tolist() for k in names]
    rows = [dict(zip(names.values(), row, strict=True)) for row in zip(*columns, strict=True)]
    for k, row in enumerate(rows):
        for name in ("seconds", "samples", "steps", "bytes"):
            if not math.isfinite(row[name]):
                raise table.error(k, f"{name} is missing")
    return [Metrics.from_dict(row) for row in rows]


def _is_comment_column(table: Table, column: int) -> bool:
    """Return whether a column is text that the user added."""
    if table.is_numeric(column):
        return False
    return not all(is_missing(text) or "inf" in text for text in table.cells(column).values)


def _is_cut_short(path: Path, size: int, has_count: bool) -> bool:
    """Return whether a metrics.csv was truncated, as opposed to rewritten by another program.

    `size` is its saved size. If `has_count`, the caller detects the loss of whole rows itself.
    """
    content = path.read_bytes()
    has_full_size = len(content.removesuffix(b"\r\n")) + 2 >= size  # The last CRLF is optional.
    if has_full_size or (has_count and content.endswith(b"\n")):
        return False
    # The file is shorter than when it was saved. It was truncated if it still looks like our own
    # output, which has CRLF line endings and a first time of "0.0" where a spreadsheet writes "0".
    header, *rows = content.split(b"\r\n")
    if not rows:
        return b"\n" not in header and b"\r" not in header[:-1]
    return rows[0][:4] == b"0.0,"[: len(rows[0])]  # The cut may be inside that first value.


def _require_size(path: Path, size: int) -> None:
    candidates = {actual := path.stat().st_size}
    if actual != size and path.suffix == ".yaml":  # Git may have converted the line endings.
        text = path.read_bytes().replace(b"\r\n", b"\n")
        candidates |= {len(text), len(text) + text.count(b"\n")}
    if size not in candidates:
        raise ValueError(f"it has {actual:,} bytes, but had {size:,} when saved")


@contextmanager
def _reading(path: Path, sizes: Mapping[str, int] | None = None) -> Generator[Path]:
    """Yield `path`, and turn any failure to read it into a ValueError that names the file.

    If given, `sizes` holds the saved size of each file, which the file must still have.
    """
    try:
        if sizes is None:
            path.stat()  # Only check that it exists.
        else:
            _require_size(path, sizes[path.name])
        yield path
    except FileNotFoundError:
        raise ValueError(f"{path} is missing") from None
    except KeyError as error:
        raise ValueError(f"{path} is corrupt: missing {error}") from error
    except (
        ValueError,
        TypeError,
        OSError,
        EOFError,
        BadZipFile,
        zlib.error,
        SafetensorError,
    ) as error:
        raise ValueError(f"{path} cannot be read: {' '.join(str(error).split())}") from error


def versions() -> dict[str, str]:
    """Return the library versions and the processor type, on which exact results depend."""
    return {
        "offbeat": __version__,
        "torch": str(torch.__version__),
        "numpy": np.__version__,
        "python": platform.python_version(),
        "machine": platform.machine(),
    }
