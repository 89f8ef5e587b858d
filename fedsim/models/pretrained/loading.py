"""Load a pretrained model, its configuration and its tokenizer or image processor with transformers."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import torch
import transformers
from torch import Tensor, nn
from transformers.utils import logging as library_logging

from fedsim.core import ScenarioError
from fedsim.models.modules.shared_frozen_weights import MIN_SHARED_TENSOR_BYTES
from fedsim.plugins.errors import format_error
from fedsim.system.memory_limit import is_allocation_error

if TYPE_CHECKING:
    from transformers import BaseImageProcessor, PreTrainedConfig, PreTrainedModel, PreTrainedTokenizerBase

    from fedsim.models.lora import Lora
    from fedsim.models.pretrained.files import ModelFiles

HEAD_NAMES_ATTRIBUTE = "_fedsim_head"
"""The name of the attribute in which a loaded model lists the layers of its task head."""
_HEAD_CLASSES = {
    "sequence_classification": ("AutoModelForSequenceClassification", "MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING"),
    "causal_lm": ("AutoModelForCausalLM", "MODEL_FOR_CAUSAL_LM_MAPPING"),
    "image_classification": ("AutoModelForImageClassification", "MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING"),
}
"""For each value of `model.head`, the transformers class that loads it, and the table of architectures that support
it."""
_POSITIONS_AFTER_PADDING = frozenset(
    {"camembert", "data2vec-text", "esm", "ibert", "layoutlmv3", "lilt", "longformer", "luke", "markuplm", "mpnet"}
    | {"roberta", "roberta-prelayernorm", "xlm-roberta", "xlm-roberta-xl", "xmod"}
)
"""The architectures that, like RoBERTa, give the first token the position that follows the padding token's id."""


class PretrainedOptions(Protocol):
    """The options that are needed to load a pretrained model. The config class `HuggingFace` implements them."""

    @property
    def path(self) -> str: ...

    @property
    def head(self) -> str: ...

    @property
    def dtype(self) -> str: ...

    @property
    def train(self) -> str | None: ...

    @property
    def lora(self) -> Lora | None: ...

    @property
    def trust_remote_code(self) -> bool: ...

    @property
    def needs_float32(self) -> bool: ...

    def locate_files(self) -> ModelFiles: ...


def load_config(model: PretrainedOptions) -> PreTrainedConfig:
    """Load a pretrained model's transformers configuration.

    Raises
    ------
    ScenarioError : the configuration cannot be read, needs remote code, or does not support the task in `model.head`.
    """
    config: PreTrainedConfig = _load_pretrained(model, "AutoConfig", "configuration")
    if model.head == "causal_lm" and config.is_encoder_decoder:
        raise ScenarioError(
            f"model.head: {model.path} ({config.model_type}) is an encoder-decoder model, which cannot be used for "
            "causal_lm; use a model that has only a decoder, such as GPT-2 or Llama"
        )
    heads = [head for head, (_, table) in _HEAD_CLASSES.items() if type(config) in getattr(transformers, table)]
    if model.head not in heads and not (model.trust_remote_code and hasattr(config, "auto_map")):
        advice = f"use {' or '.join(heads)}" if heads else "use another model"
        raise ScenarioError(f"model.head: {model.path} ({config.model_type}) cannot be used for {model.head}; {advice}")
    return config


def find_pad_id(config: PreTrainedConfig, tokenizer: PreTrainedTokenizerBase | None = None) -> int:
    """Return the tokenizer's padding token, or else another special token of the model that can pad its inputs."""
    config = config.get_text_config()
    named = [getattr(config, name, None) for name in ("pad_token_id", "eos_token_id")]
    tokens = [token[0] if isinstance(token, list) else token for token in named]
    if tokenizer is not None:
        if tokenizer.pad_token_id is not None and tokenizer.pad_token_id < config.vocab_size:
            return int(tokenizer.pad_token_id)
        # A decoder classifies at the last token that is not padding, so padding must differ from that token.
        special = set(tokenizer.all_special_ids) - set(tokenizer("a")["input_ids"][-1:])
        preferred = [tokens[0], tokenizer.eos_token_id, *tokenizer.all_special_ids]
        tokens = [token for token in preferred if token in special and token < config.vocab_size] + tokens
    return next((token for token in tokens if isinstance(token, int) and token >= 0), 0)


