"""Leave the targets at padding out of the loss and the metrics, if the data or the model say what padding is."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import numpy as np
from torch import nn

from fedsim.core import ClientData, Examples, FedsimError, TargetSpec
from fedsim.core.model_input_fields import ATTENTION_MASK, IGNORE_INDEX
from fedsim.data import Partitioned
from fedsim.data.npz import Npz
from fedsim.data.plugin import CustomData
from fedsim.data.reading.padding import mark_padding, sample_examples
from fedsim.data.reading.targets import Array
from fedsim.data.window_array import is_plain_array
from fedsim.engine.experiment.task_choice import TaskChoice
from fedsim.models.config import CustomModel
from fedsim.models.huggingface import HuggingFace
from fedsim.scenario import Scenario
from fedsim.task import LearningTask

log = logging.getLogger(__name__)


def ignore_declared_padding(scenario: Scenario, data: ClientData) -> ClientData:
    """Return the data with -100 as the target of each padded step. `task.ignore_index` decides instead, if set."""
    task = scenario.task or LearningTask()
    # User code may not expect ignored targets.
    can_ignore = not (task.loss and task.loss.is_custom) and scenario.client.uses_built_in_training
    if task.ignore_index is not None or not can_ignore or isinstance(scenario.model, HuggingFace):
        return data
    if not isinstance(data, Partitioned) or not isinstance(scenario.data, Npz | CustomData):
        return data
    if not is_plain_array(data.x) or data.y.ndim != 2 or not data.num_classes or data.test is None:
        return data
    mark = _choose_marker(scenario, data)
    if mark is None or not (mark(data.x, data.y) & (data.y != IGNORE_INDEX)).any():
        return data

    def mask(x: Array, y: Array) -> Array:
        masked = np.where(mark(x, y), IGNORE_INDEX, y)
        masked.setflags(write=False)
        return masked

    log.warning("task.ignore_index: note: the targets at padding are left out; -100 counts them")
    test = Examples(data.test.x, mask(data.test.x, data.test.y))
    return replace(data, y=mask(data.x, data.y), test=test, has_masked_targets=True)


def _choose_marker(scenario: Scenario, data: Partitioned) -> Callable[[Array, Array], Array] | None:
    """Return a function of inputs and targets that marks the padded steps, or None if nothing declares them."""
    sample = sample_examples(data)
    if data.input_fields is not None and ATTENTION_MASK in data.input_fields.columns:
        columns = data.input_fields.columns[ATTENTION_MASK]
        return (lambda x, y: x[:, columns] == 0) if sample.x[:, columns].shape == sample.y.shape else None
    if sample.x.shape != sample.y.shape or not TargetSpec.from_data(data).has_integer_inputs:
        return None
    token = _find_declared_token(scenario, data)
    if token is None or not (sample.x[mark_padding(sample.x, token)] == token).any():
        return None
    is_shifted = np.array_equal(sample.x[:, 1:], sample.y[:, :-1])
    return lambda x, y: _mark_ends(x == token) | (is_shifted & _mark_ends(y == token))


def _find_declared_token(scenario: Scenario, data: Partitioned) -> int | None:
    if not isinstance(scenario.model, CustomModel):
        token = getattr(scenario.model, "padding", None)
        return token if isinstance(token, int) else None
    # The evaluator reports a model that cannot be built.
    with suppress(FedsimError):
        choice = TaskChoice(scenario, data)
        parts = choice.build_module(choice.loss).modules()
        return next((part.padding_idx for part in parts if isinstance(part, nn.Embedding)), None)
    return None


def _mark_ends(is_token: Array) -> Array:
    """Mark the runs at the start and at the end of each row."""
    ends: Array = np.logical_and.accumulate(is_token, 1) | np.logical_and.accumulate(is_token[:, ::-1], 1)[:, ::-1]
    return ends
