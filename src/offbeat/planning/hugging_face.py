"""Read a model's parameter shapes from a Hugging Face config, without loading weights."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any

import torch

from ..textio.text import read_text


def model_settings(model: str | Path) -> dict[str, Any]:
    """Return the `Cluster` arguments `shapes` and `dtype` of a `transformers` model.

    Args:
        model: A config.json, a directory that contains one, or a name on the Hugging Face Hub.
            Custom code in a repository is never run.

    Raises:
        ValueError: If the config cannot be read or `transformers` does not know the model.
    """
    path = Path(model).expanduser()
    path = path / "config.json" if path.is_dir() else path
    is_local = path.exists() or path.suffix == ".json"  # Anything else is a name on the Hub.
    settings = _read(path) if is_local else None
    try:
        transformers = importlib.import_module("transformers")
    except ImportError:
        raise ValueError(
            "reading a model config requires transformers; install offbeat[hf] or use --parameters"
        ) from None
    try:
        if settings is None:
            config = transformers.AutoConfig.from_pretrained(str(model), trust_remote_code=False)
            settings, _ = config.get_config_dict(str(model))
        elif settings["model_type"] in transformers.CONFIG_MAPPING:
            config = transformers.AutoConfig.for_model(**settings)
        else:
            raise ValueError(f"unknown model_type {settings['model_type']!r:.200}")
        # Multimodal models may give their dtype only in the config of their language model.
        dtype = config.dtype or config.get_text_config(decoder=True).dtype or "float32"
        with torch.device("meta"):
            module = _build(transformers, config)
    except Exception as error:
        reason = " ".join(str(error).split())[:300].rstrip(".")
        raise ValueError(
            f"cannot build the model of {model}: {reason}; give its size with --parameters instead"
        ) from error
    shapes = tuple(tuple(p.shape) for p in module.parameters() if p.requires_grad)
    if config.is_encoder_decoder and settings.get("tie_word_embeddings") is False:
        # The T5 family is always built tied, and is untied when its weights are loaded.
        head = module.get_output_embeddings()
        if head is not None and head.weight is module.get_input_embeddings().weight:
            shapes += (tuple(head.weight.shape),)
    return {"shapes": shapes, "dtype": str(dtype).removeprefix("torch.")}


def _read(path: Path) -> dict[str, Any]:
    try:
        settings = json.loads(read_text(path, "model config"))
    except (json.JSONDecodeError, RecursionError) as error:
        raise ValueError(f"model config {path} is not valid JSON: {error}") from None
    if not isinstance(settings, dict) or "model_type" not in settings:
        raise ValueError(f"{path} has no model_type; expected a Hugging Face config.json")
    return settings


def _build(transformers: Any, config: Any) -> Any:
    """Build the architecture that the config names, or else a causal or plain `AutoModel`."""
    for name in config.architectures or ():
        model_class: Any = getattr(transformers, name, None)
        if isinstance(model_class, type) and issubclass(model_class, transformers.PreTrainedModel):
            return model_class(config)
    is_causal = type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
    auto = transformers.AutoModelForCausalLM if is_causal else transformers.AutoModel
    return auto.from_config(config, trust_remote_code=False)
