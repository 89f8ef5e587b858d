"""Evaluate the server's models on the test set and on each client's data, and turn the scores into metrics."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

import numpy as np

from fedsim.clients.client_evaluation import (
    DECILES,
    ClientEvaluator,
    average_by_participation_decile,
    build_fine_tuning_config,
    select_client_test_data,
    summarize_per_client_metric,
)
from fedsim.clients.evaluation import EvaluationRunner, Evaluator, convert_to_reported_metric_names, evaluate_by_class
from fedsim.core import ClientData, LocalTrainingConfig, Population, ScenarioError
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.needs import has_server
from fedsim.core.parameter_roles import ParameterRoles
from fedsim.core.rng import Mask
from fedsim.data.regrouping import sample_evaluation_clients
from fedsim.metrics.client_scores import (
    ON_TRAINING_EXAMPLES,
    SHARED_TEST_SET,
    ClientScores,
    average_scores_by_rounds_absent,
    number_tenths,
)
from fedsim.metrics.measured.groups import PREFIX_BY_MODEL_KIND
from fedsim.metrics.metric import CLIENT_STATISTICS, GROUPS_BY_MODEL_KIND
from fedsim.metrics.missing_tenths import MISSING_TENTHS, NO_TEST_EXAMPLE, NOT_SAMPLED
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.participation.membership import Membership
from fedsim.personal.local import LocalOnly
from fedsim.scenario import Scenario
from fedsim.task import LearningTask
from fedsim.task.metrics.rates import average_defined

log = logging.getLogger(__name__)

ServerModels = Sequence[tuple[Parameters, Ids | None]]
"""The server's models, each with the ids of the clients that use it; None stands for all clients."""


@dataclass(frozen=True)
class PersonalScores:
    """The scores of the clients' personal models, which only the workers that hold these models can compute.

    Attributes
    ----------
    has_state : (M,) whether each of the M evaluated clients has stored personal state.
    personal : (M,) the score of each client's personal model.
    last_seen : (M,) the score of the model that each client trained when it last took part.
    """

    has_state: Mask
    personal: Vector
    last_seen: Vector


@dataclass(frozen=True)
class ClientRanking:
    """The participation `rates` (N,), and the `clients` that they sort into tenths, whether scored or not."""

    rates: Vector
    clients: Ids

    @cached_property
    def tenths(self) -> Ids:
        """(N,) each client's tenth from 1, or 0 if it is not ranked."""
        return number_tenths(self.rates, self.clients)

    def average(self, name: str, scored: Ids, scores: Vector) -> dict[str, float]:
        """Return the mean score of each tenth in which a client has one."""
        values = np.full(len(self.rates), np.nan)
        values[scored] = scores
        return average_by_participation_decile(name, values[self.clients], self.rates[self.clients])

    def explain_empty_tenths(self, evaluated: Ids, num_examples: Ids) -> dict[str, str]:
        """Return the reason for each tenth without an evaluated client."""
        empty = np.setdiff1d(np.arange(1, DECILES + 1), self.tenths[evaluated])
        return {str(k): NOT_SAMPLED if num_examples[self.tenths == k].any() else NO_TEST_EXAMPLE for k in empty}


