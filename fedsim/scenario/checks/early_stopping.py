"""Check that a run measures the metrics that its early stopping conditions (`stop:`) need."""

from __future__ import annotations

from fedsim.core import Strategy
from fedsim.core.needs import has_server
from fedsim.data.traits import DataConfig
from fedsim.metrics.registry import check_target_in_metric_range, explain_unrankable_metric, get_metric_definition
from fedsim.participation import Participation
from fedsim.participation.devices import Devices
from fedsim.scenario.checks.features import list_traces
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import EarlyStoppingConfig, watch_score, watches_metric
from fedsim.task.config import LearningTask, name_score


def _is_task_metric(name: str) -> bool:
    definition = get_metric_definition(name)
    return definition is not None and definition.when == ("task",)


def _may_be_negative(task: LearningTask | None) -> bool:
    return task is not None and task.loss is not None and task.loss.is_custom


@register_check("stop")
def check_early_stopping_metric(stop: EarlyStoppingConfig, task: LearningTask | None) -> ProblemIterator:
    """Check that the metric for early stopping is recorded, and that its thresholds can be reached."""
    stop = watch_score(stop, task)
    if stop.metric is None:
        if watches_metric(stop):
            subject = "target and patience need" if stop.worse_than is None else "worse_than needs"
            yield ("stop", "metric"), f"is missing; {subject} a metric to monitor, or `task.score`"
        return
    task_metrics = () if task is None else task.metrics or ()
    measured = {f"test_{metric.name}" for metric in task_metrics} | {name_score(task)}
    message = explain_unrankable_metric(stop.metric)
    if message is not None:
        yield ("stop", "metric"), message
    elif task_metrics and _is_task_metric(stop.metric) and stop.metric not in measured:
        yield ("stop", "metric"), f"{stop.metric} is not among task.metrics, so it is never measured"
    else:
        thresholds: dict[tuple[str, ...], float] = {} if stop.target is None else {("target",): stop.target}
        thresholds |= {("worse_than", str(k), "1"): value for k, (_, value) in enumerate(stop.worse_than or ())}
        for path, value in thresholds.items():
            range_error = check_target_in_metric_range(stop.metric, value)
            if value < 0 and stop.metric in ("test_loss", "train_loss") and not _may_be_negative(task):
                range_error = f"{stop.metric} is never below 0 under this loss, so it never reaches {value:g}"
            if range_error is not None:
                yield ("stop", *path), range_error


@register_check("stop")
def check_stopping_quantity_is_measured(
    stop: EarlyStoppingConfig,
    data: DataConfig,
    strategy: Strategy,
    devices: Devices | None,
    participation: Participation,
) -> ProblemIterator:
    """Reject an early stopping condition on a quantity that the run never measures, such as simulated time."""
    quadratic = data.dataset == "quadratic"
    reason = None
    if stop.metric == "distance" and not quadratic:
        reason = "only the dataset quadratic has a known optimum; use test_loss"
    elif stop.metric is not None and "accuracy" in stop.metric and quadratic:
        reason = "the dataset quadratic has no labels; use test_loss or distance"
    elif stop.metric is not None and stop.metric.startswith("node_") and has_server(strategy):
        reason = "only gossip has a model per node; use test_loss or test_accuracy"
    if reason is not None:
        yield ("stop", "metric"), f"{stop.metric} is never measured in this run: {reason}"
    has_log_time = len({trace.round_s for trace in list_traces(participation)}) == 1
    if stop.max_virtual_s is not None and devices is None and not has_log_time:
        yield ("stop", "max_virtual_s"), "needs `devices:`, or traces with one round_s; otherwise no time is simulated"
