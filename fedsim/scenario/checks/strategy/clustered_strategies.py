"""Check clustered strategies, which train one model per cluster of clients with an inner aggregation rule."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from fedsim.core import LocalTrainingConfig
from fedsim.core.client_clustering import ClusteredStrategy
from fedsim.scenario.checks.triggers import ProblemIterator, register_check


def check_per_cluster_aggregation_rules(
    sections: Mapping[str, Any], check: Callable[[Mapping[str, Any]], ProblemIterator]
) -> ProblemIterator:
    """Validate the aggregation rule that clustered federated learning uses within each cluster of clients.

    The rule gets the same checks as a scenario's main strategy. Checks about the model or the bias and variance probe
    are skipped, because they apply to the clustered strategy as a whole.
    """
    others = {name: section for name, section in sections.items() if name not in ("model", "probe", "compare")}
    paths = [("strategy",), *(("compare", str(number)) for number, _ in enumerate(sections.get("compare") or ()))]
    for prefix, strategy in zip(paths, (sections.get("strategy"), *(sections.get("compare") or ())), strict=True):
        if isinstance(strategy, ClusteredStrategy):
            for path, message in check({**others, "strategy": strategy.inner}):
                yield (*prefix, "inner", *path[1:]) if path[0] == "strategy" else path, message


def _is_clustered_strategy(strategy: Any) -> bool:
    # An inline isinstance would narrow the type to the base class, which has no `name`.
    return isinstance(strategy, ClusteredStrategy)


@register_check("engine.kind=flower")
def reject_clustering_on_flower_engine(engine: Any, strategy: Any) -> ProblemIterator:
    """Reject a clustered strategy on Flower's engine, which cannot query the clients before a round."""
    if _is_clustered_strategy(strategy):
        text = f"{strategy.name} must query the clients before each round, which Flower's engine does not support"
        yield ("engine", "kind"), f"{text}; use serial, processes or ray, which give the same results"


@register_check("client.app")
def reject_clustering_with_flower_app(client: LocalTrainingConfig, strategy: Any) -> ProblemIterator:
    """Reject a Flower app if clustered learning groups the clients by their training loss.

    fedsim cannot compute that loss, because it has no access to the app's data.
    """
    if _is_clustered_strategy(strategy) and strategy.num_initial_models > 1:
        yield (
            ("client", "app"),
            f"a Flower app reads its own examples, but {strategy.name} needs access to each client's data",
        )


@register_check("model.has_per_node_init")
def check_number_of_initial_models(data: Any, model: Any, strategy: Any) -> ProblemIterator:
    """Check a list of initial models in `model.init`: gossip needs one per client, and clustering one per cluster."""
    if strategy.name != "gossip" and not _is_clustered_strategy(strategy):
        yield (
            ("model", "init"),
            "lists several initial models, which only gossip and clustered strategies support; "
            f"for {strategy.name}, give one list of numbers",
        )
    elif _is_clustered_strategy(strategy) and len(model.initial_parameter_vectors) != strategy.num_initial_models:
        text = f"takes one starting point for each of its models ({strategy.num_initial_models})"
        yield ("model", "init"), f"{strategy.name} {text}, got {len(model.initial_parameter_vectors)}"
    elif (
        strategy.name == "gossip"
        and data.num_clients is not None
        and len(model.initial_parameter_vectors) != data.num_clients
    ):
        yield (
            ("model", "init"),
            f"give one starting point per client ({data.num_clients}), got {len(model.initial_parameter_vectors)}",
        )
