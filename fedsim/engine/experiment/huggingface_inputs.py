"""Prepare the data for a Hugging Face model: tokenize texts, and check token ids and images against the model."""

from __future__ import annotations

import inspect
import logging
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import Examples, ScenarioError
from fedsim.core.model_input_fields import ATTENTION_MASK, IGNORE_INDEX
from fedsim.data import Partitioned
from fedsim.data.lazy import LazyArray, LazyData
from fedsim.data.reading.dict_inputs import pack_and_pad_inputs
from fedsim.data.reading.table_texts import UntokenizedTextData
from fedsim.engine.experiment.huggingface_labels import match_labels_to_head
from fedsim.engine.experiment.model_inputs import cast_features
from fedsim.models.huggingface import HuggingFace
from fedsim.models.pretrained.inspection import ModelTraits, inspect_model
from fedsim.models.pretrained.loading import find_pad_id, load_config
from fedsim.models.pretrained.tokenizing import TextEncoder
from fedsim.task import Loss

log = logging.getLogger(__name__)

_CHECKED_ROWS = 64
"""The number of examples whose values are checked before training, for images and for lazily loaded data."""


def prepare_data_for_huggingface_model(model: HuggingFace, data: Partitioned, loss: Loss | None = None) -> Partitioned:
    """Convert a dataset to the inputs of a Hugging Face model, and number its classes as the model does.

    Raises
    ------
    ScenarioError : the data does not suit the model's head, vocabulary or length limit.
    """
    traits = inspect_model(model)
    data = _convert_inputs(model, data)
    if model.head == "sequence_classification":
        data = _pad_for_classifier(data, traits)
    if traits.output_names is not None:
        data = match_labels_to_head(data, traits.output_names, loss)
    return data


def _convert_inputs(model: HuggingFace, data: Partitioned) -> Partitioned:
    config = load_config(model)
    if model.head == "image_classification":
        return (
            data if data.input_fields is not None else _prepare_image_dataset(data, getattr(config, "num_channels", 3))
        )
    if isinstance(data, UntokenizedTextData):
        data = _tokenize_text_dataset(model, data, find_pad_id(config))
    elif data.given_arrays is not None and data.given_arrays.has_narrow_integers:
        data = cast_features(data, np.int64)
    text_config = config.get_text_config()
    _check_token_ids(model, data, text_config.vocab_size, getattr(text_config, "max_position_embeddings", -1))
    _check_token_types(model, data, text_config)
    if model.head == "sequence_classification" and config.is_encoder_decoder:
        _check_end_tokens(model, data, config.eos_token_id)
    return _prepare_next_token_targets(data, text_config.vocab_size) if model.head == "causal_lm" else data


def _pad_for_classifier(data: Partitioned, traits: ModelTraits) -> Partitioned:
    """Give the padding the token and the side that the model expects, however the rows were padded."""
    fields = data.input_fields
    if fields is None or ATTENTION_MASK not in fields.columns:
        return data
    columns = fields.columns
    length = columns[ATTENTION_MASK].stop - columns[ATTENTION_MASK].start
    per_token = [field for field in fields.fields if field.shape[:1] == (length,)]

    def pad(x: Any) -> Any:
        is_padding = x[:, columns[ATTENTION_MASK]] == 0
        order = np.argsort(is_padding if traits.padding_side == "right" else ~is_padding, axis=1, kind="stable")
        x = x.copy()
        x[:, columns["input_ids"]][is_padding] = traits.pad_id
        for field in per_token:
            tokens = x[:, columns[field.name]].reshape(len(x), length, -1)
            x[:, columns[field.name]] = np.take_along_axis(tokens, order[..., None], axis=1).reshape(len(x), -1)
        x.setflags(write=False)
        return x

    test = None if data.test is None else replace(data.test, x=pad(data.test.x))
    padded = not all(x[:, columns[ATTENTION_MASK]].all() for x in ((data.x,) if test is None else (data.x, test.x)))
    fields = replace(fields, padded=padded, padding_side=traits.padding_side)
    return replace(data, x=pad(data.x), test=test, input_fields=fields)


def _tokenize_text_dataset(model: HuggingFace, data: UntokenizedTextData, pad_id: int) -> Partitioned:
    # Validation cannot check a frame's columns, as it does a file's.
    if model.head != "causal_lm" and not data.label:
        raise ScenarioError(f"data.label: is required for {model.head}: name the column to predict")
    encoder = TextEncoder(model, data.max_length)
    if model.head == "causal_lm":
        tokens = encoder.encode_language_model_inputs(data.texts)
    else:
        tokens = encoder.encode_classifier_inputs(data.texts["text"], data.texts.get("text_pair"))
    if tokens.num_truncated:
        text = f"{tokens.num_truncated:,} of {len(tokens.ids):,} rows are cut to {encoder.max_length} tokens"
        log.warning("data.max_length: %s", text)
    inputs = {"input_ids": tokens.ids, ATTENTION_MASK: [[1] * len(row) for row in tokens.ids], **tokens.other_inputs}
    ((x, y),), fields = pack_and_pad_inputs([(inputs, tokens.targets or np.zeros(len(tokens.ids), np.int64))], pad_id)
    if tokens.targets is None:
        return replace(data.replace_texts_with_tokens(x, None), input_fields=fields)
    return replace(
        data.replace_texts_with_tokens(x, y), input_fields=fields, num_classes=1 + int(y.max()), has_masked_targets=True
    )


