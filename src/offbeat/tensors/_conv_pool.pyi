"""Conv2d, ReLU and max pooling kernels for `conv_pool.py`. False means "use PyTorch instead"."""

LANES: int  # The number of floats in the widest SIMD register.

# Tensors are passed by address, with 0 for None. `shape` is batch, channels, height, width,
# filters, kernel height and width, vertical and horizontal padding, and groups.
def forward(
    lanes: int, shape: tuple[int, ...], x: int, weight: int, bias: int, y: int, positions: int, /
) -> bool: ...
def backward(
    lanes: int,
    shape: tuple[int, ...],
    x: int,
    weight: int,
    d_bias: int,
    d_y: int,
    positions: int,
    d_x: int,
    d_weight: int,
    /,
) -> bool: ...
