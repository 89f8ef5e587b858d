"""Training progress: losses, task metrics, and values reported by user code."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric, define_tagged_metric, task_test_metric
from fedsim.task import metrics as task

OPTIMUM: Facts = ("optimum",)
SERVER: Facts = ("server",)

METRICS = (
    Metric("train_loss", "1", "mean loss of the cohort's local steps", "lower"),
    Metric(
        "test_loss", "1", "loss of the global model on the held-out split (quadratic: the objective itself)", "lower"
    ),
    *(task_test_metric(cls()) for cls in task.catalogue().values()),
    Metric(
        "distance",
        "norm",
        "distance of the parameters to the known optimum (quadratic)",
        "lower",
        OPTIMUM,
        title="distance to the optimum",
    ),
    Metric("params_norm", "norm", "Euclidean norm of the global parameters", when=SERVER),
    define_tagged_metric("client", "1", "cohort mean of a value that custom local training reports", signed=True),
    define_tagged_metric(
        "evaluate", "1", "client evaluation metric aggregated by a Flower app's strategy", signed=True
    ),
    define_tagged_metric("server", "1", "metric from a Flower app's server-side evaluation", signed=True),
)
