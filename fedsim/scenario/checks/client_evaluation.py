"""Check that per-client evaluation (`evaluate.clients`) and `validation` are possible in a scenario."""

from __future__ import annotations

from fedsim.core import LocalTrainingConfig, Strategy
from fedsim.core.needs import has_server
from fedsim.core.personalization import PersonalMethod
from fedsim.data.traits import DataConfig
from fedsim.metrics.registry import get_metric_definition
from fedsim.models.config import Model
from fedsim.participation.buffered.config import AnyServer, BufferedServer
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import EarlyStoppingConfig, EvaluationConfig
from fedsim.task import LearningTask

CLIENTS_KEY = ("evaluate", "clients")


@register_check(
    "evaluate.personal_epochs",
    "evaluate.personal_lr",
    "evaluate.last_seen",
    "evaluate.shared_test",
    "evaluate.held_out",
)
def check_client_evaluation_enabled(evaluate: EvaluationConfig) -> ProblemIterator:
    """Require per-client evaluation (`evaluate.clients`) if the scenario sets an option that depends on it.

    An example is `evaluate.held_out`, which reserves some clients for evaluation.
    """
    if evaluate.clients is None:
        key = next(
            key
            for key in ("personal_epochs", "personal_lr", "last_seen", "shared_test", "held_out")
            if getattr(evaluate, key)
        )
        yield CLIENTS_KEY, f"is required with {key}; give `all` or a number of clients"


@register_check("evaluate.personal_epochs", "evaluate.last_seen")
def reject_own_models_of_pooled_clients(evaluate: EvaluationConfig, pooled: bool | str) -> ProblemIterator:
    """Reject scores that need each client's training examples, if these are pooled."""
    if pooled == "reference":
        key = "last_seen" if evaluate.last_seen else "personal_epochs"
        yield ("evaluate", key), "needs the clients' own training examples, which `centralized` pools; remove this key"


@register_check("evaluate.personal_lr")
def check_fine_tuning_enabled(evaluate: EvaluationConfig, personal: PersonalMethod | None) -> ProblemIterator:
    """Reject a fine-tuning rate if no client fine-tunes."""
    if evaluate.personal_epochs is None and not (personal is not None and personal.fine_tune_epochs):
        yield (
            ("evaluate", "personal_lr"),
            "applies only to fine-tuning; set evaluate.personal_epochs, or remove this key",
        )


@register_check("evaluate.clients")
def check_number_of_evaluated_clients(evaluate: EvaluationConfig, data: DataConfig) -> ProblemIterator:
    """Reject more evaluated clients than the dataset has."""
    if isinstance(evaluate.clients, int) and data.num_clients is not None and evaluate.clients > data.num_clients:
        yield (
            CLIENTS_KEY,
            f"must not exceed the number of clients ({data.num_clients}), got {evaluate.clients}; use `all` to "
            "evaluate every client",
        )


@register_check("evaluate.clients")
def check_task_has_evaluation_metric(evaluate: EvaluationConfig, task: LearningTask | None) -> ProblemIterator:
    """Require at least one entry in `task.metrics` for per-client evaluation, which uses the first one."""
    if task is not None and task.metrics == ():
        yield CLIENTS_KEY, "needs a metric, but task.metrics is empty; add a metric to task.metrics"


@register_check("evaluate.held_out")
def reject_held_out_clients_in_async_replay(server: AnyServer) -> ProblemIterator:
    """Reject reserving clients for evaluation if an asynchronous server replays a fixed list of client updates.

    That list already decides which clients train.
    """
    if isinstance(server, BufferedServer) and (server.file or server.arrivals) is not None:
        yield (
            ("evaluate", "held_out"),
            "cannot be combined with a fixed list of arrivals (server.arrivals or server.file); "
            "remove this key, and leave the held-out clients out of that list",
        )


@register_check("stop.metric")
def check_early_stopping_per_client_metric(
    evaluate: EvaluationConfig,
    stop: EarlyStoppingConfig,
    personal: PersonalMethod | None,
    model: Model,
    client: LocalTrainingConfig,
    strategy: Strategy,
) -> ProblemIterator:
    """Reject early stopping on a per-client metric if the evaluation that computes it is not enabled."""
    assert stop.metric is not None
    metric = get_metric_definition(stop.metric)
    personalized = personal is not None or model.private_tensor_patterns or model.buffer_mode == "local"
    personalized = personalized or not has_server(strategy)
    keys = {"own": "clients", "deciles": "clients", "last_seen": "last_seen", "held_out": "held_out"}
    keys["personal"] = "clients" if personalized or client.work.personalizes else "personal_epochs"
    needed = (keys[condition] for condition in (() if metric is None else metric.when) if condition in keys)
    if missing := next((key for key in needed if not getattr(evaluate, key)), None):
        yield ("stop", "metric"), f"{stop.metric} is never measured in this run: give `evaluate.{missing}`"