@dataclass(frozen=True)
class ClientEvaluation:
    """Evaluates models on each client's own data, and summarizes the scores as metrics such as the mean and quantiles.

    Attributes
    ----------
    evaluator : computes the score of each of the M evaluated clients.
    ranking : sorts the clients into tenths. None if their rates are unknown or equal, or if they are fewer than ten.
    description : the metric and the data that are used, for the run's summary.
    is_held_out : (M,) whether a client is held out, so that it never trains.
    has_personal_models : whether clients keep personal models during training, as in FedPer. If so, the workers
        evaluate these models. Fine-tuning at evaluation time does not count.
    evaluates_last_trained : whether the workers also evaluate the model that each client trained most recently.
    weights : (M,) the clients' weights in the mean, unless they count equally.
    named_groups : (M,) the members of each of the scenario's `groups`.
    trains_alone : whether nothing is shared, so that a held-out client has only the initial model.
    """

    evaluator: ClientEvaluator
    ranking: ClientRanking | None
    description: Mapping[str, Any]
    is_held_out: Mask
    has_personal_models: bool = False
    evaluates_last_trained: bool = False
    weights: Ids | None = None
    named_groups: Mapping[str, Mask] = field(default_factory=dict)
    trains_alone: bool = False

    @property
    def probabilities(self) -> Vector | None:
        """(M,) the evaluated clients' rates, if there are tenths."""
        return None if self.ranking is None else self.ranking.rates[self.evaluator.clients]

    def evaluate(
        self,
        models: ServerModels,
        round: int,
        run: EvaluationRunner | None = None,
        last_rounds: Ids | None = None,
        from_nodes: PersonalScores | None = None,
    ) -> tuple[dict[str, float], ClientScores]:
        """Evaluate each client with the model that it uses. Return the metrics by name, and the clients' scores.

        `last_rounds` (N,) is the last round in which each client took part, or 0. By default no client has taken part.
        """
        ids = self.evaluator.clients
        metric = self.evaluator.metric
        trains = ~self.is_held_out
        last = np.zeros(len(ids), np.int64)
        if last_rounds is not None:
            # If the data are pooled, their one client has trained for all.
            last = last_rounds.take(ids, mode="clip")
        seen = trains & ((last > 0) | (False if from_nodes is None else from_nodes.has_state))
        values = {"client": self._compute_score_per_client(models, partial(ClientEvaluator.evaluate, run=run))}
        if from_nodes is not None and self.has_personal_models:
            values["personal"] = from_nodes.personal
        elif self.evaluator.fine_tuning is not None:
            values["personal"] = self._compute_score_per_client(
                models, partial(ClientEvaluator.evaluate_fine_tuned, round=round, run=run)
            )
        if from_nodes is not None and self.evaluates_last_trained:
            values["last_seen"] = from_nodes.last_seen
        # A client that has never trained gets a model of its own only by fine-tuning.
        counted = {
            "client": trains,
            "personal": seen if self.evaluator.fine_tuning is None else trains,
            "last_seen": seen,
        }
        absence = np.where(last > 0, round - last, np.nan)
        scores = ClientScores(metric.name, ids, values, counted, absence, self.probabilities)
        if self.ranking is not None and np.isfinite(values["client"][trains]).sum() < len(self.ranking.clients):
            scores = replace(scores, tenths=self.ranking.tenths[ids])
        metrics = self._summarize_client_scores(
            scores, {"seen": seen, "never_seen": trains & ~seen, "held_out": self.is_held_out}
        )
        for number, (_, members) in enumerate(models):
            if members is not None and len(group_scores := values["client"][np.isin(ids, members) & trains]):
                metrics[f"cluster_client_{metric.name}.{number}"] = average_defined(group_scores)
        return metrics | self._average_named_groups(scores), scores

    def _average_named_groups(self, scores: ClientScores) -> dict[str, float]:
        metrics = {}
        for kind, prefix in PREFIX_BY_MODEL_KIND.items():
            if kind not in scores.values:
                continue
            for name, members in self.named_groups.items():
                values = scores.get_scores_of_included_clients(kind)
                if (known := members & ~np.isnan(values)).any():
                    weights = None if self.weights is None else self.weights[known]
                    metrics[f"{prefix}_{scores.metric}.{name}"] = float(np.average(values[known], weights=weights))
        return metrics

    def _summarize_client_scores(self, scores: ClientScores, groups: Mapping[str, Mask]) -> dict[str, float]:
        """Summarize the clients' individual evaluation scores as named metrics, such as their mean and quantiles.

        A group of clients, such as the held-out ones, gets no metrics if it is empty.
        """
        metrics = dict[str, float]()
        for kind, values in scores.values.items():
            prefix = f"{kind}_{scores.metric}"
            counted = scores.get_scores_of_included_clients(kind)
            metrics |= summarize_per_client_metric(prefix, counted, self.evaluator.metric.better)
            if self.weights is not None and (known := ~np.isnan(counted)).any():
                metrics[f"{prefix}_mean"] = float(np.average(counted[known], weights=self.weights[known]))
            if self.ranking is not None:
                metrics |= self.ranking.average(prefix, scores.clients, counted)
            for key in self._list_groups(kind):
                if len(group_scores := values[groups[key] & ~np.isnan(values)]):
                    metrics[f"{prefix}_{key}"] = float(group_scores.mean())
            if kind == "client":
                continue
            for lengths, mean in average_scores_by_rounds_absent(counted, scores.rounds_absent).items():
                tag = f"{lengths[0]}-{lengths[-1]}" if len(lengths) > 1 else str(lengths[0])
                metrics[f"{prefix}_absent.{tag}"] = mean
        return metrics | {f"num_{key}": float(groups[key].sum()) for key in self._separately_reported_client_groups}

    def _list_groups(self, kind: str) -> list[str]:
        lacks_model = kind == "personal" and self.trains_alone and self.evaluator.fine_tuning is None
        scores_held_out = self.is_held_out.any() and not lacks_model
        return [key for key in GROUPS_BY_MODEL_KIND[kind] if key != "held_out" or scores_held_out]

    def _compute_score_per_client(
        self, models: ServerModels, evaluate: Callable[[ClientEvaluator, Parameters], Vector]
    ) -> Vector:
        """Compute a score, such as accuracy, for each evaluated client, with the server model that this client uses.

        In clustered FL, that is the model of the client's cluster.
        """
        scores = np.zeros(len(self.evaluator.clients))
        for params, members in models:
            if members is None:
                return evaluate(self.evaluator, params)
            uses_model = np.isin(self.evaluator.clients, members)
            if uses_model.any():
                scores[uses_model] = evaluate(
                    replace(self.evaluator, clients=self.evaluator.clients[uses_model]), params
                )
        return scores

    @property
    def _evaluated_model_kinds(self) -> tuple[str, ...]:
        personal = self.has_personal_models or self.evaluator.fine_tuning is not None
        kinds = ["client"]
        if personal:
            kinds.append("personal")
        if self.evaluates_last_trained:
            kinds.append("last_seen")
        return tuple(kinds)

    @property
    def _separately_reported_client_groups(self) -> tuple[str, ...]:
        subsets = []
        if len(self._evaluated_model_kinds) > 1:
            subsets.append("never_seen")
        if self.is_held_out.any():
            subsets.append("held_out")
        return tuple(subsets)

    @property
    def metric_names(self) -> tuple[str, ...]:
        """The names of the metrics that evaluating on each client's own data adds to a run."""
        # Only fixed names are listed. Metrics whose names end in a suffix that varies between runs are left out.
        deciles = () if self.probabilities is None else tuple(f"p{k}" for k in range(1, DECILES + 1))
        names = [f"num_{key}" for key in self._separately_reported_client_groups]
        for kind in self._evaluated_model_kinds:
            groups = self._list_groups(kind)
            names += [f"{kind}_{self.evaluator.metric.name}_{key}" for key in (*CLIENT_STATISTICS, *deciles, *groups)]
            if prefix := PREFIX_BY_MODEL_KIND.get(kind):
                names += [f"{prefix}_{self.evaluator.metric.name}.{name}" for name in self.named_groups]
        return tuple(names)


