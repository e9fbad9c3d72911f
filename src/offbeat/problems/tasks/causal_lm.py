"""Fine-tuning of Hugging Face causal language models."""

from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from offbeat.problems.classification import accuracy
from offbeat.problems.holdout import check_fraction
from offbeat.problems.problem import Data, DataError, Problem, Split, Summary
from offbeat.problems.tasks.common import (
    ANY_CLASSES,
    import_extra,
    perplexity,
    store_paths_as_text,
)
from offbeat.problems.text import check_corpus, corpus_available, read_corpus, split_corpus
from offbeat.util.arguments import require_at_least
from offbeat.util.file_cache import file_cache

_CHUNK_CHARACTERS = 1 << 21
"""Long texts are tokenized in chunks, since tokenizers use many bytes per character."""


@dataclass(frozen=True, kw_only=True)
class CausalLM(Problem):
    """Next-token prediction on a text file with a Hugging Face model. Requires `offbeat[hf]`.

    The last 10% of the tokens are the test set, preceded by the validation set. Loss, accuracy and
    perplexity are per token. The model trains in float32, and its custom code is never run.

    Args:
        name: model name on the Hugging Face Hub, or a directory with a model and its tokenizer.
        text: path of a text file. Default: Tiny Shakespeare.
        data_dir: directory containing input.txt of Tiny Shakespeare, directly or in
            tinyshakespeare. By default, OFFBEAT_DATA is searched, then
            ~/.cache/offbeat/tinyshakespeare, where a missing file is downloaded.
        pretrained: load the model's weights; otherwise initialize them randomly.
        length: sequence length in tokens; sequences do not overlap.
        batch_size: batch size per worker, in sequences.
        validation: fraction of the training data held out for validation.
        evaluated: maximum number of evenly spaced validation and test sequences; None uses all.

    Raises:
        ValueError: if a field is out of range, or conflicts with another.
    """

    summary: ClassVar[Summary | None] = Summary(
        samples="any text", inputs="128 tokens", classes=ANY_CLASSES, source="Hugging Face"
    )
    imports: ClassVar[tuple[str, ...]] = ("transformers.modeling_utils",)

    name: str = "distilbert/distilgpt2"
    text: str | None = None
    data_dir: str | None = None
    pretrained: bool = True
    length: int = 128
    batch_size: int = 4
    validation: float = 0.1
    evaluated: int | None = 32

    def __post_init__(self) -> None:
        super().__post_init__()
        store_paths_as_text(self)
        check_fraction(self.validation)
        require_at_least(1, length=self.length, evaluated=self.evaluated)
        check_corpus(self.text, self.data_dir)

    def model(self) -> nn.Module:
        config, options = _config(self.name), {"dtype": torch.float32, "trust_remote_code": False}
        with _loading("model", self.name) as (transformers, location):
            auto = transformers.AutoModelForCausalLM
            if self.pretrained:
                model = auto.from_pretrained(location, config=config, **options)
            else:
                model = auto.from_config(config, **options)
        model.config.get_text_config().use_cache = False
        return model.train()

    def data(self) -> Data:
        settings = self.length, self.validation, self.evaluated
        return _load(self.name, self.text, self.data_dir, *settings)

    def available(self) -> bool:
        return corpus_available(self.text, self.data_dir)

    def input_paths(self) -> list[str]:
        return [self.name] if Path(self.name).expanduser().is_dir() else []

    def loss(self, outputs: Any, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs.logits.flatten(0, 1), targets.flatten())

    def evaluate(self, outputs: Any, targets: Tensor) -> dict[str, float]:
        correct = accuracy(outputs.logits.flatten(0, 1), targets.flatten())
        return super().evaluate(outputs, targets) | {"accuracy": correct}

    def evaluation_weight(self, outputs: Any, targets: Tensor) -> float:
        return targets.numel()  # The targets are already shifted, so all of them count.

    def derived_metrics(self, means: Mapping[str, float]) -> dict[str, float]:
        return perplexity(means)


@contextmanager
def _loading(what: str, name: str) -> Generator[tuple[Any, str]]:
    """Yield the `transformers` module and the path or Hub name to pass to `from_pretrained`.

    An exception in the `with` block becomes a one-line DataError: "cannot load {what} {name}".
    """
    transformers = import_extra("transformers", "hf")
    folder = Path(name).expanduser()
    if folder.is_dir() or folder.is_absolute() or name.startswith("."):
        if not (folder / "config.json").is_file():
            raise DataError(f"{name} has no config.json; save the model with save_pretrained")
        name = str(folder)
    # Disable progress bars, because a run creates several models and each would draw one.
    had_progress_bar = transformers.logging.is_progress_bar_enabled()
    transformers.logging.disable_progress_bar()
    try:
        yield transformers, name
    except Exception as error:  # The Hub client, safetensors and tokenizers each raise other types.
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        raise DataError(f"cannot load {what} {name}: {reason}") from error
    finally:
        if had_progress_bar:
            transformers.logging.enable_progress_bar()


@file_cache(lambda name: [name], maxsize=4)
def _config(name: str) -> Any:
    with _loading("model", name) as (transformers, location):
        config = transformers.AutoConfig.from_pretrained(location, trust_remote_code=False)
    # AutoModelForCausalLM also loads encoders such as BERT, which would see their own targets.
    is_masked_lm = type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING
    if config.is_encoder_decoder or (is_masked_lm and not getattr(config, "is_decoder", False)):
        raise DataError(
            f"{name} is a {config.model_type} model; CausalLM needs a decoder-only model "
            "such as distilbert/distilgpt2"
        )
    return config


@file_cache(lambda name, text, *_: (name, text))
def _load(
    name: str,
    text: str | None,
    data_dir: str | None,
    length: int,
    validation: float,
    evaluated: int | None,
) -> Data:
    """Tokenize the text, and cut it into training, validation and test sequences."""
    content = read_corpus(text, data_dir)
    config = _config(name).get_text_config()
    context = getattr(config, "max_position_embeddings", None) or 0
    if 0 < context < length:
        raise DataError(f"length must be at most {context}, the context of {name}, not {length}")
    with _loading("the tokenizer of", name) as (transformers, location):
        tokenizer = transformers.AutoTokenizer.from_pretrained(location, trust_remote_code=False)
    if len(tokenizer) <= len(tokenizer.all_special_ids):
        raise DataError(f"{name} has no tokenizer; add it with tokenizer.save_pretrained")
    chunks = (
        tokenizer.encode(c, add_special_tokens=False, verbose=False) for c in _chunks(content)
    )
    tokens = torch.cat([torch.tensor(chunk, dtype=torch.int64) for chunk in chunks])
    parts = split_corpus(tokens, length, validation, evaluated, text=text, unit="tokens")
    if (largest := int(tokens.max())) >= config.vocab_size:
        raise DataError(
            f"the tokenizer of {name} produces token {largest}, but the model has "
            f"{config.vocab_size} embeddings; resize them or save the matching tokenizer"
        )
    train, held, test = (Split({"input_ids": part.inputs}, part.targets) for part in parts)
    return Data(train, held, test)


def _chunks(content: str) -> Iterator[str]:
    """Split before spaces, where subword tokenizers start a new word."""
    start = 0
    while (stop := content.find(" ", start + _CHUNK_CHARACTERS)) > 0:
        yield content[start:stop]
        start = stop
    yield content[start:]
