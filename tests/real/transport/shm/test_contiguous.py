"""Mapping several buffers as one tensor, and detecting modified copy-on-write pages."""

import ctypes
import fcntl
import gc
import mmap
import os
import weakref
from itertools import accumulate, pairwise

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from offbeat.real.transport.shm import contiguous
from offbeat.real.transport.shm.buffers import SEALS, Place, Pool
from offbeat.real.transport.shm.contiguous import PAGE, ContiguousMapper, padding
from offbeat.real.transport.shm.mappings import Mappings
from offbeat.real.transport.shm.pages import Pagemap
from offbeat.system import linux


def pieces_of(pool: Pool, sizes: list[int], dtype: torch.dtype = torch.float32):
    """Return consecutive pieces of a range, each in its own buffer at the required page offset."""
    pieces = []
    for start, stop in pairwise(accumulate(sizes, initial=0)):
        lead = padding(start * dtype.itemsize) // dtype.itemsize
        piece = pool.tensor(lead + stop - start, dtype)[lead:]
        pieces.append(piece.copy_(torch.arange(start, stop)))
    return pieces


def concatenate(mapper: ContiguousMapper, pool: Pool, pieces):
    places = [pool.place(piece) for piece in pieces]
    assert None not in places
    return mapper.concatenate(pieces, places)


@given(st.lists(st.integers(1, 9000), min_size=1, max_size=5), st.sampled_from((4, 8)))
def test_mapped_tensor_equals_the_concatenated_pieces(sizes, width):
    dtype = {4: torch.float32, 8: torch.float64}[width]
    pool, mapper = Pool(), ContiguousMapper()
    pieces = pieces_of(pool, sizes, dtype)
    whole = concatenate(mapper, pool, pieces)
    if sum(sizes) * width < PAGE:
        assert whole is None
    else:
        assert torch.equal(whole, torch.arange(sum(sizes), dtype=dtype))
    mapper.close()
    pool.close()


def test_concatenated_tensor_shares_whole_pages_with_its_pieces():
    pool, mapper = Pool(), ContiguousMapper()
    pieces = pieces_of(pool, [5 * PAGE, 5 * PAGE + 100])
    whole = concatenate(mapper, pool, pieces)
    # The result shares the pieces' pages, so it sees later writes to them.
    pieces[0][17] = -1.0
    pieces[1][PAGE] = -2.0
    assert whole[17] == -1.0
    assert whole[5 * PAGE + PAGE] == -2.0


def test_writes_to_the_result_affect_neither_the_pieces_nor_later_results():
    pool, mapper = Pool(), ContiguousMapper()
    pieces = pieces_of(pool, [40_000, 40_000])
    for _ in range(3):
        whole = concatenate(mapper, pool, pieces)
        assert torch.equal(whole, torch.arange(80_000.0))
        whole.mul_(2.0)
        assert torch.equal(whole, 2 * torch.arange(80_000.0))
        assert torch.equal(pieces[0], torch.arange(40_000.0))
        assert torch.equal(pieces[1], torch.arange(40_000.0, 80_000.0))
        del whole


def test_writes_to_locked_pages_do_not_appear_in_later_results():
    pool, mapper = Pool(), ContiguousMapper()
    pieces = pieces_of(pool, [40_000, 40_000])
    for _ in range(3):
        whole = concatenate(mapper, pool, pieces)
        assert torch.equal(whole, torch.arange(80_000.0))
        whole.mul_(2.0)
        lock(whole.data_ptr(), whole.nbytes)
        del whole


def lock(address: int, length: int) -> None:
    """Lock a range of pages in memory, as `mlockall` does for the whole process."""
    if ctypes.CDLL(None).mlock(ctypes.c_void_p(address), ctypes.c_size_t(length)):
        pytest.skip("this user may not lock memory")


def test_writes_to_a_locked_mapping_do_not_appear_in_later_payloads():
    fd = linux.memfd_create("slot")
    os.ftruncate(fd, 4 * PAGE)
    fcntl.fcntl(fd, linux.F_ADD_SEALS, SEALS)
    mappings = Mappings(lambda token, length: None)
    mappings.add(1, 4 * PAGE, fd)
    for token in range(3):
        payload = torch.frombuffer(mappings.view(1, token, PAGE, 2 * PAGE), dtype=torch.uint8)
        assert not payload.any()
        payload.fill_(1)
        lock(payload.data_ptr(), payload.nbytes)
        del payload
    mappings.close()