def evaluate_models(
    evaluator: Evaluator,
    population: Population,
    models: ServerModels,
    run: EvaluationRunner | None = None,
) -> tuple[dict[str, float], Vector | None]:
    """Evaluate the server's models on the test set, and return the metrics and the counts of `evaluate_by_class`.

    Clustered FL has one model per cluster of clients. Each model then gets its own metrics, such as `cluster_loss.0`
    for cluster 0. `test_loss` is the mean over the clients, where each client uses the model of its cluster.

    The optional function `run` distributes the evaluation to the workers. Without it, this process evaluates.
    """
    if models[0][1] is None:
        results, counts = evaluate_by_class(evaluator, models[0][0], run)
        metrics = convert_to_reported_metric_names(results)
    else:
        metrics = {}
        counts = None
        weighted_mean = dict[str, float]()
        for number, (params, members) in enumerate(models):
            if members is None or not population.weights[members].any():
                continue
            cluster_weights = np.zeros(population.num_clients)
            cluster_weights[members] = population.select_clients(members).weights
            share = float(population.weights[members].sum())
            cluster_metrics, own = evaluate_by_class(evaluator.with_client_weights(cluster_weights), params, run)
            if own is not None:
                counts = share * own if counts is None else counts + share * own
            weighted_mean = {
                name: weighted_mean.get(name, 0.0) + share * value for name, value in cluster_metrics.items()
            }
            metrics |= {f"cluster_{name}.{number}": value for name, value in cluster_metrics.items()}
        metrics |= convert_to_reported_metric_names(weighted_mean)
    return metrics, counts


