"""Replay an open fleet: in each round, the rule knows only the clients that have arrived.

Clients are numbered in the order of their arrival, so those are the first ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import numpy as np

from fedsim.core import Cohort, Population, Rule
from fedsim.core.contracts import Diagnostics, LinearSum, Parameters, SumRequest, compute_objective_weights


def admit_clients_on_arrival(rule: Rule, population: Population) -> Rule:
    """Return a rule that takes and returns arrays for all of `population`, and runs `rule` on the arrived clients."""
    if population.arrivals is None or not rule.admits_clients:
        return rule
    return cast(Rule, _ArrivedClientsOnly(rule, population))


class _ArrivedClientsOnly:
    def __init__(self, inner: Rule, population: Population) -> None:
        self._inner = inner
        self._population = population

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return _ArrivedClientsOnly, (self._inner, self._population)

    def _select(self, count: int) -> Population:
        sizes = self._population.num_examples[:count]
        return Population(sizes, compute_objective_weights(self._inner.weights, sizes), seed=self._population.seed)

    def _admit(self, state: Any, cohort: Cohort) -> Any:
        assert self._population.arrivals is not None
        # A trial call may name a client before its arrival.
        count = max(self._population.arrivals.searchsorted(cohort.round, "right"), cohort.clients.max(initial=-1) + 1)
        return self._inner.admit(state, self._select(int(count)))

    def _expand(self, values: Any) -> Any:
        return np.pad(values, (0, self._population.num_clients - len(values)))

    def start(self, params: Parameters, population: Population) -> Any:
        # A checkpoint is read into a state of its own shape, so the stored state always covers all clients.
        return self._inner.start(params, self._select(population.num_clients))

    def ask(self, state: Any, cohort: Cohort) -> Mapping[str, SumRequest]:
        requests = dict(self._inner.ask(self._admit(state, cohort), cohort))
        for name, request in requests.items():
            if isinstance(request, LinearSum) and request.over != "cohort":
                stale = None if request.stale is None else self._expand(request.stale)
                requests[name] = replace(request, fresh=self._expand(request.fresh), stale=stale)
        return requests

    def step(self, state: Any, cohort: Cohort, sums: Any) -> Any:
        after, update = self._inner.step(self._admit(state, cohort), cohort, sums)
        return self._inner.admit(after, self._select(self._population.num_clients)), update

    def build_diagnostics(self, state: Any, cohort: Cohort) -> Diagnostics:
        diagnostics = self._inner.build_diagnostics(self._admit(state, cohort), cohort)
        return replace(diagnostics, vectors={name: self._expand(one) for name, one in diagnostics.vectors.items()})
