"""Give a model the user's shapes, types and labels where fedsim's default reading of the arrays does not fit it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from torch import nn

from fedsim.core import ClientData, FedsimError, ScenarioError, TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.data import Partitioned
from fedsim.data.lazy import UNSCALED_BYTES, LazyArray, LazyData
from fedsim.data.npz import Npz
from fedsim.data.plugin import get_builtin_data_option
from fedsim.data.reading.padding import find_padding_token, sample_examples
from fedsim.data.reading.table_encoding import EncodedTable, count_ids
from fedsim.data.reading.targets import Array, map_targets
from fedsim.data.window_array import WindowArray
from fedsim.engine.experiment.task_choice import TaskChoice
from fedsim.models import Model
from fedsim.models.config import CustomModel
from fedsim.models.huggingface import HuggingFace
from fedsim.models.modules import random_generators
from fedsim.models.recurrent_network import RecurrentNetwork, SequenceForm
from fedsim.scenario import Scenario
from fedsim.task import Loss, choose_default_loss

_CHECKED_LAZY_ROWS = 256


def restore_given_inputs(scenario: Scenario, data: Partitioned) -> Partitioned:
    """Remove an added channel axis, and turn tokens back into integers, if the model needs that."""
    given = data.given_arrays
    model = scenario.model
    if given is None or not (given.has_added_axis or given.has_narrow_integers):
        return data
    plain = _remove_channel_axis(data) if given.has_added_axis else data
    may_be_tokens = given.has_narrow_integers and len(plain.input_shape) <= 2 and data.shift is None
    if isinstance(model, HuggingFace):
        return data
    if isinstance(model, CustomModel):
        data = _choose_reading(scenario, data, plain, may_be_tokens=may_be_tokens)
    elif model.takes_token_ids or isinstance(model, RecurrentNetwork):
        data = cast_features(plain, np.int64) if may_be_tokens and len(plain.input_shape) == 1 else plain
    if given.has_narrow_integers and data.x.dtype != np.int64:
        _reject_unscaled_pixels(scenario, data, lacks_divisor=given.lacks_divisor)
    return data


def _choose_reading(scenario: Scenario, data: Partitioned, plain: Partitioned, *, may_be_tokens: bool) -> Partitioned:
    """Return the first reading that fits best. The default comes first, so a model that takes it keeps it."""
    if (plain is data and not may_be_tokens) or _rate_fit(scenario, data) == 2:
        return data
    readings = [data] if plain is data else [data, plain]
    if may_be_tokens:
        readings.append(cast_features(plain, np.int64))
    ratings = [_rate_fit(scenario, reading) for reading in readings]
    # If a sequence model fails either way, its error should be about the user's own arrays.
    if not any(ratings) and _has_layer(scenario, readings[-1], nn.Embedding):
        return readings[-1]
    if not any(ratings) and _has_layer(scenario, plain, nn.RNNBase, nn.Conv1d):
        return plain
    return readings[int(np.argmax(ratings))]


def _has_layer(scenario: Scenario, data: Partitioned, *kinds: type[nn.Module]) -> bool:
    choice = TaskChoice(scenario, data)
    try:
        return any(isinstance(part, kinds) for part in choice.build_module(choice.loss).modules())
    except FedsimError:
        return False


def _rate_fit(scenario: Scenario, data: Partitioned) -> int:
    """Return 0 if the model fails, 1 if the loss cannot read its outputs, and otherwise 2."""
    choice = TaskChoice(scenario, data)
    output = choice.run_model(choice.loss)
    y = choice.trial_batch[1]
    if output is None:
        return 0
    try:
        with random_generators.restoring_generators(y.device):
            return 1 + (choice.loss.compute_per_example(output, y).shape == (len(y),))
    except Exception:
        return 1


def _reject_unscaled_pixels(scenario: Scenario, data: Partitioned, *, lacks_divisor: bool) -> None:
    """Raise the errors that validation held back, because the integers could have been tokens."""
    problems = [UNSCALED_BYTES] if lacks_divisor else []
    if isinstance(scenario.data, Npz) and len(data.input_shape) == 1:
        problems = [
            f"data.{key}: {text}" for key, text in scenario.data.find_scale_problems_in(scenario.folder, tokens=False)
        ]
    # A model may cast its tokens itself.
    if problems and not _has_layer(scenario, data, nn.Embedding):
        raise ScenarioError(problems[0])


def _remove_channel_axis(data: Partitioned) -> Partitioned:
    mean, std = (None if part is None else part[0] for part in (data.mean, data.std))

    def remove(x: Any) -> Any:
        return (
            replace(x, example_shape=x.example_shape[1:], mean=mean, std=std) if isinstance(x, LazyArray) else x[:, 0]
        )

    test = None if data.test is None else replace(data.test, x=remove(data.test.x))
    return replace(data, x=remove(data.x), test=test, mean=mean, std=std)


def cast_features(data: Partitioned, dtype: type[Any]) -> Partitioned:
    """Return the data with training and test features of another type."""
    test = None if data.test is None else replace(data.test, x=data.test.x.astype(dtype))
    return replace(data, x=data.x.astype(dtype), test=test)


def restore_label_numbers(scenario: Scenario, data: ClientData) -> Partitioned | None:
    """Return the data with one class for each output, if the model has more outputs than there are labels."""
    if not isinstance(data, Partitioned) or not isinstance(scenario.model, CustomModel):
        return None
    numbers = np.arange(data.num_classes) if data.values is None else data.values
    if TargetSpec.from_data(data).kind != "labels" or numbers.dtype.kind not in "iu" or numbers.min() < 0:
        return None
    count = _count_class_outputs(scenario, data)
    if count <= max(data.num_classes, numbers.max()):
        return None

    def restore(y: Array) -> Array:
        return np.where(y == IGNORE_INDEX, IGNORE_INDEX, numbers[np.maximum(y, 0)])

    clean_y = None if data.clean_y is None else restore(data.clean_y)
    restored = replace(map_targets(data, restore), num_classes=count, values=np.arange(count), clean_y=clean_y)
    # The model may derive its outputs from the number of classes.
    return restored if _count_class_outputs(scenario, restored) == count else None


def _count_class_outputs(scenario: Scenario, data: Partitioned) -> int:
    choice = TaskChoice(scenario, data)
    output = choice.run_model(choice.loss) if choice.loss.model_output_kind in ("classes", "any") else None
    return output.shape[1] if output is not None and output.ndim == 2 else 0


def check_vocabulary(model: Model, data: ClientData, size: int) -> None:
    """Reject token ids outside the model's vocabulary. For lazily loaded data, check only the first examples."""
    min_id, max_id = _find_token_range(data)
    if min_id < 0:
        raise ScenarioError(f"model.name: {model.name} needs token ids of at least 0, but the data contains {min_id}")
    if max_id >= size:
        text = f"the data has token ids up to {max_id}, but the vocabulary size is {size}"
        raise ScenarioError(f"model.vocabulary: {text}; set it to {max_id + 1}")


