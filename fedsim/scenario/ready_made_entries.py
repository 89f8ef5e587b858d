"""The entries `centralized` and `local` of `compare:`, the usual references for federated methods."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

_TRAINING_SECTIONS = frozenset(
    "name seed rounds data model client task validation evaluate engine metrics checkpoint on_client_error "  # noqa: SIM905
    "on_divergence stop folder compare sweep across seeds tune card figure".split()
)
"""The sections that keep their meaning without a federation. A ready-made entry drops all others."""
REMOVED = object()
"""As the value of an override, it removes the key, which then has its default."""
MAX_EVALUATED_CLIENTS = 100
"""Each model of `local` is evaluated on the whole test set, so a large population is sampled."""


def _get_section(scenario: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    section = scenario.get(name)
    return section if isinstance(section, Mapping) else {}


def _pool_all_data(scenario: Mapping[str, Any]) -> dict[str, Any]:
    overrides: dict[str, Any] = {key: REMOVED for key in scenario if key not in _TRAINING_SECTIONS}
    federated = {
        "engine": ("nodes", "hosts"),
        "evaluate": ("held_out",),
        "client": ("proximal_mu", "hooks", "objective", "sam_rho"),
    }
    for section, keys in federated.items():
        overrides |= {f"{section}.{key}": REMOVED for key in keys if key in _get_section(scenario, section)}
    if "client_ranks" in _get_section(_get_section(scenario, "model"), "lora"):
        overrides["model.lora.client_ranks"] = None
    if _get_section(scenario, "evaluate").get("clients") is not None:
        overrides["evaluate.clients"] = "all"
    return overrides | {"strategy": {"name": "fedavg"}, "pooled": True}


def _train_alone(scenario: Mapping[str, Any]) -> dict[str, Any]:
    kept = _TRAINING_SECTIONS | {"participation", "groups", "devices", "faults"}
    overrides: dict[str, Any] = {key: REMOVED for key in scenario if key not in kept}
    if _get_section(scenario, "evaluate").get("clients") is None:
        count = _get_section(scenario, "data").get("clients")
        is_large = isinstance(count, int) and count > MAX_EVALUATED_CLIENTS
        overrides |= {"evaluate.clients": MAX_EVALUATED_CLIENTS if is_large else "all", "evaluate.shared_test": True}
    return overrides | {"strategy": {"name": "fedavg"}, "personal": {"method": "local"}}


def personalize(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return the further overrides of an entry that names a personalization method."""
    is_evaluated = _get_section(scenario, "evaluate").get("clients") is not None
    return {"strategy": {"name": "fedavg"}} | ({} if is_evaluated else {"evaluate.clients": "all"})


READY_MADE: Mapping[str, Callable[[Mapping[str, Any]], dict[str, Any]]] = {
    "centralized": _pool_all_data,
    "local": _train_alone,
}
"""For each name, the function that returns the entry's overrides, given the scenario as it was written."""
