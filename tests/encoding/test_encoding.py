"""Encoded values round-trip exactly, and invalid data is rejected."""

import enum
import json
import math
import struct
import sys
import types
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field, fields, is_dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load, save, save_file

from offbeat.core.messages import message
from offbeat.core.node import Shard
from offbeat.encoding import (
    EncodingError,
    check_types,
    decode,
    decode_apart,
    encode,
    encode_apart,
    form,
    read,
    type_name,
)
from offbeat.encoding.read import decode_message
from offbeat.encoding.slices import cut_into_slices, read_slice, write_slice
from offbeat.encoding.write import encode_message
from offbeat.system.allocator import HUGE_FROM_BYTES


class Colour(enum.Enum):
    RED = 1
    GREEN = "g"


class Level(enum.IntEnum):
    LOW = 1


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: float
    name: str


@dataclass
class Momentum:
    vector: torch.Tensor | None = None
    by_rank: dict[int, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Slotted:
    number: int


@dataclass(frozen=True)
class Squared:
    number: int

    def __post_init__(self):
        raise AssertionError("a constructor ran")

    @cached_property
    def square(self):
        return self.number**2


@dataclass
class Swollen(list):
    number: int = 0


@message
class Note:
    values: torch.Tensor
    count: int


def same(a: Any, b: Any) -> bool:
    """Return whether two values have the same types and are bitwise identical, recursively."""
    if type(a) is not type(b):
        return False
    if isinstance(a, torch.Tensor):
        return a.dtype == b.dtype and a.shape == b.shape and octets(a) == octets(b)
    if isinstance(a, np.ndarray | np.generic):
        return a.dtype == b.dtype and a.shape == b.shape and a.tobytes() == b.tobytes()
    if isinstance(a, float):
        return struct.pack("d", a) == struct.pack("d", b)
    if isinstance(a, dict):
        return same(list(a.items()), list(b.items()))
    if isinstance(a, list | tuple):
        return len(a) == len(b) and all(map(same, a, b))
    if isinstance(a, set | frozenset):  # Not ==, which fails for NaN.
        return len(a) == len(b) and all(any(same(x, y) for x in a) for y in b)
    if is_dataclass(a):
        return all(same(getattr(a, f.name), getattr(b, f.name)) for f in fields(a))
    if isinstance(a, deque):
        return a.maxlen == b.maxlen and same(list(a), list(b))
    return a == b


def octets(tensor: torch.Tensor) -> list[int]:
    return tensor.contiguous().reshape(-1).view(torch.uint8).tolist()


scalars = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.integers(-(10**400), 10**400)
    | st.floats()
    | st.text(st.characters())  # Includes unpaired surrogates.
    | st.binary()
    | st.sampled_from([Colour.RED, Colour.GREEN, Level.LOW, Access.WRITE])
    | st.builds(lambda parts: Path("/".join(parts)), st.lists(st.text("abé", min_size=1)))
)
tensors = st.builds(
    lambda values, dtype: torch.tensor(values).to(dtype),
    st.lists(st.integers(0, 1)) | st.integers(0, 1) | st.lists(st.just([1, 2, 3]), max_size=3),
    st.sampled_from(
        [torch.float32, torch.bfloat16, torch.bool, torch.int64, torch.uint16, torch.complex128]
    ),
)
arrays = st.builds(
    lambda values, dtype: np.array(values).astype(dtype),
    st.lists(st.integers(0, 9)) | st.integers(0, 9),
    st.sampled_from(["f8", ">f4", "i1", "u2", "?", "c8", "U3", "S2", "m8[s]"]),
)
keys = scalars | st.tuples(st.integers(), st.text())
values = st.recursive(
    scalars | tensors | arrays | arrays.map(lambda array: array[()]),
    lambda inner: (
        st.lists(inner)
        | st.lists(inner).map(tuple)
        | st.lists(keys).map(set)
        | st.frozensets(keys)
        | st.builds(deque, st.lists(inner, max_size=3), st.sampled_from([None, 3]))
        | st.dictionaries(keys, inner)
        | st.dictionaries(st.text(), inner)
        | st.builds(Point, st.floats(), st.text())
        | st.builds(Slotted, st.integers())
        | st.builds(Shard, index=st.integers(), server=st.integers(), span=inner)
    ),
    max_leaves=12,
)


