"""The entries `centralized` and `local` of `compare:`, the usual references for federated methods.

What depends on the data is added when a study is planned; see `fedsim.study.comparison.references`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

READY_MADE = {"centralized": "pooled", "local": "personal"}
"""By name, the section with which an entry becomes an ordinary variant."""
REMOVED = object()
"""As the value of an override, it removes the key, which then has its default."""
FEDERATED_CLIENT_KEYS = ("proximal_mu", "hooks", "objective", "sam_rho", "clip_update")
"""The keys under `client` that belong to a federated method."""
_TRAINING_SECTIONS = frozenset(
    "name seed data_seed rounds data model client task validation evaluate engine metrics checkpoint "  # noqa: SIM905
    "on_client_error on_divergence folder compare sweep across seeds tune card figure".split()
)
"""The sections that keep their meaning without a federation."""


def build_ready_made_entry(name: str, scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return an entry's overrides, given the scenario as it was written."""
    overrides = _pool_all_data(scenario) if name == "centralized" else _train_alone(scenario)
    return overrides | {"strategy": {"name": "fedavg"}}


def _get_section(scenario: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    section = scenario.get(name)
    return section if isinstance(section, Mapping) else {}


def _drop_federation(scenario: Mapping[str, Any], kept: Collection[str], **keys: Collection[str]) -> dict[str, Any]:
    """Remove all sections but those of training and the `kept` ones, and some `keys` of each named section."""
    overrides = {section: REMOVED for section in scenario if section not in {*_TRAINING_SECTIONS, *kept}}
    for section, names in keys.items():
        overrides |= {f"{section}.{key}": REMOVED for key in names if key in _get_section(scenario, section)}
    return overrides


def _pool_all_data(scenario: Mapping[str, Any]) -> dict[str, Any]:
    has_budget = not _get_section(scenario, "stop").keys().isdisjoint(("max_virtual_s", "max_bytes"))
    overrides = _drop_federation(
        scenario,
        kept=() if has_budget else ("stop",),
        engine=("nodes", "hosts"),
        evaluate=("personal_epochs", "personal_lr", "last_seen"),
        client=FEDERATED_CLIENT_KEYS,
    )
    if "client_ranks" in _get_section(_get_section(scenario, "model"), "lora"):
        overrides["model.lora.client_ranks"] = None
    if window := _get_section(scenario, "server").get("average_rounds"):
        overrides["server.average_rounds"] = window
    return overrides | {"pooled": "reference"}


def _train_alone(scenario: Mapping[str, Any]) -> dict[str, Any]:
    overrides = _drop_federation(
        scenario, kept=("groups",), evaluate=("personal_epochs", "personal_lr"), client=("proximal_mu", "clip_update")
    )
    return overrides | {"personal": {"method": "local", "reference": True}}


def personalize(scenario: Mapping[str, Any]) -> dict[str, Any]:
    """Return the further overrides of an entry that names a personalization method."""
    is_evaluated = _get_section(scenario, "evaluate").get("clients") is not None
    return {"strategy": {"name": "fedavg"}} | ({} if is_evaluated else {"evaluate.clients": "all"})
