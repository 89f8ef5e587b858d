"""A custom aggregation strategy: FedAvg with a server learning rate that decays over the rounds."""

from dataclasses import dataclass

import numpy as np

from fedsim.core import LinearSum, Rule


@dataclass(frozen=True, kw_only=True)
class Fading(Rule):
    """Average the participants' updates, with a decaying server step."""

    fade: float = 0.05

    def start(self, params, population):
        """Return the initial state: the number of completed rounds."""
        return 0

    def ask(self, state, cohort):
        """Request the sum of the clients' updates. At this point, it is not yet known which clients will reply."""
        return {"sum": LinearSum(np.ones(len(cohort)))}

    def step(self, state, cohort, sums):
        """Return the next state and the model update: the mean over the clients that replied, scaled down."""
        return state + 1, sums["sum"] / max(1, len(cohort)) / (1 + self.fade * state)
