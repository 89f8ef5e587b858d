"""Results that a later version computes differently, because an earlier version was wrong.

A correction does not change the scenario hash, so stored runs still open and resume. This table lets `resume`,
`verify` and studies report that a stored run is affected. Each entry is also listed under Numerics in the changelog.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from fedsim.scenario.scenario import Scenario
from fedsim.strategies.fednova import FedNova


@dataclass(frozen=True)
class CorrectedResult:
    """A numerical fix. It affects runs that began with a run folder format older than `since`."""

    since: int
    applies: Callable[[Scenario], bool]
    what: str


def _fednova_without_plain_sgd(scenario: Scenario) -> bool:
    client = scenario.client
    rule = scenario.strategy.rule  # in a clustered strategy, the inner rule
    changed = client.optimizer == "sgd" and bool(client.momentum or client.proximal_mu or client.rate_by_step)
    return isinstance(rule, FedNova) and changed


CORRECTED = (
    CorrectedResult(2, _fednova_without_plain_sgd, "FedNova with momentum, a proximal term or a per-step schedule"),
)


def corrected_results(scenario: Scenario, first_format: int) -> list[str]:
    """Return a sentence for each correction that affects a run which began in the folder format `first_format`."""
    return [
        f"{one.what} was corrected after this run began (see Numerics in the changelog)"
        for one in CORRECTED
        if first_format < one.since and one.applies(scenario)
    ]
