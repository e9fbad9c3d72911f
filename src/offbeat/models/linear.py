"""A linear model with sparse inputs and sparse gradients."""

import torch
from torch import Tensor, nn


class SparseLinear(nn.Module):
    """Scores each sparse sample as the sum of weight[index] * value over its entries.

    An entry is a pair (index, value), with the index stored as a float. `forward` takes either:

    - `samples` (N, m, 2), padded to m entries each, or
    - `samples` (nonzeros, 2), all entries concatenated, and `lengths` (N,), each sample's count.

    The scores are (N,), or (N, outputs) with several `outputs`. The weights (features, outputs)
    start at zero. Their gradient is a sparse COO tensor over the features in the minibatch.
    """

    def __init__(self, features: int, outputs: int = 1) -> None:
        super().__init__()
        self.weights = nn.Embedding(features, outputs, sparse=True)
        nn.init.zeros_(self.weights.weight)

    def forward(self, samples: Tensor, lengths: Tensor | None = None) -> Tensor:
        terms = self.weights(samples[..., 0].long()) * samples[..., 1:]
        if lengths is None:
            return terms.squeeze(-1).sum(samples.ndim - 2)  # Sum over each sample's entries.
        scores = terms.new_zeros(len(lengths), terms.shape[-1])
        return scores.index_add(0, torch.repeat_interleave(lengths), terms).squeeze(-1)
