"""Evaluate the model on the workers (hosts): always on GPUs, and on CPUs if that is faster than in one process."""

from __future__ import annotations

from functools import cached_property
from itertools import pairwise
from typing import Any

from fedsim.backends.grid import NodeGrid
from fedsim.clients.evaluation import EvaluationChunkResults, EvaluationJob
from fedsim.engine.experiment.components import Experiment

MIN_FLOPS_TO_DISTRIBUTE = 2e10
"""A CPU evaluation is split over the hosts if it needs this many operations, about half a second on one core."""
TRAINING_TO_FORWARD_RATIO = 3
"""Training on an example costs about as much as this many forward passes."""


class EvaluationOnWorkers:
    """Evaluates the global model in parallel on the workers, and decides when to do so instead of in the main process.

    On CPUs, both ways give identical metrics, because they split the data into the same batches.
    """

    def __init__(self, experiment: Experiment, grid: NodeGrid) -> None:
        self._experiment, self._grid = experiment, grid
        self._nodes = grid.pick_one_node_per_host()

    def should_evaluate_on_hosts(self, *, can_overlap: bool) -> bool:
        """Return whether an evaluation should run on the workers (hosts) instead of in the main process.

        `can_overlap` says that the main process could evaluate in the background while the next rounds train.
        """
        if self._experiment.task is None or not self._nodes:  # A quadratic objective is a formula, without a model.
            return False
        if self._grid.device != "cpu":
            return True
        if len(self._nodes) == 1 or not self._is_evaluation_worth_splitting:
            return False
        # With h hosts, sharing takes (training + evaluation) / h, and the background takes at least `evaluation`.
        return (
            not can_overlap
            or self._forward_passes_per_evaluation * (len(self._nodes) - 1) > self._training_cost_between_evaluations
        )

    def run(self, job: EvaluationJob, count: int) -> list[Any]:
        """Evaluate a model on the workers, and return the result for each chunk of the evaluation data, in order.

        The data is split into `count` chunks, and each worker evaluates some of them.
        """
        parts = self._evaluate_on_nodes(self._nodes[:count], job, count)
        if len(parts) > 1 and not all(part.is_independent for part in parts):
            # The model carries state from one batch to the next, so one host must see all batches, now and later.
            self._nodes = self._nodes[:1]
            parts = self._evaluate_on_nodes(self._nodes, job, count)
        return [result for part in parts for result in part.results]

    def _evaluate_on_nodes(self, nodes: list[int], job: EvaluationJob, count: int) -> list[EvaluationChunkResults]:
        boundaries = [count * part // max(1, len(nodes)) for part in range(len(nodes) + 1)]
        calls = {node: (job, range(*ends)) for node, ends in zip(nodes, pairwise(boundaries), strict=True)}
        results = self._grid.call_nodes("evaluate", calls)
        return [results[node] for node in nodes]

    @cached_property
    def _is_evaluation_worth_splitting(self) -> bool:
        return (
            self._forward_passes_per_evaluation * self._experiment.trainer.flops_per_example >= MIN_FLOPS_TO_DISTRIBUTE
        )

    @cached_property
    def _forward_passes_per_evaluation(self) -> float:
        """The compute cost of evaluating the model once, counted in single-example forward passes."""
        data, per_client = self._experiment.data, self._experiment.client_evaluation
        cost = 0.0 if data.test is None else float(len(data.test))
        if per_client is None:
            return cost
        epochs = self._experiment.scenario.evaluate.personal_epochs
        if epochs is None or per_client.has_personal_models:  # The nodes fine-tune the models that they hold.
            return cost + per_client.evaluator.num_examples
        fine_tuning = TRAINING_TO_FORWARD_RATIO * epochs * float(data.num_examples[per_client.evaluator.clients].sum())
        return cost + 2 * per_client.evaluator.num_examples + fine_tuning

    @cached_property
    def _training_cost_between_evaluations(self) -> float:
        """The expected compute cost of training between two evaluations, counted in single-example forward passes."""
        examples = sum(self._experiment.estimate_node_training_costs().values())
        return TRAINING_TO_FORWARD_RATIO * examples * self._experiment.scenario.evaluate.every
