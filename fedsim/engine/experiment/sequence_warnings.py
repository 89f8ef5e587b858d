"""Warn where a score on text or on a time series would be wrong: leaks, padding, and outputs that follow the batch."""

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

_SEQUENCE_LAYERS = (nn.RNNBase, nn.RNNCellBase, nn.MultiheadAttention, nn.Embedding, nn.Conv1d)
_TRIED_ROWS = 4


def find_sequence_warnings(experiment: Experiment) -> Warnings:
    """Yield (scenario key, warning) pairs."""
    scenario = experiment.scenario
    data = experiment.data
    yield from _find_added_axis(experiment)
    yield from find_series_warnings(scenario, data)
    # A pretrained model has checks of its own.
    if isinstance(scenario.model, HuggingFace):
        return
    if any(isinstance(part, _SEQUENCE_LAYERS) for part in experiment.trainer.module.modules()) or _has_tokens(data):
        trial = _Trial(experiment)
        yield from trial.find_wrong_targets()
        yield from trial.find_wrong_outputs()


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

    def find_wrong_targets(self) -> Warnings:
        y = self._y
        tokens = self._tokens
        counts = y != IGNORE_INDEX
        if y.shape == self._padding.shape and (padded := self._padding & counts).any():
            values, frequencies = np.unique(y[padded], return_counts=True)
            value = values[frequencies.argmax()]
            # In a shifted row, one target lies across the edge of the padding.
            is_filler = ((y == value) & ~self._padding).sum(axis=1).max() <= 1
            advice = f"set `task.ignore_index: {value}`" if is_filler else "write -100 as their targets"
            if y.dtype.kind == "f":
                advice = "cut the rows to one length, or leave those steps out in a custom loss and metric"
            share = padded.sum() / counts.sum()
            if frequencies.max() > padded.sum() / 2:
                problem = f"{100 * share:.3g}% of the targets are at padding, and count in the loss and the metrics"
                yield "task.ignore_index", f"{problem}; {advice}"
        if tokens is None or y.dtype.kind == "f" or self.experiment.data.num_classes <= 2:
            return
        inputs = tokens[:, -1] if y.ndim == 1 else tokens
        if y.shape == inputs.shape and np.array_equal(y[counts], inputs[counts]):
            targets = "tokens[:, -1]" if y.ndim == 1 else "tokens[:, 1:]"
            yield (
                "data",
                (
                    "the targets equal the input tokens, so the model only learns to copy; to predict the next token, "
                    f"shift them: x, y = tokens[:, :-1], {targets}"
                ),
            )

    def find_wrong_outputs(self) -> Warnings:
        model = self.experiment.scenario.model
        ends_in_padding = self._y.shape[:2] != self._padding.shape and self._padding[:, -1].any()
        if not isinstance(model, CustomModel):
            if ends_in_padding and (isinstance(model, SequenceModel) or self._tokens is None):
                advice = "" if self._tokens is None else ", or use `model.name: gru` or `lstm`, which skip it"
                yield "model.name", f"{model.name} reads a row after its padding; pad on the left{advice}"
            return
        # Lower precision would hide the differences in rounding.
        if any(weight.dtype != torch.float32 for weight in self.experiment.trainer.module.parameters()):
            return
        lengths = (~self._padding).sum(axis=1)
        longest_first = np.argsort(-lengths, kind="stable")[: max(1, np.count_nonzero(lengths))]
        rows = longest_first[np.linspace(0, len(longest_first) - 1, _TRIED_ROWS).astype(int)]
        x = self._scale(self._x[rows])
        alone = self._run(x[-1:])
        if _differ(alone, self._run(x[-1:], seed=TRIAL_SEED + 1)):
            return
        name = format_model_name(model, self._module)
        if _differ(alone, self._run(x)):
            if remedy := self._advise_on_batches(x):
                problem = f"the output of {name} for one example depends on the other examples in its batch"
                yield "model", f"{problem}, so the scores depend on evaluate.batch_size; {remedy}"
        elif ends_in_padding and self._fields is None and _differ(alone, self._run(x[-1:, : lengths[rows[-1]]])):
            advice = "in `forward`, read each row at its last real step, or leave the padding out of means"
            yield "model", f"the output of {name} changes with the padding at the end of a row; {advice}"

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
