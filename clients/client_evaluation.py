"""Per-client evaluation: the global model on each client's own examples, before and after local fine-tuning."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients import gpu
from fedsim.clients.evaluation import ChunkResults, Evaluator, Runner
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.choice import count_fitting
from fedsim.core import ClientData, Examples, LocalWork, rng
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.task import TaskMetric
from fedsim.task.metric import Measured

DECILES = 10
"""The number of groups into which clients are sorted by their participation probability."""
PERSONAL_CHUNK = 16
"""The minimum number of clients in one unit of work (chunk) when clients fine-tune before evaluation."""
LAST_SEEN = "last_seen"
"""The memory with the shared part of each client's model, as it was at the end of the client's last training."""
_GROUP_BYTES = 1 << 22
"""The total size of the clients' models that are assembled at a time."""


def select_client_test_data(data: ClientData) -> Any | None:
    """Return the clients' own test examples (`own_test`, with `num_examples` and `rows`), or None without any."""
    return getattr(data, "own_test", None)


def sample_evaluation_clients(counts: npt.NDArray[np.int64], wanted: int | None, seed: int) -> Ids:
    """Return the clients to evaluate in ascending order: all that have examples, or a seeded sample of `wanted`."""
    able = np.flatnonzero(counts).astype(np.int64)
    if wanted is None or wanted >= len(able):
        return able
    return np.sort(able[rng.stream(seed, "evaluate.clients").permutation(len(able))[:wanted]])


