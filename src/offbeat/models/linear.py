"""A linear model with sparse inputs and sparse gradients."""

import torch
from torch import Tensor, nn


class SparseLinear(nn.Module):
    """Sparse samples (N, m, 2) to scores (N,): the sum of weight[index] * value.

    Each of a sample's m entries is an index, stored as a float, and a value. The weights (features,
    1) start at zero. The gradient is a sparse COO tensor over the features in the minibatch.
    With several `outputs`, the weights are (features, outputs) and the scores (N, outputs).

    To avoid padding, pass the concatenated entries (nonzeros, 2) and each sample's count (N,).
    """

    def __init__(self, features: int, outputs: int = 1) -> None:
        super().__init__()
        self.weights = nn.Embedding(features, outputs, sparse=True)
        nn.init.zeros_(self.weights.weight)

    def forward(self, samples: Tensor, lengths: Tensor | None = None) -> Tensor:
        terms = self.weights(samples[..., 0].long()) * samples[..., 1:]
        if lengths is None:
            return terms.squeeze(-1).sum(samples.ndim - 2)
        scores = terms.new_zeros(len(lengths), terms.shape[-1])
        return scores.index_add(0, torch.repeat_interleave(lengths), terms).squeeze(-1)
