"""Check that per-client evaluation (`evaluate.clients`) and `validation` are possible in a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core.client_work import OwnWork
from fedsim.metrics.registry import metric_of
from fedsim.scenario.checks.triggers import Found, about

KEY = ("evaluate", "clients")


@about("evaluate.personal_epochs")
def check_personal_epochs(evaluate: Any) -> Found:
    """Require `evaluate.clients` for personalized evaluation."""
    if evaluate.clients is None:
        yield KEY, "is required with personal_epochs; give `all` or a number of clients"


@about("evaluate.clients")
def check_evaluated_clients(evaluate: Any, data: Any) -> Found:
    """Require a dataset with examples, and at least as many clients as are to be evaluated."""
    if data.dataset == "quadratic":
        yield KEY, "quadratic has no examples to evaluate clients on; test_loss is the objective itself"
    elif isinstance(evaluate.clients, int) and data.num_clients is not None and evaluate.clients > data.num_clients:
        yield KEY, f"there are {data.num_clients} clients, got {evaluate.clients}; use `all` to evaluate every client"


@about("evaluate.clients")
def check_global_model_exists(evaluate: Any, strategy: Any) -> Found:
    """Reject per-client evaluation in gossip, where each node has its own model."""
    if strategy.name == "gossip":
        yield KEY, "gossip has no global model; the nodes' models are reported as node_accuracy_mean and similar"


@about("evaluate.clients")
def check_metric_exists(evaluate: Any, task: Any) -> Found:
    """Require a task metric, because clients are evaluated with the first one."""
    if task is not None and task.metrics == ():
        yield KEY, "uses the first of task.metrics, which is empty; add a metric"


@about("evaluate.clients")
def check_evaluation_buffers(evaluate: Any, model: Any) -> Found:
    """Reject local buffers, because the driver then lacks the complete model of each client."""
    if getattr(model, "buffers", None) == "local":
        text = "is not available with model.buffers: local, because the buffers stay on the hosts"
        yield KEY, text


@about("evaluate.clients")
def check_evaluation_custom_training(evaluate: Any, client: Any) -> Found:
    """Reject a Flower app, which loads its own data, and `personal_epochs` with custom training."""
    if client.app is not None:
        yield KEY, "is not available with a Flower app, whose clients load their own examples instead of `data`"
    elif evaluate.personal_epochs is not None and not isinstance(client.work, OwnWork):
        text = "is not available with a custom client.work, which sets its own number of epochs"
        yield ("evaluate", "personal_epochs"), text


@about("stop.metric")
def check_stop_client_metric(evaluate: Any, stop: Any) -> Found:
    """Reject a per-client stopping metric unless the evaluation that produces it is enabled."""
    metric = metric_of(stop.metric)
    for fact, key in (("own", "clients"), ("deciles", "clients"), ("personal", "personal_epochs")):
        if metric is not None and metric.when == (fact,) and getattr(evaluate, key) is None:
            yield ("stop", "metric"), f"{stop.metric} is never measured in this run: give `evaluate.{key}`"


@about("validation")
def check_validation_split(validation: Any, data: Any, client: Any) -> Found:
    """Require training examples that fedsim loads, so that it can hold some out."""
    if data.dataset == "quadratic":
        yield ("validation",), "quadratic has no examples to hold out; test_loss is the objective itself"
    elif client.app is not None:
        yield ("validation",), "a Flower app reads its own training examples, from which nothing can be held out"