@pytest.mark.slow
@given(values)
def test_values_round_trip_bitwise(value):
    assert same(decode(encode(value)), value)
    assert same(decode(memoryview(encode(value))), value)


DTYPES = [
    *(torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.float8_e5m2),
    *(torch.float8_e4m3fn, torch.complex32, torch.complex64, torch.complex128, torch.bool),
    *(torch.int64, torch.int32, torch.int16, torch.int8),
    *(torch.uint8, torch.uint16, torch.uint32, torch.uint64),
]


@pytest.mark.parametrize("shape", [(), (0,), (3,), (2, 0, 3), (2, 3)])
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_tensors_of_every_dtype_and_shape_round_trip(dtype, shape):
    count = math.prod(shape) * dtype.itemsize
    raw = torch.randint(0, 2, (count,), dtype=torch.uint8)
    tensor = raw.view(dtype).reshape(shape)
    assert same(decode(encode([tensor])), [tensor])


def test_encode_apart_returns_large_tensors_uncopied_for_transfer_in_slices():
    flat, flags = torch.randn(48), torch.rand(33) < 0.5
    value = [torch.ones(2), flat[:24].view(4, 6).T, flat[24:], flags, flags, torch.tensor(3.0)]
    data, sent = encode_apart([value, Counter([3, 3])], 8)
    assert [t.data_ptr() for t in sent] == [t.data_ptr() for t in value[1:4]]
    (found, counts), received = decode_apart(data, None)
    for source, target in zip(
        cut_into_slices(sent, 50), cut_into_slices(received, 50), strict=True
    ):
        assert len(read_slice(source)) <= 50
        write_slice(target, read_slice(source))
    torch.testing.assert_close(found, value, rtol=0, atol=0, check_stride=True)
    assert found[3] is found[4]
    assert list(counts.elements()) == [3, 3]
    with pytest.raises(EncodingError, match="stored elsewhere"):
        decode(data)


def test_numbers_that_json_cannot_represent_round_trip():
    payload = struct.unpack(">d", bytes.fromhex("7ff800000000beef"))[0]
    held = [math.nan, payload, -math.inf, -0.0, 5e-324, 1 << 53, -(1 << 5000), 1.0, 1]
    assert same(decode(encode(held)), held)


def test_dataclasses_messages_and_named_tuples_round_trip():
    held = Momentum(torch.ones(3), {0: Note(torch.zeros(2), 4), 1: Point(1.5, "a")})
    back = decode(encode(held))
    assert type(back) is Momentum
    assert torch.equal(back.vector, held.vector)
    assert back.by_rank[0].count == 4
    assert back.by_rank[1] == held.by_rank[1]
    assert back.vector is not held.vector


def test_a_dataclass_is_decoded_without_its_constructor_or_cached_properties():
    made = object.__new__(Squared)
    object.__setattr__(made, "number", 3)
    assert made.square == 9
    back = decode(encode(made))
    assert back.__dict__ == {"number": 3}
    assert back.square == 9


def test_dataclass_attributes_that_are_not_fields_are_kept():
    held = Momentum()
    held.extra = torch.ones(2)
    assert torch.equal(decode(encode(held)).extra, torch.ones(2))
    held.extra = object()
    with pytest.raises(EncodingError, match=r"^extra: builtins.object cannot be encoded"):
        encode(held)


