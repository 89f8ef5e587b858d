"""The section `task:` of a scenario, which selects the training loss and the evaluation metrics."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Annotated

from fedsim.core import ScenarioError, TargetSpec
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.errors import raise_first_problem
from fedsim.core.outputs import Scale
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.task import losses, metrics, plugin
from fedsim.task.default_loss import adapt_loss, choose_default_loss
from fedsim.task.loss import Loss
from fedsim.task.metric import TaskMetric
from fedsim.task.outputs import attach, explain_wrong_scale, find_decided_outputs
from fedsim.task.shapes import ClassAxis

AnyLoss = Annotated[Loss, OneOf("kind", losses.get_catalog, plugin.LOSS_EXTENSION_POINT)]
AnyMetric = Annotated[
    TaskMetric,
    OneOf("kind", metrics.get_catalog, plugin.METRIC_EXTENSION_POINT, expand_shorthand=metrics.parse_metric_short_name),
]

_TASK_NAMES = {
    "classes": "classification",
    "yes or no": "binary targets",
    "numbers": "regression",
    "risk": "survival",
    "any": "any task",
}
"""How error messages name each kind of model output."""


@dataclass(frozen=True, kw_only=True)
class LearningTask:
    """The training loss, and the metrics with which the global model is evaluated on the test set.

    Attributes
    ----------
    loss : the training loss, or None to choose it from the targets.
    metrics : the evaluation metrics, or None for the defaults of the loss.

    Examples
    --------
    This line of a scenario creates a `LearningTask`:

        task: {loss: cross_entropy, metrics: [accuracy, top_5]}
    """

    loss: AnyLoss | None = None
    """The training loss: a name, or a mapping with its options. The default depends on the targets: cross_entropy for
    labels and masks, mse for real numbers, token_cross_entropy for token sequences, bce for arrays of 0 and 1.
    """
    metrics: tuple[AnyMetric, ...] | None = None
    """The metrics reported as `test_<name>` in addition to `test_loss`: names (such as `top_5`) or mappings with
    options. The default is accuracy for classification, plus perplexity for tokens, and mae, mse and r2 for
    regression. It is dice, iou and accuracy for masks under cross_entropy or dice, and c_index for survival.
    """
    ignore_index: int | None = None
    """The value that marks an unknown label or pixel, such as -1 or 255. The loss and the metrics leave it out.
    By default, they leave out padding that an attention mask or an embedding's `padding_idx` declares. -100 counts
    every other target."""
    class_axis: ClassAxis | None = None
    """The axis of the outputs for masks or tokens that holds the classes: 1 as in PyTorch, or -1 for the last. By
    default the shapes decide. If both axes fit, this key is required.
    """
    move_targets: bool | None = None
    """Whether crops, flips and rotations move the targets with their images. By default they move a target of the
    image's size, or of that size scaled by one factor. Write false for a matrix that is not a map. If a target has
    another resolution than its image, this key is required. Such a target cannot be cropped: a crop is
    an error if the model predicts a class for each pixel, and otherwise leaves the target in place."""
    score: str | None = None
    """The metric that counts, such as `f1_macro` or `loss`. It scores the clients, and tuning, targets, tables and the
    dashboard use it. A built-in metric is measured even if `metrics` lacks it. The default is the first of
    `metrics`.
    """
    positive: str | int | float | bool | None = None
    """The positive one of two classes, as the data write it. It becomes class 1 for the loss, the metrics and
    `predict`, and the other becomes class 0. The default is the larger number, or the later name in the alphabet.
    If a score or a weight depends on it, this key is required, except for pairs such as 0 and 1, or `no` and `yes`.
    """
    output_scale: Scale | None = None
    """How a loss of your own reads the model's outputs: as `logits`, `probabilities` or `log_probabilities` of classes
    or labels, or as numbers (`linear`) or their logarithms (`log`). The built-in metrics, `predict` and local
    objectives follow it. By default, the PyTorch functions that the loss calls and the model's last layer decide.
    If the model's last layer contradicts the loss, or your loss is not least at the target, this key is required.
    """

    def __post_init__(self) -> None:
        if self.output_scale in ("log", "linear") and self.loss is not None and self.loss.model_output_kind == "any":
            # Whole numbers, such as counts, must then reach the loss unchanged.
            object.__setattr__(self, "loss", attach(self.loss, _stated_kind="numbers"))
        # The checks of a scenario and public functions look metrics up by name.
        metrics.configured_metrics.update(zip(self.metric_names, self.metrics or (), strict=True))

    @property
    def metric_names(self) -> tuple[str, ...]:
        """The names of the configured metrics."""
        return tuple(metric.name for metric in self.metrics or ())

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (scenario key, error message) pairs for metrics that are listed twice or do not fit the loss."""
        for index, name in enumerate(self.metric_names):
            if name in self.metric_names[:index]:
                yield f"metrics.{index}", f"the metric {name} is listed twice; remove the duplicate"
        if self.ignore_index is not None and self.loss and self.loss.model_output_kind in ("numbers", "risk"):
            task = _TASK_NAMES[self.loss.model_output_kind]
            yield "ignore_index", f"applies to labels, but {self.loss.kind} is a loss for {task}; remove this key"
        if self.loss is not None and (text := explain_wrong_scale(self.loss, self.output_scale)):
            yield "output_scale", text
        yield from _find_score_problems(self)
        yield from self._find_metrics_unsuited_to_loss()

    def _find_metrics_unsuited_to_loss(self) -> Iterator[tuple[str, str]]:
        keyed = {f"metrics.{index}": metric for index, metric in enumerate(self.metrics or ())}
        if (scored := _find_scored_metric(self)) is not None and scored not in keyed.values():
            keyed["score"] = scored
        for key, metric in keyed.items():
            if self.loss is not None and self.loss.model_output_kind not in (*metric.supported_output_kinds, "any"):
                actual = _TASK_NAMES[self.loss.model_output_kind]
                wanted = " or ".join(_TASK_NAMES[kind] for kind in metric.supported_output_kinds)
                yield (
                    key,
                    f"{metric.name} is for {wanted}, but {self.loss.kind} is a loss for {actual}; "
                    "choose another metric or another task.loss",
                )

    def fill_defaults(self, targets: TargetSpec) -> LearningTask:
        """Return a copy of this config in which an unset loss and unset metrics have their default values.

        The defaults depend on the dataset's targets, such as class labels or real numbers.

        Raises
        ------
        ScenarioError : the loss or a metric does not fit the targets.
        """
        loss = adapt_loss(self.loss or choose_default_loss(targets), targets, self.class_axis)
        if self.loss is not None and loss is not self.loss and (outputs := find_decided_outputs(self.loss)):
            loss = attach(loss, _outputs=outputs)
        if text := explain_wrong_scale(loss, self.output_scale):
            raise ScenarioError(f"task.output_scale: {text}")
        mismatch = loss.find_target_mismatch(targets)
        if mismatch is not None:
            raise ScenarioError(f"task.loss: {mismatch}")
        defaults = tuple(
            metrics.find_builtin_metric(name)
            for name in (loss.default_metric_names or choose_default_loss(targets).default_metric_names)
        )
        task = replace(self, loss=loss, metrics=defaults if self.metrics is None else self.metrics)
        raise_first_problem("task", task._find_metrics_unsuited_to_loss())
        if (scored := _find_scored_metric(task)) is None:
            return task
        # The first metric scores the clients.
        return replace(task, metrics=(scored, *(other for other in task.metrics or () if other.name != scored.name)))


