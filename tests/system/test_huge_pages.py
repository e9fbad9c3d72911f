"""A process that goes on for a while gets its memory in huge pages."""

import itertools
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from offbeat.system import huge_pages
from offbeat.system.huge_pages import HugePages, move

SCRIPT = """
from pathlib import Path
from offbeat.system.huge_pages import move

def huge():
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("AnonHugePages"))

# In pieces as Python's own objects are, not in one mapping.
held = [bytes([i % 251]) * 400 for i in range(100_000)]
before = huge()
moved = sum(move())
assert all(piece == bytes([i % 251]) * 400 for i, piece in enumerate(held))
print(moved, huge() - before)
"""


def test_memory_is_moved_and_stays_what_it_was() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", SCRIPT], check=True, timeout=120, capture_output=True, text=True
    )
    moved, kilobytes = map(int, ended.stdout.split())
    if not moved:
        pytest.skip("this system has no huge pages, or cannot move to them")
    # 43 MB are held at least, of which the edges of every mapping stay where they are.
    assert moved >= 8
    assert kilobytes > 0


SPARSE = """
import mmap
from offbeat.system.huge_pages import move

def used():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * mmap.PAGESIZE

SIZE, HUGE = 256 << 20, 2 << 20
memory = mmap.mmap(-1, SIZE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
for first in range(0, SIZE, HUGE):
    memory[first] = 1
before = used()
sum(move())
print(used() - before)
"""


def test_memory_that_is_hardly_used_takes_no_more_of_it() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", SPARSE], check=True, timeout=120, capture_output=True, text=True
    )
    assert int(ended.stdout) < 64 << 20


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"enabled": "always madvise [never]\n", "hpage_pmd_size": "2097152\n"},
        {"enabled": "always [madvise] never\n", "hpage_pmd_size": "none\n"},
        {"enabled": "[always] madvise never\n", "hpage_pmd_size": "536870912\n"},
    ],
    ids=["unknown to the system", "forbidden", "of no known size", "too large"],
)
def test_nothing_is_moved_where_it_may_not_be(
    files: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(huge_pages, "_SYSTEM", tmp_path)
    monkeypatch.setattr(huge_pages, "_move", lambda size, regions: [True])
    assert not any(move())


def test_memory_is_moved_once_when_the_process_is_settled(monkeypatch: pytest.MonkeyPatch) -> None:
    moved: list[int] = []

    def moves() -> Iterator[bool]:
        for page in itertools.count():
            moved.append(page)
            # Half of them are hardly used.
            yield page % 2 == 0

    monkeypatch.setattr(huge_pages, "move", moves)
    monkeypatch.setattr(huge_pages, "MOST_PAGES", 3)
    monkeypatch.setattr(huge_pages, "SETTLED_SECONDS", 0.05)
    pages = HugePages()
    pages.tick()
    assert moved == []
    time.sleep(0.05)
    for _ in range(3):
        pages.tick()
    for thread in threading.enumerate():
        if thread.name == "huge pages":
            thread.join()
    assert moved == [0, 1, 2, 3, 4]


def test_processes_that_share_cores_share_their_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda process: range(3))
    assert HugePages.of_one_of(3) is not None
    assert HugePages.of_one_of(4) is None
