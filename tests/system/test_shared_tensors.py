"""Tensors that are shared by descriptors reach a pool's workers within the limit on open files."""

import pytest
import torch

from offbeat.system import open_files
from offbeat.system.parallel import parallel_map

pytestmark = pytest.mark.linux


def mark(tensors):
    return sum(int(tensor.add_(1).item()) for tensor in tensors)


@pytest.fixture
def rows():
    """Views of one storage, as in a batch of a DataLoader. They outnumber the soft limit."""
    import resource

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    yield list(torch.zeros(300).share_memory_())
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_the_soft_limit_is_raised_and_the_tensors_stay_shared(rows):
    with parallel_map(2) as run:
        assert list(run(mark, [rows], fallback=str)) == [300]
    assert sum(rows) == 300


def test_items_fall_back_if_the_limit_cannot_be_raised(rows, monkeypatch):
    monkeypatch.setattr(open_files, "FILE_LIMIT", 256)
    with parallel_map(2) as run:
        first, second = run(mark, [rows, rows], fallback=str)
    assert first == second
    assert "300 tensors in shared memory needs too many open files" in first
