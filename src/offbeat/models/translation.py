"""An encoder-decoder Transformer with greedy decoding."""

import math
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

PAD, BOS, EOS = range(3)
"""The tokens for padding, and for the beginning and the end of a sentence."""


class TranslationTransformer(nn.Module):
    """Pre-norm Transformer with sinusoidal positions and tied input and output embeddings.

    Reference: Vaswani et al., "Attention Is All You Need" (2017).

    Args:
        vocabulary: number of tokens, shared by both languages, including PAD, BOS and EOS.
        length: maximum sequence length.
        width: hidden size. The feedforward layers are four times as wide.
        layers: number of encoder layers, and of decoder layers.
        heads: number of attention heads.
        dropout: dropout probability.
    """

    positions: Tensor

    def __init__(
        self, vocabulary: int, *, length: int, width: int, layers: int, heads: int, dropout: float
    ) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, width)
        nn.init.normal_(self.embedding.weight, std=width**-0.5)
        angles = torch.arange(length)[:, None] * 1e-4 ** (torch.arange(0, width, 2) / width)
        positions = torch.cat([angles.sin(), angles.cos()], 1)[:, :width]
        self.register_buffer("positions", positions, persistent=False)
        self.dropout = nn.Dropout(dropout)
        config: dict[str, Any] = {"d_model": width, "nhead": heads, "dim_feedforward": 4 * width}
        config |= {"dropout": dropout, "batch_first": True, "norm_first": True}
        self.encoder = nn.ModuleList(nn.TransformerEncoderLayer(**config) for _ in range(layers))
        self.encoder_norm = nn.LayerNorm(width)
        self.decoder = nn.ModuleList(nn.TransformerDecoderLayer(**config) for _ in range(layers))
        self.decoder_norm = nn.LayerNorm(width)

    def forward(self, source: Tensor, prefix: Tensor) -> Tensor:
        """Return next-token logits (tokens, vocabulary) for the unpadded positions of `prefix`.

        `source` (N, S) and `prefix` (N, T) are padded on the right. `prefix` starts with BOS.
        """
        hidden = self._decode(prefix, self._encode(source), source == PAD)
        return F.linear(hidden[prefix != PAD], self.embedding.weight)

    @torch.no_grad()
    def translate(self, source: Tensor) -> list[list[int]]:
        """Decode `source` (N, S) greedily, and return each sentence's tokens without EOS."""
        memory, padding = self._encode(source), source == PAD
        # Limit each sentence's length, because an undertrained model may never emit EOS.
        limits = (2 * (~padding).sum(1) + 10).clamp(max=len(self.positions))
        tokens = source.new_full((len(source), len(self.positions) + 1), PAD)
        tokens[:, 0] = BOS
        active = torch.arange(len(source), device=source.device)  # The unfinished sentences.
        step = 0
        while len(active):
            step += 1
            hidden = self._decode(tokens[active, :step], memory[active], padding[active])
            # Choose among EOS and the ordinary tokens, never PAD or BOS.
            chosen = F.linear(hidden[:, -1], self.embedding.weight[EOS:]).argmax(1) + EOS
            tokens[active, step] = chosen
            active = active[(chosen != EOS) & (step < limits[active])]
        return [[token for token in row if token > EOS] for row in tokens.tolist()]

    def _embed(self, tokens: Tensor) -> Tensor:
        scaled = self.embedding(tokens) * math.sqrt(self.embedding.embedding_dim)
        return self.dropout(scaled + self.positions[: tokens.shape[1]])

    def _encode(self, source: Tensor) -> Tensor:
        hidden, padding = self._embed(source), source == PAD
        for layer in self.encoder:
            hidden = layer(hidden, src_key_padding_mask=padding)
        return self.encoder_norm(hidden)

    def _decode(self, prefix: Tensor, memory: Tensor, padding: Tensor) -> Tensor:
        hidden, length = self._embed(prefix), prefix.shape[1]
        future = padding.new_ones(length, length).triu(1)
        for layer in self.decoder:
            hidden = layer(
                hidden, memory, tgt_mask=future, tgt_is_causal=True, memory_key_padding_mask=padding
            )
        return self.decoder_norm(hidden)