def find_first_position(config: PreTrainedConfig) -> int:
    """Return the index of the position embedding that the first token gets."""
    is_absolute = getattr(config, "position_embedding_type", "absolute") == "absolute"
    return find_pad_id(config) + 1 if is_absolute and config.model_type in _POSITIONS_AFTER_PADDING else 0


def _set_padding_token(model: PretrainedOptions, config: PreTrainedConfig) -> None:
    tokenizer = None
    if not find_first_position(config):  # Otherwise another padding token would shift all positions.
        with suppress(ScenarioError):  # Data that is already tokenized needs no tokenizer.
            tokenizer = load_tokenizer(model)
    config.pad_token_id = config.get_text_config().pad_token_id = find_pad_id(config, tokenizer)


def load_tokenizer(model: PretrainedOptions) -> PreTrainedTokenizerBase:
    """Load the tokenizer of a pretrained Hugging Face model. Raise ScenarioError if the model has none."""
    tokenizer: PreTrainedTokenizerBase = _load_pretrained(model, "AutoTokenizer", "tokenizer")
    if len(tokenizer) <= len(tokenizer.all_special_ids):  # Without its files, transformers makes an empty one.
        raise ScenarioError(f"model.path: {model.path} has no tokenizer; save one there with `save_pretrained`")
    return tokenizer


def load_image_processor(model: PretrainedOptions) -> BaseImageProcessor:
    """Load the image processor of a pretrained Hugging Face model. Raise ScenarioError if the model has none."""
    processor: BaseImageProcessor = _load_pretrained(model, "AutoImageProcessor", "image processor")
    return processor


def load_weights(model: PretrainedOptions, config: PreTrainedConfig) -> tuple[Any, tuple[str, ...], set[str]]:
    """Return the model, the layers of its task head, and the names of the weights that its files lack."""
    if model.head == "sequence_classification":
        _set_padding_token(model, config)
    dtype = "float32" if model.needs_float32 else model.dtype
    options = {"config": config, "dtype": dtype, "ignore_mismatched_sizes": True, "output_loading_info": True}
    module, report = _load_pretrained(model, _HEAD_CLASSES[model.head][0], "weights", **options)
    untrained = {*report["missing_keys"], *(entry[0] for entry in report["mismatched_keys"])}
    return module, _find_task_head_layers(model, module, untrained), untrained


def load_model(model: PretrainedOptions, num_outputs: int) -> nn.Module:
    """Load a pretrained model with its task head. A new head is initialized from torch's global random generator.

    Raises
    ------
    ScenarioError : the files cannot be read, or they lack some pretrained weights.
    """
    config = load_config(model)
    if model.head != "causal_lm":
        config.num_labels = num_outputs
    module, head, _ = load_weights(model, config)
    if hasattr(module.config, "use_cache"):
        module.config.use_cache = False  # The cache of keys and values only helps generation.
    setattr(module, HEAD_NAMES_ATTRIBUTE, head)
    if model.train == "head":
        module.requires_grad_(False)
    for layer in map(module.get_submodule, head):
        layer.float().requires_grad_(True)
        layer.register_forward_pre_hook(_cast_to_float32)
    for weight in module.parameters():
        # The weights are views of the mapped file. It is unmapped once the large ones have moved to shared memory.
        if weight.nbytes < MIN_SHARED_TENSOR_BYTES or (weight.requires_grad and model.lora is None):
            weight.data = weight.data.clone()
    if model.head == "image_classification":
        channels = getattr(config, "num_channels", 3)
        module.register_forward_pre_hook(_ImageProcessorHook(load_image_processor(model), channels, module.dtype))
    loaded: nn.Module = module
    return loaded