def test_repeated_tensor_decodes_to_one_tensor():
    shared, alike = torch.ones(1000), torch.ones(1000)
    data = encode({"a": shared, "b": [shared], "c": alike, "d": shared[:10], "e": shared[5:]})
    back = decode(data)
    assert back["a"] is back["b"][0]
    assert back["a"] is not back["c"]
    back["a"].zero_()
    assert bool((back["e"] == 1).all())
    assert len(data) < 4 * 3200


def test_overlapping_and_noncontiguous_tensors_round_trip():
    base = torch.arange(12.0).reshape(3, 4)
    held = [base, base.t(), base[:, 1], base[0], base.expand(2, 3, 4), torch.ones(2) * 1j]
    held[5] = held[5].conj()
    assert same([t.resolve_conj() for t in held], decode(encode(held)))


def test_safetensors_loads_encoded_tensors_named_by_their_paths(tmp_path):
    state = {"parameters": torch.ones(2), "states": [Momentum(torch.zeros(3))], "node 3": b"xy"}
    stored = load(encode(state))
    assert sorted(stored) == ["node_3", "parameters", "states.0.vector"]
    assert torch.equal(stored["parameters"], torch.ones(2))


def test_tensors_with_clashing_names_round_trip():
    held = {"a b": torch.zeros(1), "a_b": torch.ones(1), "__metadata__": torch.ones(2)}
    assert same(decode(encode(held)), held)
    assert same(decode(encode(torch.ones(2))), torch.ones(2))


def test_equal_sets_built_in_different_orders_encode_to_equal_bytes():
    one = encode({"s": {"ab", "cd", "ef", "gh"}, "f": frozenset([(1, "x"), (2, "y")])})
    other = encode({"s": {"gh", "ef", "cd", "ab"}, "f": frozenset([(2, "y"), (1, "x")])})
    assert one == other


def local_class():
    @dataclass
    class Local:
        number: int

    return Local


def test_local_classes_decode_only_if_passed_in_types():
    local = local_class()
    data = encode(local(3))
    assert decode(data, types=[local]) == local(3)
    with pytest.raises(
        EncodingError,
        match=r"a matching class 'tests.encoding.test_encoding:local_class.<locals>.Local'",
    ):
        decode(data)


def test_check_types_finds_missing_classes_from_the_header_alone():
    local = local_class()
    data = encode([b"a", np.ones(2), np.float32(1), {"k": local(torch.ones(9))}])
    header = memoryview(data)[: 8 + struct.unpack_from("<Q", data)[0]]
    check_types(header, [local])
    with pytest.raises(EncodingError, match="cannot find a matching class"):
        check_types(header)


def test_a_class_from_the_multiprocessing_main_module_is_encoded_as_from_main():
    main = dataclass(type("State", (), {"__module__": "__mp_main__", "__annotations__": {}}))
    assert type_name(main) == "__main__:State"
    assert isinstance(decode(encode(main()), types=[main]), main)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (lambda: 0, r"^the value: builtins.function cannot be encoded; use tensors"),
        ({"a": [1, OrderedDict()]}, r"^a.1: collections.OrderedDict cannot be encoded"),
        ([torch.nn.Parameter(torch.ones(1))], r"^0: torch.nn.parameter.Parameter cannot be"),
        (torch.ones(1, requires_grad=True), r"^the value: the tensor requires grad; detach"),
        (torch.eye(2).to_sparse(), r"layout torch.sparse_coo on cpu cannot be encoded; make it"),
        (torch.ones(2, device="meta"), "on meta cannot be encoded"),
        (np.array([object()]), "an array of object cannot be encoded"),
        (np.zeros(2, "f4,i4"), "cannot be encoded"),
        (Access.READ | Access.WRITE, "is not a single member of its enum"),
        (Swollen(), "Swollen cannot be encoded"),
        (ValueError("x"), "builtins.ValueError cannot be encoded"),
        (Momentum, "builtins.type cannot be encoded"),
    ],
)
def test_error_for_unsupported_value_gives_its_path(value, text):
    with pytest.raises(EncodingError, match=text) as raised:
        encode(value)
    assert "\n" not in str(raised.value)