def test_reused_region_shows_the_current_contents_of_its_buffers(monkeypatch):
    made = []
    build = contiguous._Region.__init__

    def counted(self, *arguments):
        made.append(self)
        build(self, *arguments)

    monkeypatch.setattr(contiguous._Region, "__init__", counted)
    pool, mapper = Pool(), ContiguousMapper()
    pieces = pieces_of(pool, [3000, 5000, 3000])
    for k in range(4):
        for piece in pieces:
            piece += 1
        whole = concatenate(mapper, pool, pieces)
        assert torch.equal(whole, torch.arange(11_000.0) + k + 1)
        del whole
    assert len(made) == 1
    # Results that are alive at the same time get separate regions, and the cache is bounded.
    held = [concatenate(mapper, pool, pieces) for _ in range(contiguous.REGIONS_KEPT + 5)]
    assert all(torch.equal(one, held[0]) for one in held)
    del held
    others = pieces_of(pool, [20_000])
    concatenate(mapper, pool, others)
    assert len(mapper._idle) <= contiguous.REGIONS_KEPT


def test_concatenated_tensor_keeps_its_pieces_alive():
    pool, mapper = Pool(), ContiguousMapper()
    whole = concatenate(mapper, pool, pieces_of(pool, [40_000, 40_000]))
    gc.collect()
    for _ in range(4):
        pool.tensor(40_000, torch.float32).fill_(-1.0)
    assert torch.equal(whole, torch.arange(80_000.0))


@pytest.mark.slow
def test_cached_region_keeps_its_buffer_alive():
    class Name:
        pass

    pool, mapper, name = Pool(), ContiguousMapper(), Name()
    (piece,) = pieces_of(pool, [5000])
    place = pool.place(piece)
    mapper.concatenate([piece], [Place(name, place.fd, place.offset)])
    alive = weakref.ref(name)
    del name
    gc.collect()
    assert alive() is not None


def test_concatenate_returns_none_for_pieces_that_cannot_be_mapped(monkeypatch):
    pool, mapper = Pool(), ContiguousMapper()
    first, second = pool.tensor(3000, torch.float32), pool.tensor(3000, torch.float32)
    assert (
        concatenate(mapper, pool, [first, second]) is None
    )  # 3000 floats do not fill whole pages.
    good = pieces_of(pool, [3000, 3000])
    places = [pool.place(piece) for piece in good]
    closed = linux.memfd_create("closed")
    os.close(closed)
    broken = [Place(place.buffer, closed, place.offset) for place in places]
    assert mapper.concatenate(good, broken) is None
    assert mapper.concatenate(good, places) is not None
    assert pool.place(torch.zeros(5000)) is None


@pytest.mark.parametrize("scans", [True, False])
def test_pagemap_detects_a_modified_page(scans):
    size = 50 * PAGE
    fd = linux.memfd_create("pages")
    os.ftruncate(fd, size)
    memory = mmap.mmap(fd, size, flags=mmap.MAP_PRIVATE)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    pagemap = Pagemap()
    pagemap._scans = scans
    assert not pagemap.has_private(address, size)
    assert sum(memory[::PAGE]) == 0  # Reading makes all pages resident, but still file-backed.
    assert not pagemap.has_private(address, size)
    memory[37 * PAGE + 5] = 1
    assert pagemap.has_private(address, size)
    assert not pagemap.has_private(address, 37 * PAGE)
    assert pagemap.has_private(address + 37 * PAGE, PAGE)
    memory.madvise(mmap.MADV_DONTNEED)
    assert not pagemap.has_private(address, size)
    pagemap.close()
    os.close(fd)


def test_pagemap_detects_modified_pages_that_are_swapped_or_last_in_the_range(monkeypatch):
    written, read, untouched = (
        (1 << 62).to_bytes(8, "little"),
        (5 << 61).to_bytes(8, "little"),
        bytes(8),
    )
    entries = []
    monkeypatch.setattr(os, "pread", lambda fd, n, at: b"".join(entries)[:n])
    pagemap = Pagemap()
    pagemap._scans = False
    entries[:] = [read, untouched, read]
    assert not pagemap.has_private(0, 3 * PAGE)
    entries[:] = [read, untouched, written]
    assert pagemap.has_private(0, 3 * PAGE)
    assert pagemap.has_private(0, 2 * PAGE + 1)
    assert not pagemap.has_private(0, 2 * PAGE)
    pagemap.close()


def test_pages_count_as_modified_if_the_pagemap_is_unreadable(monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    monkeypatch.setattr(os, "open", refuse)
    assert Pagemap().has_private(0, PAGE)
