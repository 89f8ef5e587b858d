"""Evaluate the model on the hosts: always on GPUs, and on CPUs if that is faster than in the driver.

On CPUs, both ways give identical metrics, because they use the same batches. The choice can thus follow measured times.
"""

from __future__ import annotations

from functools import cached_property
from itertools import pairwise
from math import ceil, inf
from time import perf_counter
from typing import Any

from fedsim.backends.grid import NodeGrid
from fedsim.clients.evaluation import EvaluationChunkResults, EvaluationJob
from fedsim.engine.experiment.components import Experiment
from fedsim.system.process_resources import count_usable_cores

EVALUATION_FLOPS = 4e10
"""The operations per second of one core, as assumed until an evaluation has been timed."""
CALL_S, CALL_PER_HOST_S, SENT_BYTES_PER_S = 0.002, 0.0005, 1e9
"""What it costs to send a model to the hosts and to collect their results."""
TRAINING_TO_FORWARD_RATIO = 3
"""Training on an example costs about as much as this many forward passes."""


class EvaluationOnWorkers:
    """Splits an evaluation between the hosts, and decides when to do so."""

    def __init__(self, experiment: Experiment, grid: NodeGrid) -> None:
        self._experiment, self._grid = experiment, grid
        self._hosts = [*range(grid.num_hosts)]
        self._shortest_s = inf
        self._saved_s = 0.0

    def should_evaluate_on_hosts(self, background_s: float = 0.0) -> bool:
        """Return whether the next evaluation should run on the hosts.

        `background_s` is the time for which the driver could evaluate in the background, while the hosts train.
        """
        # A quadratic objective is a formula, without a model.
        if self._experiment.task is None or not self._hosts:
            return False
        if self._grid.device != "cpu":
            return True
        num_batches = ceil(self._forward_passes / self._experiment.evaluator.batch_size)
        num_hosts = min(len(self._hosts), num_batches)
        if num_hosts == 1:
            return False
        alone_s = self._shortest_s
        if alone_s == inf:
            alone_s = self._forward_passes * self._experiment.trainer.flops_per_example / EVALUATION_FLOPS
        model_bytes = 4 * self._experiment.trainer.segments.full_layout.num_param_and_buffer_elements
        call_s = CALL_S + num_hosts * (CALL_PER_HOST_S + model_bytes / SENT_BYTES_PER_S)
        shared_s = call_s + alone_s * ceil(num_batches / num_hosts) / num_batches
        # Without a core of its own, the driver would hold up one host, for which all others wait.
        hidden_s = background_s if len(self._hosts) < count_usable_cores() else 0.0
        return shared_s < alone_s - hidden_s

    def record_duration(self, seconds: float) -> None:
        """Note how long an evaluation took, on the hosts or in the driver."""
        # The shortest time is free of warm-up and of other load.
        self._shortest_s = min(self._shortest_s, seconds + self._saved_s)
        self._saved_s = 0.0

    def run(self, job: EvaluationJob, count: int) -> list[Any]:
        """Run the `count` chunks of an evaluation on the hosts, and return their results in order."""
        began = perf_counter()
        parts = self._evaluate_on(self._hosts[:count], job, count)
        if len(parts) > 1 and not all(part.is_independent for part in parts):
            # The model carries state from one batch to the next, so one host must see all batches, now and later.
            self._hosts = self._hosts[:1]
            parts = self._evaluate_on(self._hosts, job, count)
        self._saved_s += sum(part.seconds for part in parts) - (perf_counter() - began)
        return [result for part in parts for result in part.results]

    def _evaluate_on(self, hosts: list[int], job: EvaluationJob, count: int) -> list[EvaluationChunkResults]:
        boundaries = [count * part // max(1, len(hosts)) for part in range(len(hosts) + 1)]
        calls = {host: (job, range(*ends)) for host, ends in zip(hosts, pairwise(boundaries), strict=True)}
        results = self._grid.call_hosts("evaluate", calls)
        return [results[host] for host in hosts]

    @cached_property
    def _forward_passes(self) -> float:
        """The cost of one evaluation, in forward passes of one example."""
        data, per_client = self._experiment.data, self._experiment.client_evaluation
        cost = 0.0 if data.test is None else float(len(data.test))
        if per_client is None:
            return cost
        epochs = self._experiment.scenario.evaluate.personal_epochs
        if epochs is None or per_client.has_personal_models:  # The nodes fine-tune the models that they hold.
            return cost + per_client.evaluator.num_examples
        fine_tuning = TRAINING_TO_FORWARD_RATIO * epochs * float(data.num_examples[per_client.evaluator.clients].sum())
        return cost + 2 * per_client.evaluator.num_examples + fine_tuning