def _find_token_range(data: ClientData) -> tuple[int, int]:
    parts: list[Any] = [data.x if isinstance(data, Partitioned) else sample_examples(data).x]
    parts += [] if data.test is None else [data.test.x]
    parts = [x.rows if isinstance(x, WindowArray) else x for x in parts]
    parts = [x[:_CHECKED_LAZY_ROWS] if isinstance(x, LazyArray) else x for x in parts]
    return min(int(x.min(initial=0)) for x in parts), max(int(x.max(initial=0)) for x in parts)


def fit_model(scenario: Scenario, data: ClientData) -> Scenario:
    """Tell the model which columns hold IDs, and tell `lstm` or `gru` what the sequences are like."""
    model = scenario.model
    if isinstance(data, EncodedTable) and (ids := count_ids(data.encodings)):
        return replace(scenario, model=replace(model, numbered_inputs=tuple(ids.items())))
    if not isinstance(model, RecurrentNetwork) or len(data.input_shape) > 2:
        return scenario
    targets = TargetSpec.from_data(data)
    channels_first = get_builtin_data_option(scenario.data, "layout") == "series_channels_first"
    loss = (scenario.task and scenario.task.loss) or choose_default_loss(targets)
    per_step = _count_outputs_per_step(model, targets, loss, steps=data.input_shape[int(channels_first)])
    form = SequenceForm(outputs_per_step=per_step, channels_first=channels_first)
    if targets.has_integer_inputs:
        form = replace(form, vocabulary=_choose_vocabulary(model, data), padding=_choose_padding(model, data))
    for key in ("embedding", "vocabulary", "padding"):
        if not targets.has_integer_inputs and isinstance(getattr(model, key), int):
            advice = "remove this key, or store the tokens as integers and leave them unscaled"
            raise ScenarioError(f"model.{key}: applies to tokens, but the inputs are a series of numbers; {advice}")
    return replace(scenario, model=replace(model, form=form))


def _count_outputs_per_step(model: RecurrentNetwork, targets: TargetSpec, loss: Loss, steps: int) -> int | None:
    has_steps = targets.shape[:1] == (steps,)
    if model.outputs == "all" and not has_steps:
        problem = f"`all` needs a target for each of {steps} steps, but a target has the shape {targets.shape}"
        raise ScenarioError(f"model.outputs: {problem}; remove this key")
    if model.outputs == "last" or not has_steps or (model.outputs is None and targets.is_regression):
        return None
    kind = (choose_default_loss(targets) if loss.model_output_kind == "any" else loss).model_output_kind
    return targets.num_classes if kind == "classes" else targets.size // steps


def _choose_vocabulary(model: RecurrentNetwork, data: ClientData) -> int:
    size = model.vocabulary or max(_find_token_range(data)[1] + 1, data.num_classes)
    if model.vocabulary is None and (isinstance(data, LazyData) or not isinstance(data, Partitioned)):
        raise ScenarioError(f"model.vocabulary: is required for tokens that are read on demand; it is at least {size}")
    check_vocabulary(model, data, size)
    return size


def _choose_padding(model: RecurrentNetwork, data: ClientData) -> int | None:
    if model.padding != "auto":
        return None if model.padding == "none" else model.padding
    # The windows of a running text have no padding.
    is_text = isinstance(getattr(data, "x", None), WindowArray)
    return None if is_text else find_padding_token(sample_examples(data).x)