def test_replace_substitutes_unsupported_values():
    made = [object(), 1, {"a": object()}]
    data = encode(made, replace=lambda value: "stood in" if type(value) is object else value)
    assert decode(data) == ["stood in", 1, {"a": "stood in"}]
    with pytest.raises(EncodingError, match=r"builtins\.function cannot be encoded"):
        encode([len, local_class], replace=lambda value: None if value is len else value)


def test_tensor_from_unavailable_device_loads_on_cpu(tmp_path):
    for device in ("cuda:99", "cpu", "mps"):
        back = decode(written({"tensor": "t", "device": device}, tmp_path, t=torch.ones(2)))
        assert back.device.type == "cpu"
    with pytest.raises(EncodingError, match="invalid encoded data: "):
        decode(written({"tensor": "t", "device": "abacus"}, tmp_path, t=torch.ones(2)))


def test_a_value_that_contains_itself_is_refused():
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(EncodingError, match="contains itself, or is nested too deeply"):
        encode(endless)


def written(tree: Any, tmp_path: Path, **stored: torch.Tensor) -> bytes:
    save_file(stored, tmp_path / "x", {"offbeat": json.dumps(tree)})
    return (tmp_path / "x").read_bytes()


@pytest.mark.parametrize(
    ("tree", "text"),
    [
        (
            {"dataclass": "os:system", "fields": {}},
            "a matching class 'os:system'; import its module",
        ),
        ({"dataclass": "subprocess:Popen", "fields": {}}, "a matching class 'subprocess:Popen'"),
        ({"dataclass": "antigravity:X", "fields": {}}, "import its module first"),
        (
            {"enum": "tests.encoding.test_encoding:Momentum", "member": "RED"},
            "a matching class 'tests.encoding.test_encoding:Mom",
        ),
        ({"enum": "tests.encoding.test_encoding:Colour", "member": "BLUE"}, "missing 'BLUE'"),
        ({"namedtuple": "tests.encoding.test_encoding:Colour", "fields": {}}, "a matching class"),
        ({"dataclass": "tests.encoding.test_encoding:Swollen", "fields": {}}, "a matching class"),
        (
            {"dataclass": "tests.encoding.test_encoding:Slotted", "fields": {}},
            "test_encoding:Slotted has changed: the saved value lacks field 'number'",
        ),
        (
            {
                "dataclass": "tests.encoding.test_encoding:Slotted",
                "fields": {"number": 1, "more": 2},
            },
            "'more'",
        ),
        (
            {
                "dataclass": "tests.encoding.test_encoding:Squared",
                "fields": {"number": 1, "square": 2},
            },
            "tests.encoding.test_encoding:Squared has changed: the saved value has field 'square'",
        ),
        ({"pickle": "cos"}, "unknown tag 'pickle'"),
        ({}, "unknown tag 'nothing'"),
        ({"tensor": "absent"}, "missing 'absent'"),
        ({"tensor": "t", "dtype": "quint8", "shape": [4]}, "missing 'quint8'|tensor t is"),
        ({"array": "t", "dtype": "|O8", "shape": [1]}, "unsupported array dtype '|O8'"),
        ({"tuple": 3}, "expected list, got 3"),
        ({"set": [[]]}, "unhashable"),
        ({"deque": [], "maxlen": "x"}, "integer"),
        ({"tuple": [], "more": 1}, "unexpected keyword"),
        ({"float": "ff"}, "unpack"),
    ],
)
def test_invalid_json_trees_are_refused(tree, text, tmp_path):
    data = written(tree, tmp_path, t=torch.ones(4))
    with pytest.raises(EncodingError, match=text.replace("|O8", r"\|O8")) as raised:
        decode(data)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize("tag", ["scalar", "array"])
