"""Check clustered strategies, which train one model per cluster of clients with an inner aggregation rule."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from fedsim.core import LocalTrainingConfig, Strategy
from fedsim.core.client_clustering import ClusteredStrategy
from fedsim.core.needs import has_server
from fedsim.core.personalization import PersonalMethod
from fedsim.core.strategy_traits import read_traits
from fedsim.data.traits import DataConfig
from fedsim.models.config import Model
from fedsim.participation import Participation
from fedsim.participation.devices import Devices
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.strategies.clusters.clustered import Clustered, get_clients_per_cluster

if TYPE_CHECKING:
    from fedsim.models.point import Point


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


@register_check("strategy.clients_per_cluster", for_each_strategy=True)
def check_selection_per_cluster(
    strategy: Strategy, participation: Participation, devices: Devices | None
) -> ProblemIterator:
    """Reject a second way to select clients, and a rule that needs their probabilities."""
    if get_clients_per_cluster(strategy) is None:
        return
    key = "strategy", "clients_per_cluster"
    if participation.select is not None:
        yield key, "selects the clients, and so does participation.select; set one of them to null"
    if devices is not None and devices.invite > 1:
        yield key, "invites a fixed number of clients from each cluster; set it to null, or remove devices.invite"
    if strategy.rule is not None and strategy.rule.needs_probabilities():
        yield key, "changes the probabilities that the inner rule needs; set inner.probabilities to `estimated`"


@register_check("strategy.clustering_epochs", for_each_strategy=True)
def check_clustering_epochs(
    strategy: Strategy, client: LocalTrainingConfig, model: Model, personal: PersonalMethod | None
) -> ProblemIterator:
    """Only fedsim's plain local training can take another number of epochs."""
    if not isinstance(strategy, Clustered) or strategy.clustering_epochs is None:
        return
    if not client.uses_built_in_training or personal is not None or model.private_tensor_patterns:
        text = "cannot change the epochs of client.work, client.app or personalization; set it to null"
        yield ("strategy", "clustering_epochs"), text


@register_check("model.has_per_node_init")
def check_number_of_initial_models(data: DataConfig, model: Point, strategy: Strategy) -> ProblemIterator:
    """Check a list of initial models in `model.init`: gossip needs one per client, and clustering one per cluster."""
    if has_server(strategy) and not isinstance(strategy, ClusteredStrategy):
        yield (
            ("model", "init"),
            "lists several initial models, which only gossip and clustered strategies support; "
            f"for {read_traits(strategy).name}, give one list of numbers",
        )
    elif (
        isinstance(strategy, ClusteredStrategy) and len(model.initial_parameter_vectors) != strategy.num_initial_models
    ):
        text = f"takes one starting point for each of its models ({strategy.num_initial_models})"
        yield ("model", "init"), f"{read_traits(strategy).name} {text}, got {len(model.initial_parameter_vectors)}"
    elif (
        not has_server(strategy)
        and data.num_clients is not None
        and len(model.initial_parameter_vectors) != data.num_clients
    ):
        yield (
            ("model", "init"),
            f"give one starting point per client ({data.num_clients}), got {len(model.initial_parameter_vectors)}",
        )
