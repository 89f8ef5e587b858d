"""Metrics of training progress: losses, task metrics such as accuracy, and values reported by user code."""

from __future__ import annotations

from dataclasses import replace

from fedsim.metrics.metric import (
    HEADLINE,
    RESULT,
    Facts,
    Metric,
    define_multi_valued_metric,
    define_test_metric,
)
from fedsim.task import metrics as task

OPTIMUM: Facts = ("optimum",)
SERVER: Facts = ("server",)
APP_METRIC_NAMES = {"accuracy": "test_accuracy", "acc": "test_accuracy", "loss": "test_loss"}
"""Maps the names that apps use for the global model's metrics to fedsim's names."""
LATEST = "latest_"
"""The prefix of the latest model's scores, in a run whose result is the average model."""


def define_latest_metric(score: Metric) -> Metric:
    """Define the latest model's counterpart of a score, such as `latest_test_accuracy`."""
    return replace(
        score,
        name=LATEST + score.name,
        meaning=f"`{score.name}` of the server's latest model, where `{score.name}` scores its average",
        when=(*score.when, "average"),
        title=f"{score.display_name}, latest model",
        shown_in=RESULT,
    )


_PROGRESS = (
    Metric(
        "train_loss",
        "1",
        "mean loss during local training, averaged over the round's participants",
        "lower",
        shown_in=("progress", "chart"),
    ),
    Metric(
        "test_loss",
        "1",
        "loss of the global model on the test set; for `quadratic` data, the objective",
        "lower",
        shown_in=HEADLINE,
        model="global",
    ),
    *(define_test_metric(cls()) for cls in task.get_catalog().values()),
    Metric(
        "distance",
        "norm",
        "Euclidean distance from the global model to the optimum, which is known for the `quadratic` dataset",
        "lower",
        OPTIMUM,
        title="distance to the optimum",
        shown_in=RESULT,
        model="global",
    ),
)
METRICS = (
    *_PROGRESS,
    *(define_latest_metric(metric) for metric in _PROGRESS if metric.model == "global"),
    Metric("params_norm", "norm", "Euclidean norm of the global model's parameters", when=SERVER),
    define_multi_valued_metric(
        "client", "1", "a value that your own training code reports, averaged over the participants", signed=True
    ),
    define_multi_valued_metric(
        "evaluate",
        "1",
        "a metric that a Flower app evaluates on its clients, as aggregated by its strategy",
        signed=True,
    ),
    define_multi_valued_metric("server", "1", "a metric that a Flower app evaluates on its server", signed=True),
)
