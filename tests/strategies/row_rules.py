"""Custom rules that request one row per client."""

from dataclasses import dataclass

import numpy as np

from fedsim.core import ClientDots, ClientRows, Rule


@dataclass(frozen=True, kw_only=True)
class Median(Rule):
    linear = False

    def start(self, params, population):
        return ()

    def ask(self, state, cohort):
        return {"deltas": ClientRows()}

    def step(self, state, cohort, sums):
        return state, np.median(sums["deltas"], axis=0) if len(cohort) else None


@dataclass(frozen=True, kw_only=True)
class Ranked(Median):
    """Weight the odd clients by their ids and by <delta_i, h_i>, so that a row in a wrong place changes the result."""

    stores_updates = True

    def ask(self, state, cohort):
        return {"odd": ClientRows(cohort.clients % 2 == 1), "dots": ClientDots(cohort.clients + 1, "delta", "h")}

    def step(self, state, cohort, sums):
        odd = cohort.clients % 2 == 1
        weights = 0.05 * cohort.clients + 0.1 * np.tanh(sums["dots"][:, 0])
        return state, (weights[odd, None] * sums["odd"]).sum(axis=0)


@dataclass(frozen=True, kw_only=True)
class ClaimsLinear(Median):
    linear = True


@dataclass(frozen=True, kw_only=True)
class WrongSelection(Median):
    def ask(self, state, cohort):
        return {"deltas": ClientRows(np.ones(len(cohort) + 1, bool))}
