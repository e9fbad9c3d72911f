"""Block top-k on tensors of every rank, and its packed format."""

import random

import pytest
import scipy.fft
import torch

from offbeat.compression import BlockTopK
from offbeat.compression.packing import BitFields
from offbeat.tensors.parameters import Layout

SHAPES = ((4, 2, 2, 2), (), (0, 3), (7,), (6,))
LAYOUT = Layout(tuple("abcde"), SHAPES)
X = torch.randn(LAYOUT.size, generator=torch.Generator().manual_seed(0), dtype=torch.double)


def compressed(compressor, x=X, layout=LAYOUT):
    return compressor.compress(x, layout, random.Random(0))


@pytest.mark.parametrize("dct", [False, True])
def test_block_top_k_splits_kernels_as_matrices_and_keeps_scalars_and_prime_length_vectors(dct):
    compressor, expected = BlockTopK(k=2, block=4, proportional=False, dct=dct), X.clone()
    kernel, _, _, _, vector = LAYOUT.views(expected)
    for block in (*kernel.view(4, 8).split(4, dim=1), *vector.split(3)):
        values = torch.tensor(scipy.fft.dctn(block.numpy(), norm="ortho")) if dct else block
        values = values * (values.abs() >= values.abs().flatten().sort().values[-2])
        block.copy_(torch.tensor(scipy.fft.idctn(values.numpy(), norm="ortho")) if dct else values)
    torch.testing.assert_close(compressor.decompress(compressed(compressor), LAYOUT), expected)


@pytest.mark.parametrize("bits", [None, 2])
def test_block_top_k_sends_a_twelve_bit_index_and_a_value_or_code_per_entry(bits):
    compressor, layout = BlockTopK(bits=bits), Layout(("w",), ((128, 64),))
    message = compressed(compressor, torch.arange(8192.0), layout)
    expected = (4 * 4, 256 * 14 // 8) if bits else (256 * 4, 256 * 12 // 8)
    assert (message.coded.nbytes, message.side.nbytes) == expected
    assert compressor.message_bytes(layout, 4) == expected


@pytest.mark.parametrize("compressor", [BlockTopK(bits=2), BlockTopK(dct=True)], ids=str)
def test_block_top_k_preserves_zero_vectors_and_nan(compressor):
    x = torch.zeros(LAYOUT.size, dtype=torch.bfloat16)
    assert torch.equal(compressor.decompress(compressed(compressor, x), LAYOUT), x)
    x[3] = torch.nan
    assert compressor.decompress(compressed(compressor, x), LAYOUT).isnan().any()


def test_bit_fields_pack_into_one_little_endian_integer():
    rng = random.Random(0)
    widths = [rng.randrange(32) for _ in range(300)]
    numbers, whole = [rng.getrandbits(width) for width in widths], 0
    for number, width in zip(numbers[::-1], widths[::-1], strict=True):
        whole = whole << width | number
    fields = BitFields(torch.tensor(widths))
    packed = fields.pack(torch.tensor(numbers))
    assert bytes(packed.tolist()) == whole.to_bytes(-(-sum(widths) // 8), "little")
    assert fields.unpack(packed).tolist() == numbers
