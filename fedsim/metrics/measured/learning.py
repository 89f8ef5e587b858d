"""Metrics of training progress: losses, task metrics such as accuracy, and values reported by user code."""

from __future__ import annotations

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

METRICS = (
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
