"""An aggregation rule in a ServerApp. All clients receive one model, and the server keeps their stored updates."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import ceil
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from fedsim.core import Cohort, Population, Rule, ScenarioError
from fedsim.core.contracts import Ids, Parameters, compute_objective_weights
from fedsim.core.update_age import read_max_update_age
from fedsim.flower.deployment import SIZES, Deployment
from fedsim.flower.replies import NUM_EXAMPLES_KEY, ClientUpdate
from fedsim.flower.rounds import DeployedStrategy
from fedsim.flower.sampling import Sampler
from fedsim.flower.updates import StoredUpdates
from fedsim.flower.wrappers import NoiseWrapper
from fedsim.plugins.extension_point import PluginConfig
from fedsim.server.base import RoundResult
from fedsim.server.strategy import RuleStrategy


class ServerAppStrategy(DeployedStrategy, RuleStrategy):
    """A Flower strategy that aggregates with one of fedsim's rules. Create it with `fedsim.flower.strategy`."""

    rule: Rule
    _stored: StoredUpdates

    def __init__(
        self,
        rule: Rule,
        population: Population,
        sampler: Sampler,
        evaluation: FedAvg,
        *,
        learns_sizes: bool = False,
        **options: Any,
    ) -> None:
        self._learns_sizes = learns_sizes
        DeployedStrategy.__init__(self, rule, population, sampler, evaluation, **options)
        is_saved = self._saving is not None
        RuleStrategy.__init__(self, rule, population, lambda round: self._cohort, 1, measures_variance=is_saved)

    def _initialize(self, arrays: ArrayRecord) -> ArrayRecord:
        self.layout = self._model.layout
        self.num_buffer_values = self.layout.buffers.size
        # A user's rule may read the norms in `cohort.statistics`.
        is_custom = isinstance(self.rule, PluginConfig)
        self._stored = StoredUpdates(
            self.layout,
            self._model.dtype,
            measures_norms=self.measures_variance or is_custom,
            max_age=read_max_update_age(self.rule),
        )
        self._start_from(self._model.adopt(arrays))
        return arrays

    def _prepare_folder(self, deployment: Deployment) -> None:
        if deployment.is_new:
            deployment.begin(self._model.to_arrays(self._state.params))
        elif self._learns_sizes:
            self._set_sizes(deployment.read_saved(SIZES))
            deployment.set_population(self.population)

    def _set_sizes(self, sizes: Ids) -> None:
        weights = compute_objective_weights(self.rule.weights, sizes)
        self.population = replace(self.population, num_examples=sizes, weights=weights)
        self.client_ids = np.arange(len(sizes))
        if self.state is not None:
            self.state = replace(self.state, rule=self.rule.admit(self.state.rule, self.population))
        if self._reporter is not None:
            self._reporter.deployment.set_population(self.population)

    def _learn_sizes(self, updates: Mapping[int, ClientUpdate]) -> None:
        known = self.population.num_examples
        sizes = np.pad(known, (0, max(0, max(updates) + 1 - len(known))))
        # The bound keeps their sum from overflowing.
        sizes[list(updates)] = [min(ceil(update.metrics[NUM_EXAMPLES_KEY]), 1 << 40) for update in updates.values()]
        self._set_sizes(sizes)

    def _start_from(self, params: Parameters) -> None:
        """Set the state before round 1. The rule starts from float32, but the model keeps its precision."""
        with np.errstate(over="ignore"):
            rounded = params.astype(np.float32, copy=False)
        self.state = replace(self.initialize_state(rounded), params=params)

    def _call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        assert method == "read_stored_columns"
        return {0: self._stored.read_columns(*arguments[0])}

    def _adopt(self, arrays: ArrayRecord) -> None:
        self.state = replace(self._state, params=self._model.adopt(arrays, self._state.params))

    def _address(self, node: int) -> tuple[RecordDict, Collection[int]]:
        return self._exchange.content, self._exchange.sampled

    def _read_update(self, node: int, content: RecordDict) -> ClientUpdate:
        return self._model.read_update(content, self._state.params, self._stored.allocate())

    def _aggregate(self, round: int, updates: Mapping[int, ClientUpdate]) -> RoundResult | None:
        if self._learns_sizes and updates:
            self._learn_sizes(updates)
        if excess := self._explain_missing_noise(round):
            self._warn(f"round {round} is dropped, because {excess}")
            self._report_no_training(excess)
            return None
        task = self.build_node_training_tasks(round).get(0)
        outcome = self.step(round, [] if task is None else [self._stored.answer(task, updates)])
        self._stored.forget_after(round)
        integers = [update.integers for update in updates.values()]
        self._model.average_integers(integers, self.population.weights[self._cohort])
        return outcome

    @property
    def _has_buffers(self) -> bool:
        return self.num_buffer_values > 0

    def _check_noise(self, noise: NoiseWrapper, round: int) -> None:
        if self._learns_sizes:
            raise ScenarioError(f"num_examples: is needed to check the noise of {noise.name}; list the clients' sizes")
        noise.check_rule(self.rule, self._state.rule, self.population, round, self._has_buffers)

    def _explain_missing_noise(self, round: int) -> str | None:
        if self._noise is None:
            return None
        cohort = Cohort(round, self._cohort)
        excess = self._noise.explain_excess(self.rule, self._state.rule, self.population, cohort, self._has_buffers)
        return excess and f"the noise of {self._noise.name} does not cover its {len(cohort)} clients: {excess}"