def create_client_evaluation(
    scenario: Scenario,
    data: ClientData,
    rates: Vector | None,
    task: LearningTask | None,
    evaluator: Evaluator,
    segments: ParameterRoles,
    membership: Membership | None = None,
) -> ClientEvaluation | None:
    """Set up the per-client evaluation that `evaluate.clients` requests. Return None if the key is not set.

    `rates` sort the clients into deciles.

    Raises
    ------
    ScenarioError : there are fewer clients than requested, or the task has no metric.
    """
    requested = scenario.evaluate.clients
    if requested is None or task is None:
        return None
    if not task.metrics:
        raise ScenarioError("evaluate.clients: needs a metric, but task.metrics is empty; add one, such as accuracy")
    test_data = select_client_test_data(data)
    counts = (test_data or data).num_examples
    if isinstance(requested, int) and requested > len(counts):
        raise ScenarioError(
            f"evaluate.clients: must be at most the number of clients ({len(counts)}), got {requested}; "
            "use a smaller number or `all`"
        )
    chosen = choose_scored_clients(scenario, data)
    held_out = draw_held_out_clients(scenario.evaluate.held_out, len(counts), scenario.effective_data_seed)
    ranked = np.flatnonzero(~held_out)
    ranking = None
    if rates is not None and len(rates) >= len(ranked) >= DECILES and np.ptp(rates[ranked]):
        ranking = ClientRanking(rates, ranked)
    clients = ClientEvaluator(evaluator, task.metrics[0], chosen, _choose_fine_tuning(scenario))
    evaluated_on = ON_TRAINING_EXAMPLES if test_data is None else "the own test part of each client"
    evaluated_on = SHARED_TEST_SET if scenario.evaluate.shared_test else evaluated_on
    description = {"metric": task.metrics[0].name, "clients": len(chosen), "on": evaluated_on}
    if scenario.reference is not None:
        description["of"] = len(counts)
    if ranking is not None and len(chosen) < data.num_clients:
        description[MISSING_TENTHS] = ranking.explain_empty_tenths(chosen, counts)
    if segments.private_names and has_server(scenario.strategy):
        description["global_model"] = "incomplete"
    buffers = segments.shared.buffers
    has_personal_state = (buffers.local and buffers.num_writable_elements > 0) or scenario.client.work.personalizes
    has_own_models = scenario.personalization is not None or has_personal_state or not has_server(scenario.strategy)
    description |= {"personal_models": True} if has_own_models else {}
    weights = counts[chosen] if scenario.evaluate.client_weights == "examples" else None
    named = {name: membership.labels[chosen] == k for k, name in enumerate(scenario.groups or ()) if membership}
    for name in (name for name, members in named.items() if not members.any()):
        log.warning("evaluate.clients: no client of the group %s is scored, so it has no score of its own", name)
    return ClientEvaluation(
        clients,
        ranking,
        description,
        held_out[chosen],
        has_own_models,
        scenario.evaluate.last_seen,
        weights,
        named,
        trains_alone=isinstance(scenario.personal, LocalOnly),
    )


def choose_scored_clients(scenario: Scenario, data: ClientData) -> Ids:
    """Return the sorted IDs of the clients that `evaluate.clients` samples, or else of all that can be scored."""
    requested = scenario.evaluate.clients
    counts = (select_client_test_data(data) or data).num_examples
    return sample_evaluation_clients(counts, requested if isinstance(requested, int) else None, scenario.seed)


def _choose_fine_tuning(scenario: Scenario) -> LocalTrainingConfig | None:
    if not scenario.personal_epochs:
        return None if scenario.personal is None else scenario.personal.get_fine_tuning(scenario.client)
    lr = scenario.evaluate.personal_lr or scenario.client.lr
    return build_fine_tuning_config(scenario.client, scenario.personal_epochs, lr)
