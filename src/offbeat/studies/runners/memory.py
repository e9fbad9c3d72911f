"""The study runner that trains on real processes while sampling their memory."""

from __future__ import annotations

import multiprocessing.process
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from ...experiments.experiment import Experiment
from ..schema import Settings
from .base import Record
from .training import ProcessRunner

SAMPLING_SECONDS = 0.05


def proportional_memory(pid: int | None) -> int:
    """Return a process's anonymous and shared memory in bytes, or 0 if it has exited.

    A page that n processes map counts 1/n. Mapped files are excluded because their share depends
    on unrelated processes.
    """
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii")
    except OSError:
        return 0
    return 1024 * sum(map(int, re.findall(r"^Pss_(?:Anon|Shmem): +(\d+) kB", text, re.MULTILINE)))


class MemoryRunner(ProcessRunner):
    """Adds the metric `peak_memory`: the most bytes that all workers and servers held at once."""

    def trial(self, settings: Settings) -> Record:
        record = super().trial(settings)
        record.summary["peak_memory"] = float("nan")
        return record

    def run(self, config: Experiment, seed: int, folder: Path) -> Record:
        unrelated = _child_pids()
        finished = threading.Event()

        def watch_peak() -> int:
            peak = 0
            while not finished.wait(SAMPLING_SECONDS):
                peak = max(peak, sum(map(proportional_memory, _child_pids() - unrelated)))
            return peak

        with ThreadPoolExecutor(1) as pool:
            peak = pool.submit(watch_peak)
            try:
                record = super().run(config, seed, folder)
            finally:
                finished.set()
        record.summary["peak_memory"] = peak.result() or float("nan")
        return record


def _child_pids() -> set[int | None]:
    """Return the IDs of this process's `multiprocessing` children."""
    # Avoid active_children(), which polls them and would race with the run for their exit codes.
    pids = set[int | None]()
    for child in vars(multiprocessing.process)["_children"].copy():
        with suppress(ValueError):  # Already closed.
            pids.add(child.pid)
    return pids
