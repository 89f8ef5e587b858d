"""The evaluation of a run's models, on the test set and per client, and the names of the resulting metrics."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from fedsim.clients.client_evaluation import (
    DECILES,
    ClientEvaluator,
    by_presence,
    own_part,
    personal_work,
    sample_evaluation_clients,
    spread,
)
from fedsim.clients.evaluation import Evaluator, Runner, reported
from fedsim.core import ClientData, Population, ScenarioError
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.metrics.metric import SPREAD
from fedsim.scenario import Scenario
from fedsim.task import LearningTask

Models = Sequence[tuple[Parameters, Ids | None]]
"""The server's models, each with the ids of the clients that use it; None stands for all clients."""


@dataclass(frozen=True)
class ClientEvaluation:
    """Computes the metrics of per-client evaluation.

    `probabilities` (M,) are the participation probabilities of the evaluated clients. They are None if they are unknown
    or all equal, or if there are fewer than ten clients. `description` goes into the run's summary.
    """

    clients: ClientEvaluator
    probabilities: Vector | None
    description: Mapping[str, Any]

    def evaluate(self, models: Models, round: int, run: Runner | None = None) -> dict[str, float]:
        """Return the per-client metrics by name. Each client is evaluated with the model that it uses."""
        metric, values = self.clients.metric, self._each(models, partial(ClientEvaluator.evaluate, run=run))
        found = spread(f"client_{metric.name}", values, metric.better)
        if self.probabilities is not None:
            found |= by_presence(f"client_{metric.name}", values, self.probabilities)
        if self.clients.personal is not None:
            own = self._each(models, partial(ClientEvaluator.personalized, round=round, run=run))
            found |= spread(f"personal_{metric.name}", own, metric.better)
        for number, (_, members) in enumerate(models):
            if members is not None and len(theirs := values[np.isin(self.clients.clients, members)]):
                found[f"cluster_client_{metric.name}.{number}"] = float(np.nanmean(theirs))
        return found

    def _each(self, models: Models, ask: Callable[[ClientEvaluator, Parameters], Vector]) -> Vector:
        """Return a number for each evaluated client (M,), computed with the model that it uses."""
        found = np.zeros(len(self.clients.clients))
        for params, members in models:
            if members is None:
                return ask(self.clients, params)
            here = np.isin(self.clients.clients, members)
            if here.any():
                found[here] = ask(replace(self.clients, clients=self.clients.clients[here]), params)
        return found

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the metrics."""
        name, personal = self.clients.metric.name, self.clients.personal is not None
        tenths = () if self.probabilities is None else range(1, DECILES + 1)
        kinds = ("client", "personal") if personal else ("client",)
        spreads = tuple(f"{kind}_{name}_{key}" for kind in kinds for key in SPREAD)
        return (*spreads, *(f"client_{name}_p{tenth}" for tenth in tenths))


def evaluate_models(
    evaluator: Evaluator,
    per_client: ClientEvaluation | None,
    population: Population,
    models: Models,
    round: int,
    run: Runner | None = None,
) -> dict[str, float]:
    """Evaluate the server's models, and return the metrics by name. `run` computes the chunks; by default the driver.

    With several models, each is reported separately (`cluster_loss.0`), and `test_loss` is the mean over clients.
    """
    if models[0][1] is None:
        found = reported(evaluator.evaluate(models[0][0], run))
    else:
        found, whole = {}, dict[str, float]()
        for number, (params, members) in enumerate(models):
            if members is None or not len(members):
                continue
            part = np.zeros(population.num_clients)
            part[members] = population.part(members).weights
            share, each = float(population.weights[members].sum()), evaluator.among(part).evaluate(params, run)
            whole = {name: whole.get(name, 0.0) + share * value for name, value in each.items()}
            found |= {f"cluster_{name}.{number}": value for name, value in each.items()}
        found |= reported(whole)
    return found | (per_client.evaluate(models, round, run) if per_client else {})


def create_client_evaluation(
    scenario: Scenario, data: ClientData, population: Population, task: LearningTask | None, evaluator: Evaluator
) -> ClientEvaluation | None:
    """Return the per-client evaluation of a scenario, or None if it has none.

    Raises
    ------
    ScenarioError : there are fewer clients than requested, or the task has no metric.
    """
    wanted = scenario.evaluate.clients
    if wanted is None or task is None:
        return None
    if not task.metrics:
        raise ScenarioError("evaluate.clients: per-client evaluation uses the first of task.metrics, which is empty")
    if isinstance(wanted, int) and wanted > data.num_clients:
        raise ScenarioError(f"evaluate.clients: there are {data.num_clients} clients, got {wanted}; use `all`")
    own, epochs = own_part(data), scenario.evaluate.personal_epochs
    counts = data.num_examples if own is None else own.num_examples
    chosen = sample_evaluation_clients(counts, wanted if isinstance(wanted, int) else None, scenario.seed)
    likely = None if population.probabilities is None else population.probabilities[chosen]
    if likely is not None and (len(chosen) < DECILES or likely.min() == likely.max()):
        likely = None
    personal = None if epochs is None else personal_work(scenario.client, epochs)
    clients = ClientEvaluator(evaluator, task.metrics[0], chosen, personal)
    on = "the training examples of each client" if own is None else "the own test part of each client"
    description = {"metric": task.metrics[0].name, "clients": len(chosen), "on": on}
    return ClientEvaluation(clients, likely, description)