@contextmanager
def silence_transformers() -> Iterator[None]:
    """Hide the progress bars and the loading reports of transformers, which every worker would print."""
    level = library_logging.get_verbosity()
    shows_bars = library_logging.is_progress_bar_enabled()
    library_logging.set_verbosity_error()
    library_logging.disable_progress_bar()
    try:
        yield
    finally:
        library_logging.set_verbosity(level)
        if shows_bars:
            library_logging.enable_progress_bar()


def _load_pretrained(model: PretrainedOptions, loader: str, what: str, **options: Any) -> Any:
    """Load a Hugging Face model, tokenizer or configuration. If that fails, raise ScenarioError with the reason."""
    folder = model.locate_files().folder
    try:
        with silence_transformers():
            # An explicit False also keeps transformers from asking on the terminal.
            auto_class = getattr(transformers, loader)
            return auto_class.from_pretrained(folder, trust_remote_code=model.trust_remote_code, **options)
    except Exception as error:  # Damaged files raise errors of many libraries.
        if is_allocation_error(error):
            raise
        if "trust_remote_code" in str(error) and not model.trust_remote_code:
            raise ScenarioError(
                f"model.trust_remote_code: {model.path} needs to run its own Python code; "
                "read that code, and set this key to true if you trust it"
            ) from error
        reason = " ".join(format_error(error).split())[:300]
        raise ScenarioError(f"model.path: the {what} of {model.path} cannot be loaded: {reason}") from error


def _find_task_head_layers(
    model: PretrainedOptions, module: PreTrainedModel, newly_initialized: Collection[str]
) -> tuple[str, ...]:
    """Return the names of the layers that form a pretrained model's output head, such as its classifier.

    A pooling layer, such as BERT's pooler, counts as part of the head if it has no pretrained weights.
    """
    outer = {name: layer for name, layer in module.named_children() if layer is not module.base_model}
    head = [name for name, layer in outer.items() if next(layer.parameters(), None) is not None]
    weights = dict(module.named_parameters())
    inner = sorted(name for name in newly_initialized if name in weights and name.partition(".")[0] not in head)
    if lacking := [name for name in inner if ".pooler." not in name]:
        raise ScenarioError(
            f"model.path: {model.path} lacks {len(lacking)} of the weights that its config.json describes, such as "
            f"{lacking[0]}, or has them in another shape; download or save the model again"
        )
    if model.head == "causal_lm" and model.train != "head":  # This head is pretrained, so LoRA leaves it frozen.
        head = [
            name for name in head if any(key in weights and key.startswith(f"{name}.") for key in newly_initialized)
        ]
    return (*head, *dict.fromkeys(name.partition(".pooler.")[0] + ".pooler" for name in inner))


def _cast_to_float32(layer: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    """A forward pre-hook that converts the 16-bit outputs of a pretrained model to float32 for its task head."""
    return tuple(
        value.float() if isinstance(value, Tensor) and value.is_floating_point() else value for value in inputs
    )


@dataclass(frozen=True)
class _ImageProcessorHook:
    """A forward pre-hook that passes a batch of images with values in [0, 1] through the model's image processor."""

    processor: BaseImageProcessor
    channels: int
    dtype: torch.dtype

    def __call__(self, module: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...] | None:
        if len(inputs) != 1:  # The data already holds `pixel_values`.
            return None
        (x,) = inputs
        pixels = (x * 255).round().clamp(0, 255).to(torch.uint8).expand(-1, self.channels, -1, -1)
        processed = self.processor(list(pixels.cpu().numpy()), input_data_format="channels_first", return_tensors="pt")
        # Copy, because the alignment of the processor's arrays varies, and it can affect rounding.
        return (processed["pixel_values"].to(x.device, self.dtype, copy=True),)
