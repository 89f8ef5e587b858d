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
    average_by_participation_decile,
    build_fine_tuning_config,
    sample_evaluation_clients,
    select_client_test_data,
    summarize_distribution,
)
from fedsim.clients.evaluation import Evaluator, Runner, rename_to_metrics
from fedsim.core import ClientData, Population, ScenarioError
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.rng import Mask
from fedsim.core.segments import Segments
from fedsim.metrics.client_scores import ClientScores, group_by_absence
from fedsim.metrics.metric import GROUPS_OF_KIND, SPREAD
from fedsim.participation.held_out import draw_held_out
from fedsim.scenario import Scenario
from fedsim.task import LearningTask

Models = Sequence[tuple[Parameters, Ids | None]]
"""The server's models, each with the ids of the clients that use it; None stands for all clients."""


@dataclass(frozen=True)
class NodeScores:
    """The scores that the nodes report for the clients selected for evaluation, from `Node.evaluate_clients`."""

    has_state: Mask
    personal: Vector
    last_seen: Vector


@dataclass(frozen=True)
class ClientEvaluation:
    """Computes the metrics of per-client evaluation.

    Attributes
    ----------
    clients : evaluates the global model for each of the M evaluated clients.
    probabilities : (M,) their participation probabilities. None if these are unknown or all equal, or if there are
        fewer than ten clients.
    description : goes into the run's summary.
    held_out : (M,) the clients that never train.
    has_own_models : whether the clients' models differ from the global one before any fine-tuning. The nodes then
        evaluate the personal models.
    last_seen : whether the nodes evaluate the models that the clients last trained.
    """

    clients: ClientEvaluator
    probabilities: Vector | None
    description: Mapping[str, Any]
    held_out: Mask
    has_own_models: bool = False
    last_seen: bool = False

    def evaluate(
        self,
        models: Models,
        round: int,
        run: Runner | None = None,
        last_rounds: Ids | None = None,
        from_nodes: NodeScores | None = None,
    ) -> tuple[dict[str, float], ClientScores]:
        """Evaluate each client with the model that it uses. Return the metrics by name, and the clients' scores.

        `last_rounds` (N,) is the last round in which each client took part, or 0. By default no client has taken part.
        """
        ids, metric, trains = self.clients.clients, self.clients.metric, ~self.held_out
        last = np.zeros(len(ids), np.int64) if last_rounds is None else last_rounds[ids]
        seen = trains & ((last > 0) | (False if from_nodes is None else from_nodes.has_state))
        values = {"client": self._compute_per_client(models, partial(ClientEvaluator.evaluate, run=run))}
        if from_nodes is not None and self.has_own_models:
            values["personal"] = from_nodes.personal
        elif self.clients.personal is not None:
            values["personal"] = self._compute_per_client(
                models, partial(ClientEvaluator.evaluate_fine_tuned, round=round, run=run)
            )
        if from_nodes is not None and self.last_seen:
            values["last_seen"] = from_nodes.last_seen
        # A client that has never trained gets a model of its own only by fine-tuning.
        counted = {"client": trains, "personal": seen if self.clients.personal is None else trains, "last_seen": seen}
        absence = np.where(last > 0, round - last, np.nan)
        scores = ClientScores(metric.name, ids, values, counted, absence, self.probabilities)
        found = self._summarize(scores, {"seen": seen, "never_seen": trains & ~seen, "held_out": self.held_out})
        for number, (_, members) in enumerate(models):
            if members is not None and len(theirs := values["client"][np.isin(ids, members) & trains]):
                found[f"cluster_client_{metric.name}.{number}"] = float(np.nanmean(theirs))
        return found, scores

    def _summarize(self, scores: ClientScores, groups: Mapping[str, Mask]) -> dict[str, float]:
        """Return the statistics of the scores by name. A statistic over no clients is left out."""
        found, trains = dict[str, float](), ~self.held_out
        for kind, values in scores.values.items():
            stem, counted = f"{kind}_{scores.metric}", scores.get_counted(kind)
            found |= summarize_distribution(stem, counted, self.clients.metric.better)
            if self.probabilities is not None:
                found |= average_by_participation_decile(stem, counted[trains], self.probabilities[trains])
            for key in GROUPS_OF_KIND[kind]:
                if len(theirs := values[groups[key] & ~np.isnan(values)]):
                    found[f"{stem}_{key}"] = float(theirs.mean())
            for lengths, mean in group_by_absence(counted, scores.absence).items() if kind != "client" else ():
                tag = f"{lengths[0]}-{lengths[-1]}" if len(lengths) > 1 else str(lengths[0])
                found[f"{stem}_absent.{tag}"] = mean
        return found | {f"num_{key}": float(groups[key].sum()) for key in self._counted_groups}

    def _compute_per_client(self, models: Models, ask: Callable[[ClientEvaluator, Parameters], Vector]) -> Vector:
        """Return one value per evaluated client, computed with the model that this client uses."""
        found = np.zeros(len(self.clients.clients))
        for params, members in models:
            if members is None:
                return ask(self.clients, params)
            here = np.isin(self.clients.clients, members)
            if here.any():
                found[here] = ask(replace(self.clients, clients=self.clients.clients[here]), params)
        return found

    @property
    def _kinds(self) -> tuple[str, ...]:
        personal = self.has_own_models or self.clients.personal is not None
        return ("client", *["personal"] * personal, *["last_seen"] * self.last_seen)

    @property
    def _counted_groups(self) -> tuple[str, ...]:
        return (*["never_seen"] * (len(self._kinds) > 1), *["held_out"] * bool(self.held_out.any()))

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the metrics, except for those with a suffix (`name.TAG`)."""
        deciles = () if self.probabilities is None else tuple(f"p{k}" for k in range(1, DECILES + 1))
        names = [f"num_{key}" for key in self._counted_groups]
        for kind in self._kinds:
            groups = (key for key in GROUPS_OF_KIND[kind] if key != "held_out" or self.held_out.any())
            names += [f"{kind}_{self.clients.metric.name}_{key}" for key in (*SPREAD, *deciles, *groups)]
        return tuple(names)


def evaluate_models(
    evaluator: Evaluator,
    population: Population,
    models: Models,
    run: Runner | None = None,
) -> dict[str, float]:
    """Evaluate the server's models on the test set. `run` evaluates its chunks; by default the driver does.

    With several models, each is reported separately (`cluster_loss.0`), and `test_loss` is the mean over clients.
    """
    if models[0][1] is None:
        found = rename_to_metrics(evaluator.evaluate(models[0][0], run))
    else:
        found, whole = {}, dict[str, float]()
        for number, (params, members) in enumerate(models):
            if members is None or not population.weights[members].any():
                continue
            part = np.zeros(population.num_clients)
            part[members] = population.part(members).weights
            share, each = float(population.weights[members].sum()), evaluator.for_cluster(part).evaluate(params, run)
            whole = {name: whole.get(name, 0.0) + share * value for name, value in each.items()}
            found |= {f"cluster_{name}.{number}": value for name, value in each.items()}
        found |= rename_to_metrics(whole)
    return found


def create_client_evaluation(
    scenario: Scenario,
    data: ClientData,
    population: Population,
    task: LearningTask | None,
    evaluator: Evaluator,
    segments: Segments,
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
    own, epochs = select_client_test_data(data), scenario.personal_epochs
    counts = data.num_examples if own is None else own.num_examples
    chosen = sample_evaluation_clients(counts, wanted if isinstance(wanted, int) else None, scenario.seed)
    likely = None if population.probabilities is None else population.probabilities[chosen]
    held_out = draw_held_out(scenario.evaluate.held_out, data.num_clients, scenario.seed)[chosen]
    if likely is not None and ((~held_out).sum() < DECILES or not np.ptp(likely[~held_out])):
        likely = None
    personal = build_fine_tuning_config(scenario.client, epochs) if epochs else None
    clients = ClientEvaluator(evaluator, task.metrics[0], chosen, personal)
    on = "the training examples of each client" if own is None else "the own test part of each client"
    description = {"metric": task.metrics[0].name, "clients": len(chosen), "on": on}
    if segments.private_names:
        description["global_model"] = "incomplete"
    buffers = segments.shared.buffers
    keeps = (buffers.local and buffers.writable > 0) or scenario.client.work.personalizes
    has_own_models = scenario.personalization is not None or keeps
    description |= {"personal_models": True} if has_own_models else {}
    return ClientEvaluation(clients, likely, description, held_out, has_own_models, scenario.evaluate.last_seen)
