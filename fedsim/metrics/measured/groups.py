"""Metrics of each named group of clients. The tag is the group's name."""

from __future__ import annotations

from fedsim.metrics.metric import OWN_EXAMPLES, RESULT, Metric, define_multi_valued_metric
from fedsim.task import TaskMetric
from fedsim.task.metrics.accuracy import Accuracy

PREFIX_BY_MODEL_KIND = {"client": "group", "personal": "group_personal"}


def define_group_scores(metric: TaskMetric) -> tuple[Metric, ...]:
    """Define a task metric's mean over a group's clients, for the global model and for the personal ones."""
    label = metric.name.replace("_", " ")
    return tuple(
        define_multi_valued_metric(
            f"{PREFIX_BY_MODEL_KIND[kind]}_{metric.name}",
            metric.unit,
            f"{metric.name} of the {model} model on {OWN_EXAMPLES}: mean over the clients of a group",
            metric.better,
            ("groups", "own") if kind == "client" else ("groups", "personal"),
            signed=metric.can_be_negative,
            most=metric.largest_possible_value,
            title=title,
            shown_in=RESULT,
            model="global" if kind == "client" else "personal",
        )
        for kind, model, title in (
            ("client", "global", f"group {label}"),
            ("personal", "personal", f"group personal {label}"),
        )
    )


METRICS = (
    define_multi_valued_metric(
        "group_participation",
        "1",
        "fraction of a group's clients whose update was aggregated: mean over the rounds so far",
        when=("groups",),
        most=1.0,
        shown_in=RESULT,
        over_rounds="cumulative",
    ),
    define_multi_valued_metric(
        "group_weight",
        "1",
        "a group's share of the weight that new and stored updates have had so far, each times its local steps, "
        "if the rule reveals its weights",
        when=("groups", "shares"),
        most=1.0,
        shown_in=RESULT,
        over_rounds="cumulative",
    ),
    *define_group_scores(Accuracy()),
)
