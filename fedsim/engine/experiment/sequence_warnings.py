"""Check a task on text or on a time series for padding, copied targets, and outputs that follow the batch."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.clients.evaluation_batch_size import mixes_examples
from fedsim.core import ClientData, TargetSpec
from fedsim.core.model_input_fields import ATTENTION_MASK, IGNORE_INDEX, find_input_fields
from fedsim.data import Partitioned
from fedsim.data.npz import Npz
from fedsim.data.partitioned import standardize_features
from fedsim.data.plugin import CustomData
from fedsim.data.reading.padding import mark_padding, sample_examples
from fedsim.data.reading.series_doubts import Array, are_plainly_images
from fedsim.data.window_array import is_plain_array
from fedsim.engine.experiment.components import Experiment
from fedsim.models.config import CustomModel
from fedsim.models.huggingface import HuggingFace
from fedsim.models.modules import random_generators
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.model_output_check import format_model_name
from fedsim.models.modules.restore_after_forward import add_noise_to_weights
from fedsim.models.modules.trial_run import TRIAL_SEED, trial_run
from fedsim.models.sequence_model import SequenceModel
from fedsim.scenario.checks.series_warnings import Warnings, find_series_warnings
from fedsim.task import LearningTask
from fedsim.task.scoring import is_built_in

_SEQUENCE_LAYERS = (nn.RNNBase, nn.RNNCellBase, nn.MultiheadAttention, nn.Embedding, nn.Conv1d)
_TRIED_ROWS = 4


def find_sequence_warnings(experiment: Experiment) -> Warnings:
    """Yield (scenario key, warning) pairs."""
    scenario = experiment.scenario
    data = experiment.data
    yield from _find_added_axis(experiment)
    yield from find_series_warnings(scenario, data)
    if _has_sequences(experiment):
        yield from _Trial(experiment).find_padding_in_outputs()


def find_sequence_problems(experiment: Experiment) -> Warnings:
    """Yield (scenario key, problem) for what would make the scores wrong."""
    if _has_sequences(experiment):
        trial = _Trial(experiment)
        yield from trial.find_counted_padding()
        yield from trial.find_copied_targets()
        yield from trial.find_mixed_examples()


def _has_sequences(experiment: Experiment) -> bool:
    # A pretrained model has checks of its own.
    if isinstance(experiment.scenario.model, HuggingFace):
        return False
    parts = experiment.trainer.module.modules()
    return any(isinstance(part, _SEQUENCE_LAYERS) for part in parts) or _has_tokens(experiment.data)


def _find_added_axis(experiment: Experiment) -> Warnings:
    data = experiment.data
    model = experiment.scenario.model
    given = data.given_arrays if isinstance(data, Partitioned) else None
    if given is None or not given.has_added_axis or len(data.input_shape) != 3 or not isinstance(model, CustomModel):
        return
    module = experiment.trainer.module
    is_convolved = any(isinstance(part, nn.Conv2d) for part in module.modules())
    if not are_plainly_images(sample_examples(data).x[:, 0], is_convolved=is_convolved):
        _, rows, columns = data.input_shape
        problem = (
            f"examples of shape ({rows}, {columns}) are read as images and get an axis for the channel, so "
            f"{format_model_name(model, module)} receives (batch, 1, {rows}, {columns})"
        )
        advice = "set `data.layout: series` to keep their shape, or add the axis yourself if the model expects it"
        yield "data.layout", f"{problem}; {advice}"


def _has_tokens(data: ClientData) -> bool:
    return TargetSpec.from_data(data).has_integer_inputs and len(data.input_shape) == 1


@dataclass
class _Trial:
    """A sample of the examples, and a module of its own to run them through."""

    experiment: Experiment

    def __post_init__(self) -> None:
        data = self.experiment.data
        sample = sample_examples(data)
        self._x: Array = sample.x
        self._y: Array = sample.y
        self._task = self.experiment.scenario.task or LearningTask()
        self._fields = find_input_fields(data)
        self._layers = dict(self.experiment.trainer.module.named_modules())
        embeddings = [layer for layer in self._layers.values() if isinstance(layer, nn.Embedding)]
        self._tokens: Array | None = None
        columns = {} if self._fields is None else self._fields.columns
        if _has_tokens(data) or (embeddings and self._x.ndim == 2):
            self._tokens = self._x[:, columns.get("input_ids", next(iter(columns.values()), slice(None)))]
        self._padding = np.zeros((len(self._x), 1), bool)
        if ATTENTION_MASK in columns:
            self._padding = self._x[:, columns[ATTENTION_MASK]] == 0
        elif self._tokens is not None and isinstance(self.experiment.scenario.data, Npz | CustomData):
            self._padding = mark_padding(self._tokens, embeddings[0].padding_idx if embeddings else None)
        elif self._x.ndim == 3:
            # A series is padded with steps in which all sensors are 0.
            is_blank = ~self._x.any(axis=2)
            self._padding = mark_padding(is_blank.astype(int)) & is_blank

    @property
    def _has_own_scoring(self) -> bool:
        """Whether the user's code computes the loss and all metrics, and so may shift or mask the targets."""
        task = self.experiment.task_choice.task
        return self.experiment.task_choice.loss.is_custom and not any(map(is_built_in, task.metrics or ()))

    def find_counted_padding(self) -> Warnings:
        y = self._y
        counts = y != IGNORE_INDEX
        if self._task.ignore_index is not None or self._has_own_scoring:
            return
        if y.shape == self._padding.shape and (padded := self._padding & counts).any():
            values, frequencies = np.unique(y[padded], return_counts=True)
            value = values[frequencies.argmax()]
            # In a shifted row, one target lies across the edge of the padding.
            is_filler = ((y == value) & ~self._padding).sum(axis=1).max() <= 1
            advice = f"set `task.ignore_index: {value}`" if is_filler else "write -100 as their targets"
            advice += "; if they are real targets, set `task.ignore_index: -100`"
            if y.dtype.kind == "f":
                advice = "cut the rows to one length, or leave those steps out in a custom loss and metric"
            share = padded.sum() / counts.sum()
            if frequencies.max() > padded.sum() / 2:
                problem = (
                    f"{100 * share:.3g}% of the targets are at padding, and would count in the loss and the metrics"
                )
                yield "task.ignore_index", f"{problem}; {advice}"

    def find_copied_targets(self) -> Warnings:
        y = self._y
        tokens = self._tokens
        counts = y != IGNORE_INDEX
        if tokens is None or y.dtype.kind == "f" or self.experiment.data.num_classes <= 2 or self._has_own_scoring:
            return
        inputs = tokens[:, -1] if y.ndim == 1 else tokens
        if y.shape == inputs.shape and np.array_equal(y[counts], inputs[counts]):
            targets = "tokens[:, -1]" if y.ndim == 1 else "tokens[:, 1:]"
            yield (
                "data",
                (
                    "the targets equal the input tokens, so the model only learns to copy; to predict the next token, "
                    f"shift them: x, y = tokens[:, :-1], {targets}. A copy task needs your own loss and metrics"
                ),
            )

    def find_mixed_examples(self) -> Warnings:
        if self.experiment.scenario.evaluate.batch_size == 1 or self._alone is None:
            return
        x = self._scale(self._x[self._rows])
        if _differ(self._alone, self._run(x)) and (remedy := self._advise_on_batches(x)):
            name = format_model_name(self.experiment.scenario.model, self._module)
            problem = f"the output of {name} for one example depends on the other examples in its batch"
            yield "model", f"{problem}; {remedy}, or set `evaluate.batch_size: 1` to score each example alone"

    def find_padding_in_outputs(self) -> Warnings:
        model = self.experiment.scenario.model
        if self._y.shape[:2] == self._padding.shape or not self._padding[:, -1].any():
            return
        if not isinstance(model, CustomModel):
            if isinstance(model, SequenceModel) or self._tokens is None:
                advice = "" if self._tokens is None else ", or use `model.name: gru` or `lstm`, which skip it"
                yield "model.name", f"{model.name} reads a row after its padding; pad on the left{advice}"
            return
        if self._fields is not None or self._alone is None:
            return
        row = self._rows[-1]
        x = self._scale(self._x[[row]])
        if _differ(self._alone, self._run(x[:, : np.count_nonzero(~self._padding[row])])):
            name = format_model_name(model, self._module)
            advice = "in `forward`, read each row at its last real step, or leave the padding out of means"
            yield "model", f"the output of {name} changes with the padding at the end of a row; {advice}"

    @cached_property
    def _rows(self) -> Array:
        """A few rows, from the longest to the shortest."""
        lengths = (~self._padding).sum(axis=1)
        longest_first: Array = np.argsort(-lengths, kind="stable")[: max(1, np.count_nonzero(lengths))]
        return longest_first[np.linspace(0, len(longest_first) - 1, _TRIED_ROWS, dtype=np.int64)]

    @cached_property
    def _alone(self) -> Tensor | None:
        """The output of a user's model for the shortest row alone, or None if it cannot be compared with others."""
        if not isinstance(self.experiment.scenario.model, CustomModel):
            return None
        # Lower precision would hide the differences in rounding.
        if any(weight.dtype != torch.float32 for weight in self.experiment.trainer.module.parameters()):
            return None
        x = self._scale(self._x[self._rows[-1:]])
        alone = self._run(x)
        return None if _differ(alone, self._run(x, seed=TRIAL_SEED + 1)) else alone

    def _advise_on_batches(self, x: Tensor) -> str | None:
        if self._fields is not None and self._fields.padded and not _differ(self._run(x[:1]), self._run(x.flip(0))):
            return "each batch is padded to its longest row, so let `forward` take and apply `attention_mask`"
        for name, layer in self._layers.items():
            if getattr(layer, "batch_first", None) is False:
                return f"inputs are (batch, time), so create the layer `{name}` with batch_first=True"
        # The evaluator reports batch statistics.
        return None if mixes_examples(self._module, x) else "in `forward`, the first axis is the batch and not the time"

    def _scale(self, x: Array) -> Tensor:
        data = self.experiment.data
        if x.dtype == np.int64 or not isinstance(data, Partitioned) or not is_plain_array(data.x):
            return torch.tensor(x)
        return torch.tensor(standardize_features((x / data.divisor).astype(np.float32), data.mean, data.std))

    @cached_property
    def _module(self) -> nn.Module:
        module = self.experiment.trainer.create_module().eval()
        # A head that starts at zero would hide any dependence. An embedding's row for padding must stay zero.
        tables = {id(part.weight) for part in module.modules() if isinstance(part, nn.Embedding)}
        add_noise_to_weights([weight for weight in list_trainable_parameters(module) if id(weight) not in tables])
        return module

    def _run(self, x: Tensor, seed: int = TRIAL_SEED) -> Tensor | None:
        """Return the output for the last example, or None if the model cannot take this batch."""
        with torch.no_grad(), trial_run(self._module, x.device):
            random_generators.seed_global_generators(seed)
            try:
                output: Tensor = self._module(x.clone())
                output = output.reshape(output.shape or (1,))
            except Exception:
                return None
        return output[-1] if len(output) == len(x) else None


def _differ(one: Tensor | None, other: Tensor | None) -> bool:
    if one is None or other is None or one.ndim != other.ndim:
        return False
    # Trimmed padding shortens an output.
    shared = tuple(slice(min(sizes)) for sizes in zip(one.shape, other.shape, strict=True))
    return bool((one[shared] - other[shared]).norm() > 1e-4 * one[shared].norm() + 1e-5)
