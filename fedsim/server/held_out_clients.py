"""Hide the held-out clients from rules and corrections.

A rule sees the population that it would see in a run without these clients: the others, renumbered from 0. It thus
needs no code for `evaluate.held_out`. The rest of the server uses the run's ids, and this module translates.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from fedsim.core import Cohort, Diagnostics, Population, Rule, ScenarioError
from fedsim.core.aggregation_requests import LinearSum, SumRequest
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.strategy_traits import read_traits
from fedsim.strategies.fedsteer import FedSteer


def hide_held_out_clients(rule: Rule, population: Population) -> Rule:
    """Return a rule that takes and returns the ids of `population`, and runs `rule` on the clients that train."""
    if population.held_out is None:
        return rule
    return cast(Rule, _TrainingClientsOnly(renumber_options(rule, population), population))


def renumber_options(rule: Rule, population: Population) -> Rule:
    """Return the rule with the held-out clients removed from those of its options that list clients."""
    if population.held_out is None:
        return rule
    changes: dict[str, Any] = {}
    if isinstance(listed := read_traits(rule).probabilities, tuple):
        if len(listed) != population.num_clients:
            text = f"has {len(listed)} entries for {population.num_clients} clients; give one probability per client"
            raise ScenarioError(f"strategy.probabilities: {text}")
        changes["probabilities"] = tuple(listed[client] for client in population.training_clients)
    if isinstance(rule, FedSteer) and isinstance(rule.core, tuple):
        if len(absent := np.setdiff1d(rule.core, population.training_clients)):
            text = f"lists client {absent[0]}, which is held out or does not exist; choose a client that trains"
            raise ScenarioError(f"strategy.core: {text}")
        changes["core"] = tuple(population.training_clients.searchsorted(rule.core).tolist())
    return replace(rule, **changes) if changes else rule


def renumber_cohort(cohort: Cohort, population: Population) -> Cohort:
    """Return the cohort with each id replaced by its position among the clients that train."""
    if population.held_out is None:
        return cohort
    # A held-out id occurs only in trial calls, where any client will do.
    renumber = population.training_clients[:-1].searchsorted
    draw = cohort.draw
    if draw is not None:
        draw = replace(draw, clients=renumber(draw.clients), skipped=renumber(draw.skipped))
    return replace(cohort, clients=renumber(cohort.clients), draw=draw)


def expand_to_all_clients(values: npt.NDArray[Any], population: Population, fill: int = 0) -> npt.NDArray[Any]:
    """Expand an array with a row for each client that trains to all clients. The held-out ones get `fill`."""
    if population.held_out is None:
        return values
    expanded = np.full((population.num_clients, *values.shape[1:]), fill, values.dtype)
    expanded[population.training_clients] = values
    return expanded


class _TrainingClientsOnly:
    """A proxy for a rule or a correction."""

    def __init__(self, inner: Any, population: Population) -> None:
        self._inner = inner
        self._population = population

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    # The server guards its calls of plugins, which it recognizes with `isinstance`.
    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._inner)

    def __reduce__(self) -> tuple[Any, ...]:
        return _TrainingClientsOnly, (self._inner, self._population)

    def get_correction(self) -> Any:
        correction = self._inner.get_correction()
        return None if correction is None else _TrainingClientsOnly(correction, self._population)

    def start(self, params: Parameters, population: Population) -> Any:
        return self._inner.start(params, population.select_clients(population.training_clients))

    def build_instructions(self, state: Any, cohort: Cohort) -> Any:
        return self._inner.build_instructions(state, renumber_cohort(cohort, self._population))

    def ask(self, state: Any, cohort: Cohort) -> Mapping[str, SumRequest]:
        requests = self._inner.ask(state, renumber_cohort(cohort, self._population))
        return {name: self._expand_request(request) for name, request in requests.items()}

    def step(self, state: Any, cohort: Cohort, *arguments: Any) -> Any:
        return self._inner.step(state, renumber_cohort(cohort, self._population), *arguments)

    def select_model_receivers(self, state: Any, round: int) -> Ids:
        receivers: Ids = self._population.training_clients[self._inner.select_model_receivers(state, round)]
        return receivers

    def build_diagnostics(self, state: Any, cohort: Cohort) -> Diagnostics:
        diagnostics: Diagnostics = self._inner.build_diagnostics(state, renumber_cohort(cohort, self._population))
        count = len(self._population.training_clients)
        vectors = {
            name: expand_to_all_clients(vector, self._population) if len(vector) == count else vector
            for name, vector in diagnostics.vectors.items()
        }
        return replace(diagnostics, vectors=vectors)

    def _expand_request(self, request: SumRequest) -> SumRequest:
        if not isinstance(request, LinearSum) or request.over == "cohort":
            return request
        stale = None if request.stale is None else expand_to_all_clients(np.asarray(request.stale), self._population)
        return replace(request, fresh=expand_to_all_clients(np.asarray(request.fresh), self._population), stale=stale)
