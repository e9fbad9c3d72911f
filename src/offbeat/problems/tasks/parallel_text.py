"""Read, tokenize and batch sentence pairs for the `Translation` problem."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self
from unicodedata import normalize

import torch
from torch import Tensor

from offbeat.models.translation import BOS, EOS, PAD
from offbeat.problems.batch import IGNORE_INDEX, Batch
from offbeat.problems.problem import DataError
from offbeat.problems.samples import Samples
from offbeat.problems.tasks.common import import_extra
from offbeat.textio.text import read_lines

MIN_VOCABULARY = 256 + 3
"""The smallest vocabulary has one token for every byte, plus PAD, BOS and EOS."""
_FILE_SUFFIXES = ("", ".gz", ".bz2", ".xz", ".txt")


class Subwords:
    """A byte-level BPE vocabulary of at most `size` tokens, learned from `sentences`."""

    def __init__(self, sentences: Sequence[str], size: int) -> None:
        library = import_extra("tokenizers", "translation")
        byte_level = library.pre_tokenizers.ByteLevel
        self._tokenizer: Any = library.Tokenizer(library.models.BPE())
        self._tokenizer.normalizer = library.normalizers.NFC()
        self._tokenizer.pre_tokenizer = byte_level(add_prefix_space=True)
        self._tokenizer.decoder = library.decoders.ByteLevel()
        # PAD, BOS and EOS stay outside the tokenizer, so that no text can encode to them. They take
        # the IDs up to EOS, so `encode` shifts the tokenizer's IDs by EOS + 1.
        trainer = library.trainers.BpeTrainer(
            vocab_size=size - EOS - 1, initial_alphabet=byte_level.alphabet(), show_progress=False
        )
        self._tokenizer.train_from_iterator(sentences, trainer)

    def encode(self, sentence: str) -> list[int]:
        """Return the tokens of `sentence`, followed by EOS."""
        return [*(token + EOS + 1 for token in self._tokenizer.encode(sentence).ids), EOS]

    def decode(self, tokens: Sequence[int]) -> str:
        return self._tokenizer.decode([token - EOS - 1 for token in tokens if token > EOS]).strip()


@dataclass(frozen=True, eq=False, repr=False)
class SentencePairs(Samples):
    """Source and target sentences, tokenized on demand and truncated to `length` tokens.

    A batch is `((source, prefix), targets)`, each padded to its longest sentence. `prefix` is the
    decoder's input: the targets shifted right, starting with BOS.
    """

    pairs: Sequence[tuple[str, str]]
    subwords: Subwords
    length: int
    device: str = "cpu"

    def __len__(self) -> int:
        return len(self.pairs)

    def batch(self, indices: Tensor) -> Batch:
        sources, targets = (
            [self.subwords.encode(sentence)[: self.length] for sentence in side]
            for side in zip(*self.take(indices).pairs, strict=True)
        )
        prefixes = [[BOS, *tokens[:-1]] for tokens in targets]
        return (self._pad(sources, PAD), self._pad(prefixes, PAD)), self._pad(targets, IGNORE_INDEX)

    def take(self, indices: Tensor) -> Self:
        return replace(self, pairs=[self.pairs[index] for index in indices.tolist()])

    def to(self, device: str) -> Self:
        return replace(self, device=device)

    def _pad(self, rows: list[list[int]], value: int) -> Tensor:
        width = max(map(len, rows))
        return torch.tensor([row + [value] * (width - len(row)) for row in rows]).to(self.device)


def find_language_file(prefix: str, language: str) -> Path | None:
    """Return the file PREFIX.LANGUAGE, which may be compressed, or None."""
    paths = (Path(f"{prefix}.{language}{suffix}").expanduser() for suffix in _FILE_SUFFIXES)
    return next((path for path in paths if path.is_file()), None)


def read_pairs(source: Path, target: Path) -> list[tuple[str, str]]:
    """Read two line-aligned files, skipping pairs in which either line is blank."""
    sides = [read_lines(path, "text") for path in (source, target)]
    sources, targets = ([normalize("NFC", line.strip()) for line in side] for side in sides)
    # The longer file may have extra lines only if they are blank.
    if any(sources[len(targets) :]) or any(targets[len(sources) :]):
        raise DataError(
            f"{source} has {len(sources):,} lines but {target} has {len(targets):,}; "
            "each line must be the translation of the same line in the other file"
        )
    if not (pairs := [pair for pair in zip(sources, targets, strict=False) if all(pair)]):
        raise DataError(f"{source} and {target} contain no sentence pairs")
    return pairs
