"""Put the section `privacy` of a run's summary into words, for the terminal and for reports."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def describe_guarantee(privacy: Mapping[str, Any]) -> dict[str, str]:
    """Return what epsilon means, as the rows of a table.

    >>> describe_guarantee({"kind": "local", "delta": 1e-5, "unit": "one client", "neighbors": "..."})["privacy"]
    'local, for one client, at delta = 1e-05'
    """
    if "withheld" in privacy:
        return {"privacy": f"no epsilon: {privacy['withheld']}"}
    rows = {
        "privacy": f"{privacy['kind']}, for {privacy['unit']}, at delta = {privacy['delta']:g}",
        "neighbors": str(privacy["neighbors"]),
    }
    if "accountant" in privacy:
        rows["accountant"] = "; ".join(privacy[key] for key in ("accountant", "accountant_note") if key in privacy)
    if privacy.get("not_covered"):
        rows["not covered"] = ", ".join(privacy["not_covered"])
    return rows


def describe_units_of_epsilon(sections: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a table's notes on what the epsilons of some runs mean, if any has one."""
    reported = [privacy for privacy in sections if {"epsilon", "kind", "unit", "delta", "neighbors"} <= privacy.keys()]
    if not reported:
        return []
    meanings = dict.fromkeys(f"{rows['privacy']} ({rows['neighbors']})" for rows in map(describe_guarantee, reported))
    start = "Epsilon" if len(meanings) == 1 else "The epsilons have different meanings"
    notes = [f"{start}: {'; '.join(meanings)}."]
    accountants = sorted({privacy.get("accountant", "rdp") for privacy in reported})
    if len(accountants) > 1:
        notes.append(f"The epsilons come from different accountants: {', '.join(accountants)}.")
    if uncovered := dict.fromkeys(key for privacy in reported for key in privacy.get("not_covered", ())):
        notes.append(f"Not covered by epsilon: {', '.join(uncovered)}.")
    return notes


def describe_epsilon_by_probability(privacy: Mapping[str, Any]) -> dict[str, str]:
    """Return two aligned rows: the mean p_i of up to ten groups of clients, and their mean epsilon."""
    groups = privacy.get("by_probability")
    if not groups or len(set(groups["p"])) < 2:
        return {}
    return {
        "share of rounds" if groups["observed"] else "p_i": " ".join(f"{p:5.2f}" for p in groups["p"]),
        "epsilon": " ".join(f"{epsilon:5.3g}" for epsilon in groups["epsilon"]),
    }
