"""Machine translation with an encoder-decoder Transformer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from offbeat.models.translation import TranslationTransformer
from offbeat.problems.batch import IGNORE_INDEX
from offbeat.problems.classification import accuracy
from offbeat.problems.fetch import files_exist, obtain_files, search_folders
from offbeat.problems.holdout import hold_out
from offbeat.problems.problem import Data, DataError, Problem, Summary
from offbeat.problems.samples import Samples, Split
from offbeat.problems.tasks import multi30k
from offbeat.problems.tasks.common import (
    import_extra,
    perplexity,
    store_paths_as_text,
)
from offbeat.problems.tasks.parallel_text import (
    MIN_VOCABULARY,
    SentencePairs,
    Subwords,
    find_language_file,
    read_pairs,
)
from offbeat.util.arguments import require_at_least
from offbeat.util.file_cache import file_cache

HELD_OUT_FRACTION = 0.1
_DECODING_BATCH_SIZE = 64


@dataclass(frozen=True, kw_only=True)
class Translation(Problem):
    """Translation of Multi30k or your own parallel text. Requires `offbeat[translation]`.

    A sample is a sentence pair. Loss, accuracy and perplexity are per target token, without label
    smoothing. `bleu` is sacreBLEU's corpus score (0 to 100) of greedy translations. It is
    case-sensitive, and uses the untruncated references. On a subset (`bleu_sentences`), it is not
    comparable with published scores. By default, Multi30k's 2016 test set is used.
    Source: Elliott et al., "Multi30K: Multilingual English-German Image Descriptions" (2016).

    Args:
        source: source language, as a file extension.
        target: target language, as a file extension.
        train: path prefix of the training files, such as data/train for data/train.de and
            data/train.en, with one sentence per line. Default: Multi30k.
        validation: path prefix of the validation files. By default, 10% of `train` is held out.
        test: path prefix of the test files. By default, 10% of `train` is held out.
        data_dir: directory containing Multi30k, directly or in multi30k. By default, OFFBEAT_DATA
            is searched, then ~/.cache/offbeat/multi30k, where missing files are downloaded.
        vocabulary: size of the joint BPE vocabulary, which is learned from the training split.
        length: maximum tokens per sentence; longer sentences are truncated.
        width: embedding and hidden size.
        layers: number of encoder layers, and of decoder layers.
        heads: number of attention heads.
        dropout: dropout probability.
        label_smoothing: label smoothing of the training loss.
        batch_size: batch size per worker, in sentence pairs.
        limit: maximum number of training pairs; None uses all.
        evaluated: maximum number of validation pairs and of test pairs; None uses all.
        bleu_sentences: how many of those to translate for BLEU; 0 disables it, None uses all.

    Raises:
        ValueError: if a field is out of range, or conflicts with another.
    """

    summary: ClassVar[Summary | None] = Summary(
        samples="30,014 + 1,000", inputs="sentence", classes="4,000", source="multi30k/dataset"
    )

    source: str = "de"
    target: str = "en"
    train: str | None = None
    validation: str | None = None
    test: str | None = None
    data_dir: str | None = None
    vocabulary: int = 4000
    length: int = 64
    width: int = 128
    layers: int = 2
    heads: int = 4
    dropout: float = 0.1
    label_smoothing: float = 0.1
    batch_size: int = 32
    limit: int | None = None
    evaluated: int | None = 1024
    bleu_sentences: int | None = 128

    def __post_init__(self) -> None:
        super().__post_init__()
        store_paths_as_text(self)
        require_at_least(1, length=self.length, width=self.width, layers=self.layers)
        require_at_least(1, heads=self.heads, limit=self.limit, evaluated=self.evaluated)
        require_at_least(0, bleu_sentences=self.bleu_sentences)
        require_at_least(MIN_VOCABULARY, vocabulary=self.vocabulary)
        if self.width % self.heads:
            raise ValueError(f"width must be a multiple of heads ({self.heads}), not {self.width}")
        for name in ("dropout", "label_smoothing"):
            if not 0 <= getattr(self, name) < 1:
                raise ValueError(f"{name} must be in [0, 1), not {getattr(self, name)}")
        if self.train is not None and self.data_dir is not None:
            raise ValueError("data_dir applies to Multi30k and conflicts with train; set only one")
        if self.train is None and {self.source, self.target} != {"de", "en"}:
            raise ValueError(
                f"Multi30k translates between de and en, not from {self.source} to {self.target}; "
                "set both source and target, or set train to use your own files"
            )

    def model(self) -> nn.Module:
        return TranslationTransformer(
            self.vocabulary,
            length=self.length,
            width=self.width,
            layers=self.layers,
            heads=self.heads,
            dropout=self.dropout,
        )

    def data(self) -> Data:
        if self.bleu_sentences != 0:
            import_extra("sacrebleu", "translation")  # Fail before training starts.
        return _load(*self._data_settings())

    def input_paths(self) -> list[Path]:
        return _user_files(*self._data_settings())

    def _data_settings(self) -> tuple[Any, ...]:
        """Return the arguments of `_load`, which are also its cache key."""
        prefixes, languages = (self.train, self.validation, self.test), (self.source, self.target)
        sizes = self.vocabulary, self.length, self.limit, self.evaluated
        return prefixes, languages, self.data_dir, *sizes

    def available(self) -> bool:
        if self.train is not None:
            return all(find_language_file(self.train, side) for side in (self.source, self.target))
        return files_exist(
            multi30k.FILES, search_folders("multi30k", self.data_dir, multi30k.SUBFOLDERS)
        )

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        tokens = targets[targets != IGNORE_INDEX]
        return F.cross_entropy(outputs, tokens, label_smoothing=self.label_smoothing)

    def evaluate(self, outputs: Tensor, targets: Tensor) -> dict[str, float]:
        tokens = targets[targets != IGNORE_INDEX]
        loss = F.cross_entropy(outputs, tokens).item()
        return {"loss": loss, "accuracy": accuracy(outputs, tokens)}

    def derived_metrics(self, means: Mapping[str, float]) -> dict[str, float]:
        return perplexity(means)

    def model_metrics(self, model: nn.Module, samples: Samples) -> dict[str, float]:
        if self.bleu_sentences == 0:
            return {}
        pairs = cast(SentencePairs, samples).sample(self.bleu_sentences or len(samples)).pairs
        sources, references = zip(*pairs, strict=True)
        # force=True silences a warning about corpora that are already tokenized.
        bleu = import_extra("sacrebleu", "translation").BLEU(force=True)
        return {"bleu": bleu.corpus_score(self.translate(model, sources), [references]).score}

    def translate(self, model: nn.Module, sentences: Sequence[str]) -> list[str]:
        """Translate a list of sentences greedily. Call `model.eval()` first."""
        if isinstance(sentences, str):
            raise TypeError("sentences must be a list of strings, not one string")
        subwords = cast(SentencePairs, _load.latest(*self._data_settings()).train).subwords
        device = str(next(model.parameters()).device)
        samples = SentencePairs([(text, "") for text in sentences], subwords, self.length, device)
        return [
            subwords.decode(tokens)
            for (source, _), _ in samples.batches(_DECODING_BATCH_SIZE)
            for tokens in cast(TranslationTransformer, model).translate(source)
        ]


def _user_files(prefixes: Sequence[str | None], languages: Sequence[str], *_: object) -> list[Path]:
    sides = (
        find_language_file(prefix, side) for prefix in prefixes if prefix for side in languages
    )
    return [path for path in sides if path is not None]


@file_cache(_user_files)
def _load(
    prefixes: tuple[str | None, ...],
    languages: tuple[str, str],
    data_dir: str | None,
    vocabulary: int,
    length: int,
    limit: int | None,
    evaluated: int | None,
) -> Data:
    """Read the pairs and learn the vocabulary. `prefixes` are for training, validation and test."""
    files = [[] if prefix is None else _language_files(prefix, languages) for prefix in prefixes]
    if not files[0]:
        paths = obtain_files(
            "multi30k", multi30k.FILES, data_dir=data_dir, subfolders=multi30k.SUBFOLDERS
        )
        # `paths` has a German and an English file per split. Put the source language first.
        order = 1 if languages[0] == "de" else -1
        files = [
            user_paths or paths[2 * k : 2 * k + 2][::order] for k, user_paths in enumerate(files)
        ]
    train, validation, test = (read_pairs(*sides) if sides else [] for sides in files)
    if not test:
        train, test = _hold_out(train)
    if not validation:
        train, validation = _hold_out(train)
    train = train[:limit]
    subwords = Subwords([sentence for pair in train for sentence in pair], vocabulary)
    validation, test = (
        SentencePairs(pairs, subwords, length).sample(evaluated or len(pairs))
        for pairs in (validation, test)
    )
    return Data(SentencePairs(train, subwords, length), validation, test)


def _language_files(prefix: str, languages: tuple[str, str]) -> list[Path]:
    paths: list[Path] = []
    for language in languages:
        if (path := find_language_file(prefix, language)) is None:
            raise DataError(
                f"{prefix}.{language} does not exist; give the path without the language, and "
                "set source and target to the extensions of the two files"
            )
        paths.append(path)
    return paths


def _hold_out(pairs: list[tuple[str, str]]) -> list[list[tuple[str, str]]]:
    rows = torch.arange(len(pairs))
    parts = hold_out(Split(rows, rows), HELD_OUT_FRACTION)
    return [[pairs[row] for row in part.targets.tolist()] for part in parts]
