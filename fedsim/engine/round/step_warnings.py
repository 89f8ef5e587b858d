"""Notice a server step that follows its rule's definition, but is unlikely to be what the user wants."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np

from fedsim.core import Population, Rule
from fedsim.core.contracts import WEIGHT, Ids
from fedsim.core.strategy_traits import read_traits
from fedsim.core.traits import ABSENT
from fedsim.engine.round.feature import RoundFeature
from fedsim.engine.round.server_loop import ServerLoop, ServerRecord
from fedsim.server.base import RoundResult
from fedsim.strategies.robust import RobustRule

LONG_INTERVAL = 20
"""Shorter intervals occur by chance even among frequent clients."""


@dataclass
class StepWarnings(RoundFeature):
    """Warns once about each option of the rule."""

    loop: ServerLoop
    _warned: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        self._offers_cutoff = read_traits(self.loop.experiment.scenario.strategy.rule).cutoff is not ABSENT

    def after_step(self, record: ServerRecord) -> None:
        outcome = record.outcome
        experiment = self.loop.experiment
        rule = experiment.scenario.strategy.rule
        found = list[tuple[str, str]]()
        if len(outcome.cohort) and WEIGHT in outcome.diagnostics.vectors and self._offers_cutoff:
            found += _find_dominant_client(rule, outcome, experiment.population)
        if len(outcome.cohort) and isinstance(rule, RobustRule) and rule.over == "stored":
            found += _find_stall(outcome, experiment.population, self.loop.progress.totals.last_seen)
        for option, text in found:
            if option not in self._warned:
                self._warned.add(option)
                section = "strategy" if rule is experiment.scenario.strategy else "strategy.inner"
                self.loop.warn(option, f"{section}.{option}: warning: in round {record.number}, {text}")


def _find_dominant_client(rule: Rule | None, outcome: RoundResult, population: Population) -> Iterator[tuple[str, str]]:
    clients = outcome.cohort.clients
    estimates = outcome.diagnostics.vectors[WEIGHT][clients]
    # A rule may divide the weights by their sum, which only its coefficients show.
    if outcome.coefficients is not None:
        shares = outcome.coefficients.fresh
        verb = "counts"
    else:
        shares = population.weights[clients] * estimates
        verb = "may count"
    top = shares.argmax()
    # Under full participation, the shares sum to 1.
    dominates = shares[top] > max(1.001, shares.sum() - shares[top])
    if dominates and estimates[top] >= LONG_INTERVAL and read_traits(rule).cutoff in (None, ABSENT):
        cause = f"client {clients[top]} has the estimated weight 1/p = {estimates[top]:.0f} after a long absence"
        effect = f"its update {verb} as {shares[top]:.3g} full rounds"
        yield "cutoff", f"{cause}, so {effect}; remove `cutoff: null` to bound the weight"


def _find_stall(outcome: RoundResult, population: Population, last_seen: Ids) -> Iterator[tuple[str, str]]:
    clients = population.training_clients
    unseen = clients[last_seen[clients] == 0]
    if not len(unseen) or outcome.update is None or not outcome.cohort.statistics.get("delta_square"):
        return
    is_stalled = not np.any(outcome.update)
    if outcome.coefficients is not None and outcome.coefficients.stale is not None:
        # An iterative rule only approaches a zero row: the other rows get a small part of their share.
        total = outcome.coefficients.fresh.sum() + outcome.coefficients.stale.sum()
        on_seen = total - outcome.coefficients.stale[unseen].sum()
        is_stalled |= on_seen < 0.1 * total * (1 - len(unseen) / len(clients))
    if is_stalled:
        cause = f"{len(unseen)} of {len(clients)} clients have not yet taken part, and their zero rows stall the rule"
        yield "over", f"{cause}; set `over: seen` to leave them out"
