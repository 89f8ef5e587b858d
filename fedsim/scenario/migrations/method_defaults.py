"""The former defaults of methods. A stored scenario holds its rates, its `cutoff` and gossip's graph anyway."""

from __future__ import annotations

import re
from typing import Any

from fedsim.core.config.key_history import KEY_HISTORY
from fedsim.scenario.migrations.stored_run import StoredRun

UNSCALED_RULES = {
    "ace": "ACE",
    "ca2fl": "CA2FL",
    "fedstale": "FedStale",
    "fedstale_async": "FedStaleAsync",
    "fedsteer": "FedSteer",
    "mimic": "MimiC",
}
"""The rules that used stored updates as they were sent, and their classes."""


def keep_method_defaults(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Up to release 0.12, 1/p had no bound, some rules never rescaled, and every client counted in gossip's mean."""
    strategy = scenario["strategy"]
    is_gossip = "spectral_window" in strategy
    if is_gossip and strategy.get("preset") != "rare":
        strategy.setdefault("mean_of", KEY_HISTORY["Gossip"]["mean_of"])
    if is_gossip:
        return
    rule = strategy.get("inner") or strategy
    name = _find_built_in_base(rule["name"], "strategy.name" if rule is strategy else "strategy.inner.name", stored)
    if name in ("fedavg", "fedstale", "fedsteer", "fedvarp") and rule.get("probabilities") == "estimated":
        rule.setdefault("cutoff", None)
    client = scenario["client"]
    has_adaptive_rate = (rule.get("correction") or {}).get("name") == "fedhyper"
    has_schedule = client.get("lr_decay", 1) != 1 or client.get("schedule")
    # A branch may have another rate than its parent.
    may_change_rate = has_schedule or has_adaptive_rate or scenario.get("branch")
    if name in UNSCALED_RULES and may_change_rate and scenario["memory"].get("of") is None:
        scenario["memory"]["of"] = "update"


def _find_built_in_base(name: str, key: str, stored: StoredRun) -> str:
    """Return the name of the rule from which a plugin's source derives it, or else `name`."""
    if ":" not in name:
        return name
    sources = "".join(path.read_text("utf-8", "replace") for path in stored.find_inputs(key) if path.is_file())
    bases = re.search(rf"^class {re.escape(name.rpartition(':')[2])}\((.*)\):", sources, re.MULTILINE)
    classes = {"FedAvg": "fedavg", "FedVARP": "fedvarp"} | {cls: rule for rule, cls in UNSCALED_RULES.items()}
    return next((classes[word] for word in re.findall(r"\w+", bases[1] if bases else "") if word in classes), name)
