"""Find out how a pretrained model behaves, by loading it once and running it on a few tokens."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor

from fedsim.core import ScenarioError
from fedsim.models.modules import random_generators
from fedsim.models.pretrained.loading import PretrainedOptions, load_config, load_weights, silence_transformers
from fedsim.plugins.errors import format_error

if TYPE_CHECKING:
    from transformers import PreTrainedModel

log = logging.getLogger(__name__)

_NUM_TOKENS = 8
_MAX_UPCAST_PARAMETERS = 1 << 24
"""A smaller model is tested in float32. It may be untrained, with effects as small as the rounding of 16 bits."""


@dataclass(frozen=True)
class ModelTraits:
    """What the data must be adapted to.

    Attributes
    ----------
    output_names : the `id2label` of a trained classification head, in order. None if the files hold no such head.
    padding_side : the side on which padding leaves a text classifier's answer unchanged.
    pad_id : the token that a text classifier takes for padding.
    """

    output_names: tuple[str, ...] | None = None
    padding_side: Literal["left", "right"] = "right"
    pad_id: int = 0


def inspect_model(model: PretrainedOptions) -> ModelTraits:
    """Load a model and test it.

    Raises
    ------
    ScenarioError : the model cannot be loaded, or is a language model that sees the tokens that it must predict.
    """
    with random_generators.restoring_generators(), torch.no_grad(), silence_transformers():
        random_generators.seed_global_generators(0)
        module, head, untrained = load_weights(model, load_config(model))
        if module.num_parameters() < _MAX_UPCAST_PARAMETERS:
            module.float()
        if model.head == "causal_lm":
            _require_causality(model, module)
            return ModelTraits()
        # A new pooler in front of a trained classifier does not make its outputs nameless.
        layers = tuple(f"{name}." for name in head if not name.endswith(".pooler"))
        is_trained = bool(layers) and not any(name.startswith(layers) for name in untrained)
        names = tuple(str(name) for _, name in sorted(module.config.id2label.items())) if is_trained else None
        if model.head == "image_classification":
            return ModelTraits(names)
        return ModelTraits(names, _find_padding_side(model, module), module.config.get_text_config().pad_token_id)


def _require_causality(model: PretrainedOptions, module: PreTrainedModel) -> None:
    ids = _choose_tokens(module)
    half = len(ids) // 2
    # The second input differs only in its second half.
    logits = _compute_logits(model, module, [(ids, [1] * len(ids)), (ids[:half] * 2, [1] * len(ids))])
    if logits and _compute_difference(logits[0][:, :half], logits[1][:, :half]) > _get_rounding_limit(module):
        raise ScenarioError(
            f"model.head: {model.path} ({module.config.model_type}) cannot be used for causal_lm, because its "
            "prediction depends on the tokens that follow, so it would see the answer; use a decoder such as GPT-2"
        )


def _find_padding_side(model: PretrainedOptions, module: PreTrainedModel) -> Literal["left", "right"]:
    config = module.config.get_text_config()
    end = getattr(config, "eos_token_id", None)
    # BART and T5 classify at the end token.
    ids = _choose_tokens(module) + ([end] if module.config.is_encoder_decoder and isinstance(end, int) else [])
    ones = [1] * len(ids)
    zeros = [0] * 4
    padding = [config.pad_token_id] * 4
    logits = _compute_logits(model, module, [(ids, ones), (ids + padding, ones + zeros), (padding + ids, zeros + ones)])
    if not logits:
        return "right"
    right, left = (_compute_difference(logits[0], padded) for padded in logits[1:])
    limit = _get_rounding_limit(module)
    if min(left, right) > limit:
        text = f"padding changes the answers of {model.path}, so they depend on the other texts in a batch"
        log.warning("model.path: %s; for exact test metrics, set `evaluate.batch_size: 1`", text)
    return "right" if right <= max(left, limit) else "left"


def _choose_tokens(module: PreTrainedModel) -> list[int]:
    """Return different tokens from the middle of the vocabulary, where special tokens are unlikely."""
    config = module.config.get_text_config()
    special = [getattr(config, name, None) for name in ("pad_token_id", "eos_token_id")]
    middle = config.vocab_size // 2
    tokens = [token % config.vocab_size for token in range(middle, middle + _NUM_TOKENS + len(special))]
    return [token for token in tokens if token not in special][:_NUM_TOKENS]


def _compute_logits(model: PretrainedOptions, module: Any, inputs: list[tuple[list[int], list[int]]]) -> list[Tensor]:
    """Return the logits for each pair of token ids and attention mask, or nothing if the model fails on them."""
    try:
        return [
            module(input_ids=torch.tensor([ids]), attention_mask=torch.tensor([mask])).logits.float()
            for ids, mask in inputs
        ]
    except Exception as error:  # Some models run only on a GPU, or need further inputs.
        what = "whether it sees the tokens that it must predict" if model.head == "causal_lm" else "its padding side"
        log.warning("model.path: %s fails on the CPU, so %s is untested: %s", model.path, what, format_error(error))
        return []


def _compute_difference(first: Tensor, second: Tensor) -> float:
    """Return the largest difference relative to the largest logit, without the tokens that a model rules out."""
    used = first > -1e4
    return float((first - second)[used].abs().max() / first[used].abs().max()) if used.any() else 0.0


def _get_rounding_limit(module: PreTrainedModel) -> float:
    return max(1e-4, 16 * torch.finfo(module.dtype).eps)
