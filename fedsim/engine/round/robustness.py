"""Let attackers collude, and measure them, the skipped steps, and the clients' weights under a robust rule."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from fedsim.backends.grid import RoundWork
from fedsim.engine.round.feature import RoundFeature
from fedsim.engine.round.server_loop import ServerLoop, ServerRecord
from fedsim.metrics.tenths import by_tenth
from fedsim.server.collusion import add_common_row

ATTACKERS = "num_attackers"
SKIPPED = "num_skipped"


@dataclass
class Robustness(RoundFeature):
    """Does nothing in a run without an attack or a rule that skips steps."""

    loop: ServerLoop

    def after_choice(self, round: int, work: RoundWork) -> RoundWork:
        loop = self.loop
        attack = loop.experiment.scenario.attack
        attackers = loop.experiment.population.attackers
        if attack is None or attackers is None or not attack.defines("collude"):
            return work
        if not attackers.mark(loop.environment.get_participants(round), round).any():
            return work
        server = loop.experiment.create_server_context(round, loop.progress.server.params)
        return add_common_row(attack, attackers, work, loop.grid, server)

    def after_step(self, record: ServerRecord) -> None:
        attackers = self.loop.experiment.population.attackers
        progress = self.loop.progress
        values = {}
        if attackers is not None:
            values[ATTACKERS] = float(attackers.mark(record.outcome.cohort.clients, record.number).sum())
        record.values |= values
        values |= record.outcome.diagnostics.values
        before = progress.totals.counts or {}
        if counts := {name: before.get(name, 0.0) + values[name] for name in (ATTACKERS, SKIPPED) if name in values}:
            progress.totals = replace(progress.totals, counts=counts)

    def before_evaluation(self, round: int) -> dict[str, float]:
        totals = self.loop.progress.totals
        population = self.loop.experiment.population
        if not totals.counts:
            return {}
        metrics = {}
        if ATTACKERS in totals.counts:
            metrics["attackers_mean"] = totals.counts[ATTACKERS] / round
        if SKIPPED in totals.counts:
            metrics["skipped_steps"] = totals.counts[SKIPPED]
        if not totals.effective_weights.sum() > 0:
            return metrics
        shares = totals.effective_weights / totals.effective_weights.sum()
        honest = population.training_clients
        if population.attackers is not None:
            metrics["attacker_weight"] = float(shares[population.attackers.mask].sum())
            honest = honest[~population.attackers.mask[honest]]
        probabilities = None if population.probabilities is None else population.probabilities[honest]
        return metrics | by_tenth("weight", shares[honest], probabilities, np.sum)