def _read_token_ids(data: Partitioned, x: Any) -> npt.NDArray[Any]:
    """Return the token ids in the inputs `x`. If the dataset is loaded lazily, read only its first rows."""
    if data.input_fields is not None:
        return np.asarray(x[:, data.input_fields.columns.get("input_ids", slice(0))])
    return np.asarray(x[:_CHECKED_ROWS] if isinstance(data, LazyData) else x)


def _check_token_ids(model: HuggingFace, data: Partitioned, vocabulary: int, positions: int) -> None:
    has_ids = data.input_dtype == np.int64 if data.input_fields is None else "input_ids" in data.input_fields.columns
    if not has_ids or len(data.input_shape) != 1:
        raise ScenarioError(
            f"model.head: {model.head} needs text (`data.text` of a table) or rows of int64 token ids, "
            f"but an example is {np.dtype(data.input_dtype)} of shape {data.input_shape}"
        )
    for x in (data.x,) if data.test is None else (data.x, data.test.x):
        ids = _read_token_ids(data, x)
        if ids.min() < 0 or ids.max() >= vocabulary:
            raise ScenarioError(
                f"model.path: {model.path} accepts token ids from 0 to {vocabulary - 1}, but the data has ids from "
                f"{ids.min():.0f} to {ids.max():.0f}; use the model's own tokenizer"
            )
        if 0 < positions < ids.shape[1]:
            text = f"accepts at most {positions} tokens, but the data has rows of {ids.shape[1]}; truncate them"
            raise ScenarioError(f"model.path: {model.path} {text}")


def _check_token_types(model: HuggingFace, data: Partitioned, config: Any) -> None:
    fields = data.input_fields
    # A config.json may hold keys that its architecture does not read.
    count = config.type_vocab_size if "type_vocab_size" in inspect.signature(type(config)).parameters else 0
    if not count or fields is None or "token_type_ids" not in fields.columns:
        return
    for x in (data.x,) if data.test is None else (data.x, data.test.x):
        types = x[:, fields.columns["token_type_ids"]]
        if types.min() < 0 or types.max() >= count:
            raise ScenarioError(
                f"model.path: {model.path} accepts token_type_ids from 0 to {count - 1}, but the data has types from "
                f"{types.min():.0f} to {types.max():.0f}; use the model's own tokenizer, or leave token_type_ids out "
                "of the inputs (for a tokenizer, of `model_input_names` in tokenizer_config.json)"
            )


def _check_end_tokens(model: HuggingFace, data: Partitioned, end: int | None) -> None:
    """BART's and T5's classifiers read the last end token, and need equally many in all texts of a batch."""
    if end is None:
        return
    fields = data.input_fields
    for x in (data.x,) if data.test is None else (data.x, data.test.x):
        is_end = _read_token_ids(data, x) == end
        if fields is not None and ATTENTION_MASK in fields.columns:
            is_end &= x[:, fields.columns[ATTENTION_MASK]] != 0
        counts = is_end.sum(axis=1)
        if counts.min() != counts.max():
            raise ScenarioError(
                f"model.path: {model.path} needs the end token {end} equally often in every text, but the data has it "
                f"{counts.min()} to {counts.max()} times; tokenize the texts with `split_special_tokens=True`"
            )


def _prepare_next_token_targets(data: Partitioned, vocabulary: int) -> Partitioned:
    """Prepare a text dataset's targets for next-token prediction with a Hugging Face language model.

    The number of classes is set to the size of the model's vocabulary. If the labels are a copy of the input tokens,
    they are shifted by one position, so that each label is the next token.
    """
    ids = _read_token_ids(data, data.x)
    if data.target_shape != ids.shape[1:] or not 0 < data.num_classes <= vocabulary:
        raise ScenarioError(
            f"model.head: causal_lm needs a target token for each of the {ids.shape[1]} input tokens, from a "
            f"vocabulary of {vocabulary}, but the targets have shape {data.target_shape} and {data.num_classes} classes"
        )
    labels = data.y[: len(ids)]
    if not ((labels == ids) | (labels == IGNORE_INDEX)).all():
        return replace(data, num_classes=vocabulary)
    test = None if data.test is None else Examples(data.test.x, _shift_labels_to_next_token(data.test.y))
    return replace(
        data, y=_shift_labels_to_next_token(data.y), test=test, num_classes=vocabulary, has_masked_targets=True
    )


def _shift_labels_to_next_token(labels: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
    return np.pad(labels[:, 1:], ((0, 0), (0, 1)), constant_values=IGNORE_INDEX)


def _prepare_image_dataset(data: Partitioned, channels: int) -> Partitioned:
    """Return an image dataset with pixel values in [0, 1], as a Hugging Face model's image processor expects.

    The processor's normalization replaces the dataset's own.
    """
    if len(data.input_shape) != 3 or data.input_shape[0] not in (1, channels):
        raise ScenarioError(
            f"model.head: image_classification needs images ({channels}, height, width) or (1, height, width), "
            f"but an example has shape {data.input_shape}; for images with channels last, set `data.layout`"
        )
    if data.mean is not None and data.std is not None and data.test is not None:
        x: Any = data.x
        test: Any = data.test.x
        if isinstance(x, LazyArray):
            x = replace(x, mean=None, std=None)
            test = replace(test, mean=None, std=None)
        else:  # Only the test images are stored normalized.
            test = test * data.std + data.mean
        data = replace(data, x=x, test=Examples(test, data.test.y), mean=None, std=None)
    sample = np.asarray(data.select_examples(data.order[:_CHECKED_ROWS]).x)
    if sample.min() < 0 or sample.max() > 1:
        raise ScenarioError(
            f"data: the image processor needs pixels from 0 to 1, but they range from {sample.min():g} to "
            f"{sample.max():g}; set `divide_by`, and do not normalize them yourself"
        )
    return data
