"""Evaluate the model on the hosts: always on GPUs, and on CPUs if that is faster than in the driver.

On CPUs, both ways give identical metrics, because they use the same batches. The choice can thus follow measured times.
"""

from __future__ import annotations

from functools import cached_property
from itertools import accumulate, pairwise
from math import ceil, inf
from time import perf_counter
from typing import Any

from fedsim.backends.grid import NodeGrid
from fedsim.backends.placement import split_by_speed
from fedsim.clients.evaluation import EvaluationChunkResults, EvaluationJob
from fedsim.engine.experiment.components import Experiment
from fedsim.system.process_resources import count_usable_cores

EVALUATION_FLOPS = 4e10
"""The operations per second of one core, as assumed until an evaluation has been timed."""

# What it costs to send a model to the hosts and to collect their results.
CALL_S = 0.002
CALL_PER_HOST_S = 0.0005
SENT_BYTES_PER_S = 1e9

TRAINING_TO_FORWARD_RATIO = 3
"""Training on an example costs about as much as this many forward passes."""


class EvaluationOnWorkers:
    """Splits an evaluation between the hosts, and decides when to do so."""

    def __init__(self, experiment: Experiment, grid: NodeGrid) -> None:
        self._experiment = experiment
        self._grid = grid
        self._can_split = True
        self._shortest_s = inf
        self._saved_s = 0.0

    def should_evaluate_on_hosts(self, background_s: float = 0.0) -> bool:
        """Return whether the next evaluation should run on the hosts.

        `background_s` is the time for which the driver could evaluate in the background, while the hosts train.
        """
        # A quadratic objective is a formula, without a model.
        if self._experiment.task is None or not self._grid.num_hosts:
            return False
        if self._grid.device != "cpu":
            return True
        num_batches = ceil(self._forward_passes / self._experiment.evaluator.batch_size)
        all_hosts = len(self._grid.list_host_speeds())
        num_hosts = min(all_hosts, num_batches)
        if num_hosts == 1 or not self._can_split:
            return False
        alone_s = self._shortest_s
        if alone_s == inf:
            alone_s = self._forward_passes * self._experiment.trainer.flops_per_example / EVALUATION_FLOPS
        model_bytes = 4 * self._experiment.trainer.segments.full_layout.num_param_and_buffer_elements
        call_s = CALL_S + num_hosts * (CALL_PER_HOST_S + model_bytes / SENT_BYTES_PER_S)
        shared_s = call_s + alone_s * ceil(num_batches / num_hosts) / num_batches
        # Without a core of its own, the driver would hold up one host, for which all others wait.
        hidden_s = background_s if all_hosts < count_usable_cores() else 0.0
        return shared_s < alone_s - hidden_s

    def record_duration(self, seconds: float) -> None:
        """Note how long an evaluation took, on the hosts or in the driver."""
        # The shortest time is free of warm-up and of other load.
        self._shortest_s = min(self._shortest_s, seconds + self._saved_s)
        self._saved_s = 0.0

    def run(self, job: EvaluationJob, count: int) -> list[Any]:
        """Run the `count` chunks of an evaluation on the hosts, and return their results in order."""
        began = perf_counter()
        parts = self._evaluate(job, count)
        if len(parts) > 1 and not all(part.is_independent for part in parts):
            # The model carries state from one batch to the next, so one host must see all batches, now and later.
            self._can_split = False
            parts = self._evaluate(job, count)
        self._saved_s += sum(part.seconds for part in parts) - (perf_counter() - began)
        return [result for part in parts for result in part.results]

    def _evaluate(self, job: EvaluationJob, count: int) -> list[EvaluationChunkResults]:
        shares = split_by_speed(count, self._grid.list_host_speeds()) if self._can_split else [count]
        chunks = [range(*ends) for ends in pairwise(accumulate(shares, initial=0))]
        calls = {host: (job, part, count) for host, part in enumerate(chunks) if part}
        results = self._grid.call_hosts("evaluate", calls)
        return [results[host] for host in calls]

    @cached_property
    def _forward_passes(self) -> float:
        """The cost of one evaluation, in forward passes of one example."""
        data = self._experiment.data
        per_client = self._experiment.client_evaluation
        cost = 0.0 if data.test is None else float(len(data.test))
        if per_client is None:
            return cost
        epochs = self._experiment.scenario.evaluate.personal_epochs
        if epochs is None or per_client.has_personal_models:  # The nodes fine-tune the models that they hold.
            return cost + per_client.evaluator.num_examples
        fine_tuning = TRAINING_TO_FORWARD_RATIO * epochs * float(data.num_examples[per_client.evaluator.clients].sum())
        return cost + 2 * per_client.evaluator.num_examples + fine_tuning
