"""Input normalization for uint8 images."""

import torch
from torch import Tensor, nn


class Standardize(nn.Module):
    """Normalizes pixels in 0..255 (N, channels, p, p) to float32 with per-channel statistics.

    Args:
        means: mean of each channel, as a fraction of 255.
        deviations: standard deviation of each channel, as a fraction of 255.
    """

    def __init__(self, means: tuple[float, ...], deviations: tuple[float, ...]) -> None:
        super().__init__()
        # Python numbers instead of buffers, since they are the same on every device and run.
        self.means = means
        self.deviations = deviations

    def forward(self, images: Tensor) -> Tensor:
        pixels = images.float() / 255
        channels = zip(pixels.unbind(-3), self.means, self.deviations, strict=True)
        return torch.stack([(values - mean) / spread for values, mean, spread in channels], -3)