@dataclass(frozen=True)
class ClientEvaluator:
    """Evaluates a model for each of `clients` (M,): on its own test examples if it has any, else on its training data.

    `metric` is the task's first metric. `personal` is the local training for personal evaluation, if any. In both
    methods, `run` computes the chunks; by default they run in this process.
    """

    evaluator: Evaluator
    metric: TaskMetric
    clients: Ids
    personal: LocalWork | None = None

    @property
    def num_examples(self) -> int:
        """The number of examples that one evaluation goes through."""
        return int(_evaluated_data(self.evaluator).num_examples[self.clients].sum())

    def evaluate(self, params: Parameters, run: Runner | None = None) -> Vector:
        """Return the metric of a model (d + b,) for each client, (M,). A chunk is a batch of examples."""
        job = partial(_evaluate_batches, params=params, clients=self.clients)
        num_batches = -(-self.num_examples // self.evaluator.batch_size)
        return add_measurements(self.metric, (run or self.evaluator.run)(job, num_batches), self.clients)

    def evaluate_fine_tuned(self, params: Parameters, round: int, run: Runner | None = None) -> Vector:
        """Fine-tune a model (d + b,) on each client, and return the metric of each client's own model, (M,).

        The learning rate is that of `round`, or of round 1 before training starts. A chunk is a group of clients.
        """
        assert self.personal is not None, "personal evaluation needs evaluate.personal_epochs"
        # A chunk is a whole number of lanes, because the last bits of an update can depend on the rest of its lane.
        lane = self.evaluator.get_fine_tuning_trainer(self.personal).group
        size = lane * -(-PERSONAL_CHUNK // lane)
        groups = np.split(self.clients, range(size, len(self.clients), size))
        job = partial(_personalize_groups, params=params, groups=groups, work=self.personal, round=max(1, round))
        return add_measurements(self.metric, (run or self.evaluator.run)(job, len(groups)), self.clients)


def add_measurements(metric: TaskMetric, parts: Iterable[tuple[int, Measured]], clients: Ids) -> Vector:
    """Add up each client's measurements in order, and return the metric (C,) of the `clients`."""
    whole: dict[int, Measured] = {}
    for client, part in parts:
        whole[client] = metric.add(whole[client], part) if client in whole else part
    return np.array([metric.value(whole[client]) for client in clients.tolist()])


def score_own_models(
    evaluator: Evaluator,
    get_models: Callable[[Ids], Parameters],
    clients: Ids,
    fine_tuning: LocalWork | None = None,
    round: int = 1,
) -> Vector:
    """Return the task's first metric (C,) for each client, with its own model and on its own examples.

    Parameters
    ----------
    get_models : returns the whole models (k, d + b) of some of the clients.
    fine_tuning : local training that is applied to a copy of each model first, with the learning rate of `round`.
    """
    size = count_fitting(_GROUP_BYTES, 4 * evaluator.layout.total)
    if fine_tuning is not None:
        size = evaluator.get_fine_tuning_trainer(fine_tuning).group
    measurements = []
    with gpu.explaining_gpu_errors("while evaluating"):
        for first in range(0, len(clients), size):
            group = clients[first : first + size]
            measurements += measure_own_models(evaluator, get_models(group), group, fine_tuning, max(1, round))
    return add_measurements(evaluator.metrics[0], measurements, clients)


def measure_own_models(
    evaluator: Evaluator, models: Parameters, clients: Ids, fine_tuning: LocalWork | None, round: int
) -> list[tuple[int, Measured]]:
    """Measure the task's first metric for each client, with the client's own model and on its own examples.

    `models` is (C, d + b), or (d + b,) if all clients start from the same. With `fine_tuning`, each client first trains
    a copy with the learning rate of `round`.
    """
    rows = np.broadcast_to(models, (len(clients), models.shape[-1]))

    def fine_tune(work: LocalWork) -> Iterator[Parameters]:
        for lane in evaluator.get_fine_tuning_trainer(work).train_lanes(models, clients, round):
            yield from compute_trained_models(rows[clients.searchsorted(lane.clients)], lane)

    found = []
    for client, own in zip(clients, rows if fine_tuning is None else fine_tune(fine_tuning), strict=True):
        found += evaluator.evaluate_per_client(
            own, _iterate_batches(evaluator, np.array([client])), check=False
        ).results
    return found


def compute_trained_models(starts: Parameters, lane: LaneResult) -> Parameters:
    """Return the models (C, d + b) with which the clients of a lane finished. `starts` is (C, d + b) or (d + b,)."""
    models, size = np.broadcast_to(starts, (len(lane.clients), starts.shape[-1])).copy(), lane.deltas.shape[1]
    models[:, :size] += lane.deltas
    if lane.buffers is not None:
        models[:, size : size + lane.buffers.shape[1]] = lane.buffers
    return models


def _evaluate_batches(evaluator: Evaluator, chunks: range, params: Parameters, clients: Ids) -> ChunkResults:
    return evaluator.evaluate_per_client(params, _iterate_batches(evaluator, clients, chunks))


def _personalize_groups(
    evaluator: Evaluator, chunks: range, params: Parameters, groups: list[Ids], work: LocalWork, round: int
) -> ChunkResults:
    params = evaluator.arrays.put_cached("model", params)
    found = [one for number in chunks for one in measure_own_models(evaluator, params, groups[number], work, round)]
    return ChunkResults(found)  # Generators and buffers are reset for each client, so the chunks are independent.


def _evaluated_data(evaluator: Evaluator) -> Any:
    return select_client_test_data(evaluator.data) or evaluator.data


def _iterate_batches(evaluator: Evaluator, clients: Ids, chunks: range | None = None) -> Iterator[tuple[Examples, Ids]]:
    """Cut the clients' examples into batches, and yield those in `chunks` (or all) with each example's client."""
    data, size = _evaluated_data(evaluator), evaluator.batch_size
    counts = data.num_examples[clients]
    owners = np.repeat(clients, counts)
    places = np.arange(len(owners)) - np.repeat(np.cumsum(counts) - counts, counts)  # 0, 1, ... for each client
    for number in range(-(-len(owners) // size)) if chunks is None else chunks:
        batch = slice(number * size, (number + 1) * size)
        yield _gather_examples(data, owners[batch], places[batch]), owners[batch]


def _gather_examples(data: Any, whose: Ids, places: Ids) -> Examples:
    """Return examples by client and position, (B,) each. The positions of a client are consecutive.

    They are fetched as one padded row per client, unless most of that would be padding.
    """
    clients, heads, counts = np.unique(whose, return_index=True, return_counts=True)
    width = int(counts.max())
    if len(clients) * width > 4 * len(whose):
        rows = data.rows(whose, places[:, None])
        return Examples(rows.x[:, 0], rows.y[:, 0])
    rows = data.rows(clients, places[heads][:, None] + np.arange(width))
    held = np.arange(width) < counts[:, None]
    return Examples(rows.x[held], rows.y[held])


def build_fine_tuning_config(work: LocalWork, epochs: int) -> LocalWork:
    """Return the run's local training with `epochs` epochs, without carried batches and without update clipping."""
    return replace(work, local_steps=None, local_epochs=epochs, carry_batches=False, clip_update=None)


def summarize_distribution(name: str, values: Vector, better: str | None) -> dict[str, float]:
    """Summarize the distribution of a metric over clients (M,), ignoring NaN.

    `sd` has denominator M, and quantiles are interpolated. `worst_decile` is the mean over the worst tenth of the
    clients, rounded up; if lower is better, these have the highest values.

    >>> found = summarize_distribution("client_accuracy", np.arange(20) / 20, "higher")
    >>> [f"{found['client_accuracy_' + key]:.3f}" for key in ("mean", "q10", "q50", "q90", "worst_decile")]
    ['0.475', '0.095', '0.475', '0.855', '0.025']
    """
    known = np.sort(values[~np.isnan(values)])
    if not len(known):
        return {}
    few = -(-len(known) // 10)
    worst = known[-few:] if better == "lower" else known[:few]
    low, middle, high = np.quantile(known, [0.1, 0.5, 0.9])
    found = {"mean": known.mean(), "sd": known.std(), "q10": low, "q50": middle, "q90": high}
    return {f"{name}_{key}": float(value) for key, value in {**found, "worst_decile": worst.mean()}.items()}


def average_by_participation_decile(name: str, values: Vector, probabilities: Vector) -> dict[str, float]:
    """Return the mean of a metric (M,) for each decile of participation probability; `p1` is the lowest.

    Ties are broken by client id, so that the sizes of the deciles differ by at most one.

    >>> found = average_by_participation_decile("client_accuracy", np.arange(10) / 10, np.arange(10, 0, -1) / 10)
    >>> found["client_accuracy_p1"], found["client_accuracy_p10"]
    (0.9, 0.0)
    """
    order = np.argsort(probabilities, kind="stable")
    tenths = [values[part][~np.isnan(values[part])] for part in np.array_split(order, DECILES)]
    return {f"{name}_p{k}": float(part.mean()) for k, part in enumerate(tenths, 1) if len(part)}
