"""Check that per-client evaluation (`evaluate.clients`) and `validation` are possible in a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core.client_work import OwnWork
from fedsim.metrics.registry import get_metric_definition
from fedsim.scenario.checks.triggers import Found, about

KEY = ("evaluate", "clients")


@about("evaluate.personal_epochs", "evaluate.last_seen", "evaluate.held_out")
def check_personal_epochs(evaluate: Any) -> Found:
    """Require `evaluate.clients` for the keys that extend per-client evaluation."""
    if evaluate.clients is None:
        key = next(key for key in ("personal_epochs", "last_seen", "held_out") if getattr(evaluate, key))
        yield KEY, f"is required with {key}; give `all` or a number of clients"


@about("evaluate.clients")
def check_evaluated_clients(evaluate: Any, data: Any) -> Found:
    """Require a dataset with examples, and at least as many clients as are to be evaluated."""
    if data.dataset == "quadratic":
        yield KEY, "quadratic has no examples to evaluate clients on; test_loss is the objective itself"
    elif isinstance(evaluate.clients, int) and data.num_clients is not None and evaluate.clients > data.num_clients:
        yield (
            KEY,
            f"must not exceed the number of clients ({data.num_clients}), got {evaluate.clients}; use `all` to "
            "evaluate every client",
        )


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
def check_evaluation_custom_training(evaluate: Any, client: Any) -> Found:
    """Reject a Flower app, which loads its own data, and `personal_epochs` with custom training."""
    if client.app is not None:
        yield KEY, "is not available with a Flower app, whose clients load their own examples instead of `data`"
    elif evaluate.personal_epochs is not None and not isinstance(client.work, OwnWork):
        text = "is not available with a custom client.work, which sets its own number of epochs"
        yield ("evaluate", "personal_epochs"), text


@about("evaluate.held_out")
def check_held_out_arrivals(server: Any) -> Found:
    """Reject held-out clients with a fixed list of arrivals, from which they cannot be removed."""
    if server is not None and (getattr(server, "file", None) or getattr(server, "arrivals", None)) is not None:
        yield ("evaluate", "held_out"), "cannot change a fixed list of arrivals; leave the clients out of that list"


@about("stop.metric")
def check_stop_client_metric(evaluate: Any, stop: Any, personal: Any, model: Any, client: Any) -> Found:
    """Reject a per-client stopping metric unless the evaluation that produces it is enabled."""
    metric = get_metric_definition(stop.metric)
    personalized = personal is not None or model.private_patterns or model.buffer_mode == "local"
    keys = {"own": "clients", "deciles": "clients", "last_seen": "last_seen", "held_out": "held_out"}
    keys["personal"] = "clients" if personalized or client.work.personalizes else "personal_epochs"
    needed = (keys[fact] for fact in (() if metric is None else metric.when) if fact in keys)
    if missing := next((key for key in needed if not getattr(evaluate, key)), None):
        yield ("stop", "metric"), f"{stop.metric} is never measured in this run: give `evaluate.{missing}`"


@about("validation")
def check_validation_split(validation: Any, data: Any, client: Any) -> Found:
    """Require training examples that fedsim loads, so that it can hold some out."""
    if data.dataset == "quadratic":
        yield ("validation",), "quadratic has no examples to hold out; test_loss is the objective itself"
    elif client.app is not None:
        yield ("validation",), "a Flower app reads its own training examples, from which nothing can be held out"
