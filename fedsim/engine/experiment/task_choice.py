"""Decide a run's task from the section `task`, the targets, and the shape of the model's outputs.

The model is built here only if the targets leave a choice.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from math import prod
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.core import ClientData, ScenarioError, TargetSpec
from fedsim.core.errors import raise_first_problem
from fedsim.core.model_input_fields import ATTENTION_MASK, find_input_fields
from fedsim.core.outputs import Outputs
from fedsim.core.wording import join_names_for_message
from fedsim.data import Partitioned
from fedsim.data.class_names import list_classes
from fedsim.data.intended_use import mark_fitting_clients
from fedsim.data.reading.target_doubts import (
    explain_doubtful_classes,
    explain_doubtful_ignore_index,
    explain_doubtful_targets,
    explain_soft_labels,
)
from fedsim.data.reading.targets import (
    convert_labels_to_regression_targets,
    map_targets,
    mask_ignored_targets,
    reject_negative_labels,
    require_binary_targets,
    require_survival_targets,
)
from fedsim.data.reading.token_windows import LEAF_ALPHABET
from fedsim.data.text import Text
from fedsim.data.traits import read_data_traits
from fedsim.engine.experiment.loss_options import (
    compute_balanced_weights,
    compute_positive_weights,
    find_ignore_index,
    mask_label_ignored_by_loss,
)
from fedsim.engine.experiment.model_outputs import OutputTrial
from fedsim.engine.experiment.positive_class import (
    check_positive,
    describe_positive,
    find_doubtful_positive,
    put_positive_second,
)
from fedsim.engine.experiment.target_maps import keep_targets_in_place
from fedsim.models.config import CustomModel
from fedsim.models.huggingface import HuggingFace
from fedsim.models.modules import random_generators
from fedsim.models.modules.building import build_model
from fedsim.models.modules.input_output_hooks import pass_on_whole_output, unpack_dict_inputs
from fedsim.plugins.errors import PluginError
from fedsim.scenario import Scenario
from fedsim.scenario.data_use import reading_data_for
from fedsim.task import LearningTask, Loss, choose_default_loss
from fedsim.task.class_options import ClassOptions, read_class_options
from fedsim.task.default_loss import adapt_loss
from fedsim.task.last_layer import LastLayer, adds_up_to_one
from fedsim.task.loss_detection import weighs_classes
from fedsim.task.losses.bce import Bce, balances_positives
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.losses.dice import DiceLoss
from fedsim.task.losses.elementwise import ElementwiseLoss
from fedsim.task.losses.token_cross_entropy import TokenCrossEntropy
from fedsim.task.masked_losses import PixelCrossEntropy
from fedsim.task.metrics import find_builtin_metric
from fedsim.task.output_check import TaskMismatchError, describe_shapes
from fedsim.task.outputs import attach
from fedsim.task.pytorch_losses import find_pytorch_loss, translate_loss
from fedsim.task.scoring import Scorer
from fedsim.task.shapes import ClassAxis, find_class_axes, fits_elementwise
from fedsim.task.whole_output import takes_whole_output

log = logging.getLogger(__name__)

_MAX_TRIAL_VALUES = 1 << 24
"""A model is not tried with one output per element if that could give an example more values than this."""


def convert_targets_for_task(scenario: Scenario, data: Partitioned) -> Partitioned:
    """Return the data with the targets as the task reads them. Raise ScenarioError if their values do not fit."""
    task = scenario.task or LearningTask()
    if task.ignore_index is not None:
        data = mask_ignored_targets(data, task.ignore_index)
    data = mask_label_ignored_by_loss(data, task.loss)
    if scenario.implies_regression and _has_whole_numbers(data):
        log.warning("task.loss: note: linear-regression predicts numbers; cross_entropy makes them classes")
        data = convert_labels_to_regression_targets(data)
    targets = TargetSpec.from_data(data)
    loss = translate_loss(task.loss or choose_default_loss(targets), targets)
    if loss.model_output_kind in ("numbers", "risk"):
        data = convert_labels_to_regression_targets(data)
    # A pretrained head keeps the order of its outputs.
    if not isinstance(scenario.model, HuggingFace):
        data = put_positive_second(data, task.positive)
    if loss.model_output_kind == "classes" and not loss.is_custom:
        reject_negative_labels(data)
    if loss.model_output_kind == "yes or no" or isinstance(loss, DiceLoss):
        require_binary_targets(data)
    if loss.model_output_kind == "risk":
        require_survival_targets(data, "task.loss")
    elif any(metric.supported_output_kinds == ("risk",) for metric in task.metrics or ()):
        require_survival_targets(data, "task.metrics")
    if task.move_targets is None and _crops(scenario) and _is_uncroppable_matrix(scenario, data):
        data = keep_targets_in_place(data)
    # Padding is no evidence of background, but user code may not expect ignored pixels.
    can_ignore = not loss.is_custom and loss.model_output_kind != "numbers" and scenario.client.uses_built_in_training
    if can_ignore and _crops(scenario) and TargetSpec.from_data(data).pixel_axes:
        data = replace(data, ignores_padding=True)
    return _move_mask_channels(scenario, data)


def _has_whole_numbers(data: Partitioned) -> bool:
    are_numbers = data.values is None or data.values.dtype.kind in "iuf"
    has_names = (data.applied_encoding or {}).get("classes") is not None
    return are_numbers and not has_names and TargetSpec.from_data(data).kind in ("labels", "tokens")


def _crops(scenario: Scenario) -> bool:
    return any(name.startswith("crop") for name in scenario.client.augment)


def _is_scaled(targets: TargetSpec) -> bool:
    """Return whether the targets pass for maps at another resolution than their images."""
    return tuple(targets.shape[axis] for axis in targets.pixel_axes or ()) not in ((), targets.image_size)


def _is_uncroppable_matrix(scenario: Scenario, data: Partitioned) -> bool:
    """Return whether the targets cannot be cropped, and are not classes that the model predicts for each pixel."""
    targets = TargetSpec.from_data(data)
    if not _is_scaled(targets) or targets.is_regression:
        return _is_scaled(targets)
    choice = TaskChoice(scenario, data)
    output = choice.run_model(choice.loss)
    return output is not None and output.ndim <= 3


def _move_mask_channels(scenario: Scenario, data: Partitioned) -> Partitioned:
    """Apply `layout: channels_last` to masks and maps, unless the model or the loss expects them as they are stored."""
    task = scenario.task or LearningTask()
    targets = TargetSpec.from_data(data)
    if read_data_traits(scenario.data).layout != "channels_last" or not targets.pixel_axes or task.class_axis == -1:
        return data
    if targets.channel_axis != -1 and targets.shape[:-1] != targets.image_size:
        return data
    moved = map_targets(data, lambda y: np.ascontiguousarray(np.moveaxis(y, -1, 1)))
    choice = TaskChoice(scenario, moved)
    output = choice.run_model(choice.loss)
    y = choice.trial_batch[1]
    if output is None or output.shape[2:] != y.shape[2:]:
        return data
    try:
        with random_generators.restoring_generators(y.device):
            choice.loss.compute_per_example(output, y)
    except (PluginError, ValueError, RuntimeError):
        return data
    return moved


@dataclass
class TaskChoice:
    """The loss and the metrics of a scenario on its loaded data, and what to tell the user about them."""

    scenario: Scenario
    data: ClientData

    def __post_init__(self) -> None:
        self._given = self.scenario.task or LearningTask()
        self._targets = TargetSpec.from_data(self.data)
        self._outputs: dict[int, Tensor | None] = {}
        self._notes: list[tuple[str, str]] = []
        with reading_data_for(self.scenario.task, self.scenario.evaluate.held_out, self.scenario.effective_data_seed):
            self._fitting_clients = mark_fitting_clients(self.data.num_clients)
        self._last_layers: dict[int, LastLayer | None] = {}
        if self._given.loss is not None and find_pytorch_loss(self._given.loss) is not None:
            output = self.run_model(TokenCrossEntropy()) if self._targets.kind == "binary labels" else None
            has_class_axis = output is not None and output.ndim == len(self._targets.shape) + 2
            loss = translate_loss(self._given.loss, self._targets, has_class_axis=has_class_axis)
            self._given = replace(self._given, loss=loss)

    @cached_property
    def trial_batch(self) -> tuple[Tensor, Tensor]:
        """Two examples."""
        rows = self.data.rows(np.array([self.data.num_examples.argmax()]), np.zeros((1, 2), np.int64))
        return torch.tensor(rows.x[0]), torch.tensor(rows.y[0])

    @property
    def trial(self) -> OutputTrial:
        """What the outputs reveal. It is not kept, because a cycle of references would keep the data in memory."""
        return OutputTrial(
            self.scenario.model,
            self.data,
            lambda: self.trial_batch,
            self.run_model,
            self.build_module,
            self._last_layers,
        )

    def run_model(self, loss: Loss) -> Tensor | None:
        """Return the outputs on `trial_batch` of the model as it is built for this loss, or None if that fails."""
        units = loss.count_output_units(self._targets)
        # A pretrained model is slow to load, and its head follows from the targets.
        if units not in self._outputs and not isinstance(self.scenario.model, HuggingFace):
            self._outputs[units] = self._try_model(loss, self.trial_batch[0])
        return self._outputs.get(units)

    def build_module(self, loss: Loss) -> nn.Module:
        """Build the model for this loss."""
        module = build_model(
            self.scenario.model,
            self.data.input_shape,
            loss.count_output_units(self._targets),
            self.scenario.seed,
            tokens=self._targets.has_integer_inputs,
            fields=find_input_fields(self.data),
        )
        return pass_on_whole_output(module) if takes_whole_output(loss) else module

    def _try_model(self, loss: Loss, x: Tensor) -> Tensor | None:
        try:
            module = self.build_module(loss)
            with torch.no_grad(), random_generators.restoring_generators(torch.device("cpu")):
                output = module.eval()(x.clone())
        except Exception:
            # The evaluator reports the fault, if the model that is chosen has it too.
            return None
        return output if isinstance(output, Tensor) else None

    @cached_property
    def _sequence_class_axes(self) -> list[ClassAxis]:
        """The axes that can hold the classes in a custom model's logits for a sequence of labels."""
        targets = self._targets
        if len(targets.shape) != 1 or targets.is_regression or not isinstance(self.scenario.model, CustomModel):
            return []
        loss = self._given.loss or choose_default_loss(targets)
        if loss.model_output_kind not in ("classes", "any"):
            return []
        output = self.run_model(loss)
        if output is None or output.ndim != 3:
            return []
        x = self.trial_batch[0]
        steps = targets.size
        fields = find_input_fields(self.data)
        if fields is not None and fields.padded:
            steps = unpack_dict_inputs(x, fields)[ATTENTION_MASK].shape[1]
        axes = find_class_axes(output.shape, (len(x), steps))
        if len(axes) < 2 or fields is not None:
            return axes
        # With one step less, the axis of the time shrinks.
        for axis in range(1, x.ndim):
            shorter = self._try_model(loss, x.narrow(axis, 0, steps - 1)) if x.shape[axis] == steps else None
            if shorter is not None and (found := find_class_axes(shorter.shape, (len(x), steps - 1))):
                return found
        return axes

    @property
    def _class_axis(self) -> ClassAxis | None:
        if self._given.class_axis is not None:
            return self._given.class_axis
        return 1 if self._sequence_class_axes == [1] else None

    @cached_property
    def loss(self) -> Loss:
        """The given or guessed loss, in the form that fits the targets and the model. It carries the `Outputs`."""
        return attach(self._fitted_loss, _outputs=self.outputs)

    @cached_property
    def outputs(self) -> Outputs:
        """What the model's outputs stand for."""
        return self.trial.decide(self._fitted_loss, self._given)

    @cached_property
    def _fitted_loss(self) -> Loss:
        loss = self._adapt_loss()
        if isinstance(loss, Bce) and balances_positives(loss) and self._targets.num_classes <= 2:
            loss = replace(loss, pos_weight=compute_positive_weights(self.data, self._fitting_clients))
        loss = self.trial.choose_width(loss)
        if not isinstance(loss, ClassOptions) or loss.class_weights != "balanced" or self._targets.is_regression:
            return loss
        count = self._targets.num_classes
        # A model may have spare outputs.
        if (output := self.run_model(loss)) is not None:
            axes = find_class_axes(output.shape, self.trial_batch[1].shape, self._class_axis)
            count = max(count, output.shape[axes[0] if axes else -1])
        changes: dict[str, Any] = {"class_weights": compute_balanced_weights(self.data, count, self._fitting_clients)}
        return replace(loss, **changes)

    def _adapt_loss(self) -> Loss:
        targets = self._targets
        loss = adapt_loss(self._given.loss or self._guess_loss(), targets, self._class_axis)
        if isinstance(loss, DiceLoss) or (isinstance(loss, ElementwiseLoss) and targets.pixel_axes):
            by_pixel = replace(loss, output_channels=targets.num_channels)
            output = self.run_model(by_pixel)
            if output is not None and output.ndim > 2 and not self._needs_output_per_element(loss, output):
                return by_pixel
        if isinstance(loss, PixelCrossEntropy) and (output := self.run_model(loss)) is not None:
            # The Fisher information is computed without targets, so it needs to be told the axis.
            axes = find_class_axes(output.shape, self.trial_batch[1].shape, loss.class_axis)
            return replace(loss, class_axis=axes[0]) if axes else loss
        return loss

    def _needs_output_per_element(self, loss: Loss, by_pixel: Tensor) -> bool:
        """Return whether the model fits the targets only if it is built with one output for each of their elements."""
        size = self._targets.size
        count = by_pixel[0].numel()
        if count >= size or (count > self._targets.num_channels and count * size > _MAX_TRIAL_VALUES):
            return False
        output = self.run_model(loss)
        return output is not None and output[0].numel() == size

    def _guess_loss(self) -> Loss:
        targets = self._targets
        default = choose_default_loss(targets)
        may_be_binary = targets.kind == "tokens" and targets.num_classes == 2
        if targets.is_regression or (len(targets.shape) < 2 and not may_be_binary):
            return default
        # Asked for one output per element, a convolutional model could exhaust the memory.
        trial = Bce(output_channels=targets.num_channels) if isinstance(default, Bce) else default
        output = self.run_model(trial)
        return default if output is None else self._match_loss(output)

    def _match_loss(self, output: Tensor) -> Loss:
        """Return the built-in loss that reads such outputs."""
        targets = self._targets
        y = self.trial_batch[1]
        if targets.is_regression or not targets.shape:
            return choose_default_loss(targets)
        axes = find_class_axes(output.shape, y.shape, self._given.class_axis)
        if axes[:1] == [-1] and output.shape[:-1] == y.shape:
            return TokenCrossEntropy()
        if axes and y.ndim > 2:
            return adapt_loss(CrossEntropy(), targets)
        is_elementwise = output.ndim <= y.ndim or fits_elementwise(output.shape, y.shape)
        return Bce() if targets.num_classes <= 2 and is_elementwise else choose_default_loss(targets)

    @cached_property
    def _scorer(self) -> Scorer:
        return Scorer(self.loss, self._targets, self._class_axis)

    @cached_property
    def task(self) -> LearningTask:
        """The task without unset keys. Raises ScenarioError if a setting does not fit the targets."""
        self._check_keys()
        task = replace(self._given, loss=self.loss, class_axis=self._class_axis)
        if self.outputs.meaning == "distribution":
            task = self._complete_for_distributions(task)
        if self.loss.is_custom and task.metrics is None and (output := self.run_model(self.loss)) is not None:
            task = replace(task, metrics=tuple(map(find_builtin_metric, self._choose_default_metrics(output))))
        with self.explaining_guess(ScenarioError):
            return task.fill_defaults(self._targets)

    def _complete_for_distributions(self, task: LearningTask) -> LearningTask:
        if task.metrics is None:
            errors = choose_default_loss(self._targets).default_metric_names if self._targets.is_regression else ()
            task = replace(task, metrics=tuple(map(find_builtin_metric, ("accuracy", *errors))))
        if task.class_axis is None and len(self._targets.shape) > 1:
            y = self.trial.sampled_targets
            task = replace(task, class_axis=-1 if adds_up_to_one(y) and not adds_up_to_one(y, (1,)) else 1)
        return task

    def _choose_default_metrics(self, output: Tensor) -> tuple[str, ...]:
        y = self.trial_batch[1]
        like = Bce() if self.outputs.meaning == "labels" else self._match_loss(output)
        names = self.loss.default_metric_names or like.default_metric_names
        unfit = [name for name in names if not self._scorer.fits(find_builtin_metric(name), output, y)]
        if unfit:
            text = f"left out {', '.join(unfit)}, which cannot compare {describe_shapes(output, y)}"
            self._notes.append(("task.metrics", f"{text}; list the metrics that you want"))
        return tuple(name for name in names if name not in unfit)

    def _check_keys(self) -> None:
        targets = self._targets
        check_positive(self.data, self._given.positive)
        options: object = self._given.loss
        if isinstance(options, ClassOptions):
            raise_first_problem("task.loss", options.find_problems())
        ignores_label = self.scenario.task is not None and find_ignore_index(self.scenario.task.loss) is not None
        if (self._given.ignore_index is not None or ignores_label) and not isinstance(self.data, Partitioned):
            advice = "return -100 as an unknown target, and give the data the attribute `has_masked_targets = True`"
            raise ScenarioError(f"task.ignore_index: cannot change data that is generated on demand; {advice}")
        has_steps = targets.kind == "tokens" or isinstance(self.loss, TokenCrossEntropy)
        if self._given.class_axis is not None and len(targets.shape) < 2 and not has_steps:
            raise ScenarioError(
                f"task.class_axis: is for masks and tokens, but a target has shape {targets.shape}; remove this key"
            )
        size = tuple(targets.shape[axis] for axis in targets.pixel_axes or ())
        if _crops(self.scenario) and _is_scaled(targets):
            text = f"cannot crop targets of size {size} like their images of size {targets.image_size}"
            advice = "give them one size, only flip, or set `task.move_targets: false` if they are not maps"
            raise ScenarioError(f"client.augment: {text}; {advice}")
        if self._given.move_targets and not targets.pixel_axes:
            text = f"targets of shape {targets.shape} are no maps of images of size {targets.image_size}"
            raise ScenarioError(f"task.move_targets: {text}; reshape them, or remove this key")

    @contextmanager
    def explaining_guess(self, kind: type[ScenarioError] = TaskMismatchError) -> Iterator[None]:
        """Add to an error of this kind any doubt about the targets, and that the loss was guessed, if it was."""
        try:
            yield
        except kind as error:
            if self._targets.num_classes == 1 and (doubt := self._doubt_ignore_index()):
                raise ScenarioError(f"task.ignore_index: {doubt}") from error
            if advice := self._advise_on_token_targets():
                raise ScenarioError(f"{error}; {advice}") from error
            if self._given.loss is not None:
                if doubt := self._doubt_classes():
                    raise ScenarioError(f"{error}; {doubt}") from error
                raise
            doubt = self._doubt_classes() or self._doubt_loss() or self._advise_on_loss()
            raise ScenarioError(f"{error}. task.loss is unset, so {self.loss.kind} was guessed: {doubt}") from error

    def _advise_on_token_targets(self) -> str | None:
        from fedsim.data.fetched.shakespeare import Shakespeare
        from fedsim.data.leaf import Leaf

        config = self.scenario.data
        if not isinstance(config, Text | Shakespeare | Leaf) or (output := self.run_model(self.loss)) is None:
            return None
        if output.ndim == 2 and config.targets == "all":
            return "for a model that predicts only the token after the window, set `data.targets: last`"
        if output.ndim == 3 and config.targets == "last":
            other = " or `model.outputs: last`" if self.scenario.model.takes_token_ids else ""
            return f"the model predicts a token at every position, so set `data.targets: all`{other}"
        has_characters = not (isinstance(config, Text) and config.is_token_id_file)
        if has_characters and output.shape[-1] == len(LEAF_ALPHABET) < self._targets.num_classes:
            return "for LEAF's 80 characters, set `data.alphabet: leaf`"
        return None

    def _doubt_ignore_index(self) -> str | None:
        if not isinstance(self.data, Partitioned):
            return None
        return explain_doubtful_ignore_index(self.data, self._given.ignore_index)

    def describe(self) -> str:
        """Return the line that names the task and the loss."""
        origin = " (chosen from the targets)" if self._given.loss is None else ""
        moves = f"; {self._mover} moves the targets too" if self._mover and self._targets.pixel_axes else ""
        classes = describe_positive(self.data) + self._describe_class_weights()
        return f"task: {self._name_task()}, loss {self.loss.kind}{origin}{self._describe_scale()}{classes}{moves}"

    def _describe_scale(self) -> str:
        scale = self.outputs.scale
        return "" if scale in ("logits", "linear") else f", output scale {scale}"

    def _describe_class_weights(self) -> str:
        if balances_positives(self._given.loss) and isinstance(self.loss, Bce):
            factors = np.ravel(self.loss.pos_weight or ())
            return f", pos_weight {join_names_for_message(f'{factor:.3g}' for factor in factors)}"
        weights = read_class_options(self.loss).get("class_weights")
        if weights is None or self._targets.shape or not isinstance(self.data, Partitioned):
            return ""
        pairs = zip(list_classes(self.data), weights, strict=False)
        return f", class weights {join_names_for_message([f'{name}: {weight:.3g}' for name, weight in pairs])}"

    @property
    def _mover(self) -> str | None:
        """The key that crops, flips or rotates the images, if any."""
        if isinstance(self.data, Partitioned) and self.data.shift and self.data.shift.turns is not None:
            return "data.partition"
        return "client.augment" if self.scenario.client.augment else None

    def _name_task(self) -> str:
        targets = self._targets
        if self.outputs.meaning == "risk" or any(
            metric.supported_output_kinds == ("risk",) for metric in self.task.metrics or ()
        ):
            return "survival"
        if self._notes:
            return "custom"
        if self.outputs.meaning == "distribution":
            return "classification with class probabilities as targets"
        if targets.is_regression and self.outputs.meaning == "numbers":
            return "regression"
        if self._scorer.reads_masks:
            return "segmentation"
        if not targets.shape:
            return "classification"
        return "multi-label classification" if self.outputs.meaning == "labels" else "token prediction"

    def find_warnings(self) -> Iterator[tuple[str, str]]:
        """Yield (scenario key, warning) for metrics that are left out, and for an unusual mean of the loss."""
        _ = self.task  # Choosing the metrics makes the notes.
        yield from self._notes
        if text := self._explain_weights_per_example():
            yield "task.loss", text

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (scenario key, problem) for each reading that a key must decide."""
        task = self.task
        yield from find_doubtful_positive(task, self.outputs, self.data)
        if self.loss.couples_examples and self.scenario.client.batch_size == 1:
            yield "client.batch_size", f"is 1, so the loss {self.loss.kind} has no examples to compare; raise it"
        if doubt := self._doubt_ignore_index() or self._doubt_classes():
            yield "task.ignore_index", doubt
        if self._given.loss is None and (doubt := self._doubt_loss()):
            yield "task.loss", doubt
        output = self.run_model(self.loss) if self._scorer.reads_masks and task.class_axis is None else None
        if output is not None and len(find_class_axes(output.shape, self.trial_batch[1].shape)) > 1:
            text = f"outputs of shape {tuple(output.shape)} may have their classes first or last"
            yield "task.class_axis", f"{text}; write 1 for PyTorch's order, or -1 for the last axis"
        if task.class_axis is None and len(self._sequence_class_axes) > 1:
            text = "there are as many classes as steps, so either axis of the outputs may hold the classes"
            yield "task.class_axis", f"{text}; write 1 for (batch, classes, time), or -1 for the last axis"
        if self._mover and task.move_targets is None and (doubt := self._find_doubt_about_moving()):
            yield self._mover, doubt

    def _explain_weights_per_example(self) -> str | None:
        """Say how a custom loss differs from PyTorch's mean, if it gives each example a loss with class weights."""
        if not self._weighs_each_example():
            return None
        text = (
            "gives each example a loss with class weights, and fedsim divides their sum by the number of examples. "
            "PyTorch's mean divides by the sum of their weights, so the loss and the steps are PyTorch's times the "
            "batch's mean weight"
        )
        privacy = self.scenario.privacy
        if privacy is not None and privacy.kind == "dp_sgd":
            return f"{text}; DP-SGD needs this"
        return f"{text}; for PyTorch's mean, use `class_weights` or `reduction: mean`"

    def _weighs_each_example(self) -> bool:
        loss = self.loss
        if read_class_options(loss).get("_divides_by_count"):
            return True
        if not loss.is_custom or loss.couples_examples or self._targets.is_regression:
            return False
        y = self.trial_batch[1]
        output = self.run_model(loss)
        if output is None:
            output = torch.zeros(*y.shape, self._targets.num_classes)
        # The loss may need other outputs than these.
        with suppress(Exception), random_generators.restoring_generators(y.device):
            return weighs_classes(loss, output if takes_whole_output(loss) else output.clone(), y.clone())
        return False

    def _find_doubt_about_moving(self) -> str | None:
        targets = self._targets
        confirm = "set `task.move_targets: false` if they are not maps"
        if _is_scaled(targets):
            problem = f"would move the targets of shape {targets.shape} as maps of their images"
            return f"{problem}; {confirm}, or true if they are"
        may_be_map = len(targets.shape) > 1 or targets.size in (prod(targets.image_size), prod(targets.input_shape))
        if targets.pixel_axes or not may_be_map:
            return None
        advice = f"if they are masks, give them the images' size {targets.image_size}; {confirm}"
        return f"would move the images but not the targets of shape {targets.shape}; {advice}"

    def _doubt_classes(self) -> str | None:
        if self._given.ignore_index is not None or not isinstance(self.data, Partitioned):
            return None
        return explain_doubtful_classes(self.data)

    def _doubt_loss(self) -> str | None:
        if not isinstance(self.data, Partitioned) or self.scenario.implies_regression:
            return None
        return explain_doubtful_targets(self.data, fits_steps=bool(self._sequence_class_axes))

    def _advise_on_loss(self) -> str:
        advice = explain_soft_labels(self.data) if isinstance(self.data, Partitioned) else None
        return advice or "set task.loss to choose another"
