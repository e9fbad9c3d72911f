import pytest

from offbeat.util.devices import is_out_of_memory


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("CUDA error: out of memory", True),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", True),
        ("CUDA error: device-side assert triggered", False),
    ],
)
def test_failed_allocations_outside_the_allocator_are_recognized(message, expected):
    assert is_out_of_memory(RuntimeError(message)) == expected