def test_strings_beyond_unicode_are_refused(tag):
    tree = json.dumps({tag: "0", "dtype": "<U1", "shape": []})
    data = save({"0": torch.full((4,), 255, dtype=torch.uint8)}, {"offbeat": tree})
    with pytest.raises(EncodingError, match="a string array is not Unicode"):
        decode(data)
    assert decode(encode(np.array(["\U0010ffff"], ">U1"))) == "\U0010ffff"


def test_decoding_neither_imports_modules_nor_calls_module_getattr(tmp_path, monkeypatch):
    asked: list[str] = []
    lazy = types.ModuleType("lazy")
    lazy.__getattr__ = asked.append  # type: ignore[method-assign]
    monkeypatch.setitem(sys.modules, "lazy", lazy)
    for name in ("lazy:Anything", "this:Zen"):
        with pytest.raises(EncodingError, match="a matching class"):
            decode(written({"dataclass": name, "fields": {}}, tmp_path))
    assert not asked
    assert "this" not in sys.modules


EXAMPLE = encode(
    {
        "t": [torch.ones(3), torch.ones(2, dtype=torch.complex64)],
        "n": {1: Point(math.inf, "x"), (2, "y"): Momentum(torch.zeros(1), {3: Colour.RED})},
        "a": (np.arange(3), np.array(["ab"]), np.float32(2), deque([1], 2), {5}, b"xyz", 1 << 70),
    }
)


def refusal(data: bytes | bytearray) -> str:
    """Return the error message from decoding `data`, or "" if it is valid."""
    try:
        decode(data)
    except EncodingError as error:
        return str(error)
    return ""


@given(st.integers(0, len(EXAMPLE) - 1))
def test_truncated_data_is_refused(length):
    with pytest.raises(EncodingError):
        decode(EXAMPLE[:length])


@given(st.lists(st.tuples(st.integers(0, len(EXAMPLE) - 1), st.integers(0, 255)), max_size=4))
def test_corrupted_data_raises_only_encoding_error(changes):
    data = bytearray(EXAMPLE)
    for position, octet in changes:
        data[position] = octet
    assert "\n" not in refusal(data)


@given(st.binary())
def test_arbitrary_bytes_are_refused(data):
    with pytest.raises(EncodingError):
        decode(data)


WORDS = [
    *("int", "float", "tuple", "set", "frozenset", "deque", "dict", "items", "path", "bytes"),
    *("tensor", "array", "scalar", "enum", "namedtuple", "dataclass", "fields", "member"),
    *("dtype", "shape", "device", "maxlen"),
]
json_trees = st.recursive(
    st.none() | st.booleans() | st.integers(-2, 9) | st.floats() | st.sampled_from(["t", "ff", ""]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(WORDS),
            inner,
            max_size=3,
        )
    ),
)


@given(json_trees)
def test_arbitrary_json_trees_raise_only_encoding_error(tree):
    data = save({"t": torch.ones(4)}, {"offbeat": json.dumps(tree)})
    assert "\n" not in refusal(data)


@pytest.fixture
def all_large(monkeypatch):
    """Treat every message as large, so that it is copied once on each side."""
    monkeypatch.setattr(form, "HUGE_FROM_BYTES", 0)


def writable(data):
    return memoryview(bytearray(data))


@pytest.mark.usefixtures("all_large")
@pytest.mark.parametrize("shape", [(), (0,), (3,), (2, 0, 3), (2, 3)])
def test_large_messages_agree_with_safetensors_in_both_directions(shape):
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
def test_damaged_large_messages_are_refused():
    data = bytes(encode_message([torch.ones(3), torch.ones(2, dtype=torch.uint8)]))
    changes = [(b"F32", b"F31"), (b"F32", b"F64"), (b"[3]", b"[4]"), (b"[12, 14]", b"[12, 13]")]
    truncated = [data[:length] for length in range(len(data))]
    for damaged in [*truncated, *(data.replace(*change) for change in changes)]:
        with pytest.raises(EncodingError, match="invalid encoded data"):
            decode_message(writable(damaged))
