"""The section `task:` of a scenario."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated

from fedsim.core import ScenarioError, Targets
from fedsim.core.config.tagged import OneOf
from fedsim.task import losses, metrics, plugin
from fedsim.task.loss import Loss
from fedsim.task.metric import TaskMetric
from fedsim.task.usual import usual_loss

AnyLoss = Annotated[Loss, OneOf("kind", losses.catalogue, plugin.LOSS)]
AnyMetric = Annotated[TaskMetric, OneOf("kind", metrics.catalogue, plugin.METRIC, spelled=metrics.expand_metric_name)]

_TASKS = {"classes": "classification", "yes or no": "binary targets", "numbers": "regression", "any": "any task"}
"""How error messages name each kind of model output."""


@dataclass(frozen=True, kw_only=True)
class LearningTask:
    """The training loss, and the metrics with which the global model is evaluated on the test split."""

    loss: AnyLoss | None = None
    """The training loss: a name, or a mapping with its options. The default depends on the targets: cross_entropy for
    labels, mse for real numbers, token_cross_entropy for token sequences, bce for vectors of 0 and 1.
    """
    metrics: tuple[AnyMetric, ...] | None = None
    """The metrics reported as `test_<name>` in addition to `test_loss`: names (such as `top_5`) or mappings with
    options. The default is accuracy for classification, plus perplexity for tokens, and mse, mae and r2 for
    regression.
    """

    def __post_init__(self) -> None:
        # stop conditions and reports look metrics up by name
        metrics.brought.update(zip(self.names, self.metrics or (), strict=True))

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the configured metrics."""
        return tuple(metric.name for metric in self.metrics or ())

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for metrics that are listed twice or do not fit the loss."""
        for place, name in enumerate(self.names):
            if name in self.names[:place]:
                yield f"metrics.{place}", f"{name} is listed twice"
        yield from self._check_combinations()

    def _check_combinations(self) -> Iterator[tuple[str, str]]:
        for place, metric in enumerate(self.metrics or ()):
            if self.loss is not None and self.loss.answers not in (*metric.of, "any"):
                given, wanted = _TASKS[self.loss.answers], " or ".join(_TASKS[one] for one in metric.of)
                yield f"metrics.{place}", f"{metric.name} is for {wanted}, but {self.loss.kind} is a loss for {given}"

    def filled(self, targets: Targets) -> LearningTask:
        """Return the task with the default loss and metrics for these targets filled in.

        Raises
        ------
        ScenarioError : the loss or a metric does not fit the targets.
        """
        loss = self.loss or usual_loss(targets)
        refusal = loss.refusal(targets)
        if refusal is not None:
            raise ScenarioError(f"task.loss: {refusal}")
        usual = tuple(metrics.find_builtin_metric(word) for word in (loss.usual or usual_loss(targets).usual))
        whole = LearningTask(loss=loss, metrics=usual if self.metrics is None else self.metrics)
        for key, message in whole._check_combinations():
            raise ScenarioError(f"task.{key}: {message}")
        return whole