def name_score(task: LearningTask | None) -> str | None:
    """Return the name under which a run reports `task.score`, or None if that is unset.

    >>> name_score(LearningTask(score="f1_macro")), name_score(LearningTask(score="test_loss"))
    ('test_f1_macro', 'test_loss')
    """
    if task is None or task.score is None:
        return None
    return f"test_{task.score if task.score in task.metric_names else task.score.removeprefix('test_')}"


def _find_scored_metric(task: LearningTask) -> TaskMetric | None:
    if (score := name_score(task)) is None:
        return None
    name = score.removeprefix("test_")
    listed = (metric for metric in task.metrics or () if metric.name == name)
    found: TaskMetric | None = next(listed, None) or metrics.find_builtin_metric(name)
    return found


def _find_score_problems(task: LearningTask) -> Iterator[tuple[str, str]]:
    if task.score is None or name_score(task) == "test_loss":
        return
    metric = _find_scored_metric(task)
    if metric is None:
        hint = did_you_mean(task.score, [*task.metric_names, *metrics.get_catalog(), "loss"])
        yield "score", f"{task.score!r} is not `loss`, a built-in metric or one of task.metrics{hint}"
    elif metric.better is None:
        yield "score", f"{metric.name} does not say whether higher or lower is better; set its attribute `better`"
    elif metric.name not in task.metric_names and hasattr(metric, "find_problems"):
        yield from (("score", text) for _, text in metric.find_problems())
