"""Large messages are copied once on each side, and remain in the format of safetensors."""

import math

import pytest
import torch

from offbeat.encoding import EncodingError, decode, encode, form, read
from offbeat.encoding.read import decode_message
from offbeat.encoding.write import encode_message
from offbeat.system.allocator import HUGE_FROM_BYTES
from tests.encoding.test_encoding import DTYPES, Point, same


@pytest.fixture
def all_large(monkeypatch):
    monkeypatch.setattr(form, "HUGE_FROM_BYTES", 0)


def writable(data):
    return memoryview(bytearray(data))


@pytest.mark.usefixtures("all_large")
@pytest.mark.parametrize("shape", [(), (0,), (3,), (2, 0, 3), (2, 3)])
def test_each_side_agrees_with_safetensors(shape):
    def tensor(dtype):
        count = math.prod(shape) * dtype.itemsize
        return torch.randint(2, (count,), dtype=torch.uint8).view(dtype).reshape(shape)

    value = [*map(tensor, reversed(DTYPES)), b"odd", Point(0.5, "\u03b7"), torch.rand(2, 3).T]
    assert same(decode(encode_message(value)), value)
    assert same(decode_message(writable(encode(value))), value)


def test_a_large_tensor_is_copied_once_to_aligned_memory_of_its_own(monkeypatch):
    unpacked, unpack = {}, read.unpack
    monkeypatch.setattr(read, "unpack", lambda data: unpacked.update(unpack(data)) or unpacked)
    vector = torch.rand(HUGE_FROM_BYTES // 4)
    expected, data = vector.clone(), encode_message({"vector": vector})
    vector.zero_()
    decoded = decode_message(data)["vector"]
    data[:] = bytes(data.nbytes)
    assert torch.equal(decoded, expected)
    assert decoded.data_ptr() == unpacked["vector"].data_ptr()
    assert decoded.data_ptr() % 64 == 0


@pytest.mark.usefixtures("all_large")
def test_damaged_messages_are_refused():
    data = bytes(encode_message([torch.ones(3), torch.ones(2, dtype=torch.uint8)]))
    changes = [(b"F32", b"F31"), (b"F32", b"F64"), (b"[3]", b"[4]"), (b"[12, 14]", b"[12, 13]")]
    truncated = [data[:length] for length in range(len(data))]
    for damaged in [*truncated, *(data.replace(*change) for change in changes)]:
        with pytest.raises(EncodingError, match="invalid encoded data"):
            decode_message(writable(damaged))
