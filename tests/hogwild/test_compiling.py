"""The cache of compiled kernels."""

import errno

from numba.core.caching import IndexDataCacheFile

from offbeat.hogwild.kernels import compiling


def double(x):
    return 2 * x


def test_a_kernel_runs_on_a_full_disk_and_is_cached_once_there_is_room(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(compiling.config, "CACHE_DIR", str(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(IndexDataCacheFile, "save", full)
        assert compiling.compiled(double)(1) == 2
    kernels = [compiling.compiled(double) for _ in range(2)]
    assert [kernel(2) for kernel in kernels] == [4, 4]
    assert [len(kernel.stats.cache_hits) for kernel in kernels] == [0, 1]
