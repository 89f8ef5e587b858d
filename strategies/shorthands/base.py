"""Base classes of the shorthand strategies, which are FedAvg with one addition."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from fedsim.core.contracts import Cohort, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.inverse import InverseProbabilities


@dataclass(frozen=True, kw_only=True)
class Shorthand(Rule):
    """A strategy that aggregates exactly like FedAvg with `normalise: participants`."""

    @property
    def _fedavg(self) -> FedAvg:
        return FedAvg(weights=self.weights)  # only the aggregation; the server options stay with this rule

    def start(self, params: Parameters, population: Population) -> InverseProbabilities:
        """Return FedAvg's initial state."""
        return self._fedavg.start(params, population)

    def ask(self, state: InverseProbabilities, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the weighted sum of the participants' updates."""
        return self._fedavg.ask(state, cohort)

    def step(
        self, state: InverseProbabilities, cohort: Cohort, sums: Sums
    ) -> tuple[InverseProbabilities, Vector | None]:
        """Divide by the participants' total weight."""
        return self._fedavg.step(state, cohort, sums)


@dataclass(frozen=True, kw_only=True)
class FedOpt(Shorthand):
    """FedAvg with a fixed kind of server optimizer, which a subclass gives as the default of `server_optimizer`."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Reject a server optimizer that contradicts the strategy's name."""
        default = type(self).server_optimizer
        if not isinstance(self.server_optimizer, type(default)):
            kind = getattr(default, "kind", None)
            yield (
                "server_optimizer",
                f"must be of kind {kind} in this strategy; to use another server optimizer, set name: fedavg",
            )
