"""Per-client evaluation: measure the global model, or each client's personalized model, on that client's examples."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from math import prod
from typing import Any

import numpy as np

from fedsim.clients import gpu
from fedsim.clients.evaluation import EvaluationChunkResults, EvaluationRunner, Evaluator
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.kernel_selection import count_clients_fitting_in_memory
from fedsim.clients.kernels.native.examples import Batch
from fedsim.clients.personal.prediction import Predictor
from fedsim.core import ClientData, Examples, LocalTrainingConfig
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.data import get_own_test
from fedsim.data import Partitioned
from fedsim.data.label_scale import Conversion, get_label_scale
from fedsim.task import TaskMetric
from fedsim.task.metric import BatchStatistics

DECILES = 10
"""The number of groups into which clients are sorted by their participation probability."""
MIN_FINE_TUNING_CHUNK = 16
"""The minimum number of clients that are sent to a worker at a time, when clients fine-tune before evaluation."""
LAST_SEEN = "last_seen"
"""The name of the store for each client's last trained model. Only the parameters shared with the server are kept."""
_GROUP_BYTES = 1 << 22
"""The total size of the clients' models that are assembled at a time, and of the inputs that are read."""


def select_client_test_data(data: ClientData) -> Any | None:
    """Return the clients' own test sets from a federated dataset, or None if the clients have no test split.

    Like the training data, the result provides the members `num_examples` and `rows`.
    """
    return get_own_test(data)


@dataclass(frozen=True)
class ClientEvaluator:
    """Evaluates one model separately for each client, on the client's test examples or else on its training data.

    To spread the work over worker processes, pass an evaluation method a function that does so, as the argument `run`.

    Attributes
    ----------
    evaluator : holds the model and the data.
    metric : the metric to compute, which is the first one in the scenario's `task` section.
    clients : the IDs of the clients to evaluate.
    fine_tuning : the local training that `evaluate_fine_tuned` applies before it evaluates.
    """

    evaluator: Evaluator
    metric: TaskMetric
    clients: Ids
    fine_tuning: LocalTrainingConfig | None = None

    @property
    def num_examples(self) -> int:
        """The total number of examples of all evaluated clients."""
        return int(_get_evaluation_data(self.evaluator).num_examples[self.clients].sum())

    def evaluate(self, params: Parameters, run: EvaluationRunner | None = None) -> Vector:
        """Evaluate the model `params` on each client's examples, and return one metric value per client."""
        job = partial(_evaluate_batches, params=params, clients=self.clients)
        num_batches = -(-self.num_examples // self.evaluator.batch_size)
        return combine_batch_metrics_per_client(
            self.metric, (run or self.evaluator.run)(job, num_batches), self.clients
        )

    def evaluate_fine_tuned(self, params: Parameters, round: int, run: EvaluationRunner | None = None) -> Vector:
        """Fine-tune a copy of the model `params` on each client, evaluate it there, and return one value per client.

        Fine-tuning uses the batches of `round`, or those of round 1 if training has not started.
        """
        assert self.fine_tuning is not None, "personal evaluation needs evaluate.personal_epochs"
        # A chunk is a whole number of lanes, because the last bits of an update can depend on the rest of its lane.
        lane = self.evaluator.get_fine_tuning_trainer(self.fine_tuning).clients_per_call
        size = lane * -(-MIN_FINE_TUNING_CHUNK // lane)
        groups = np.split(self.clients, range(size, len(self.clients), size))
        job = partial(_fine_tune_and_evaluate, params=params, groups=groups, work=self.fine_tuning, round=max(1, round))
        return combine_batch_metrics_per_client(
            self.metric, (run or self.evaluator.run)(job, len(groups)), self.clients
        )


def combine_batch_metrics_per_client(
    metric: TaskMetric, parts: Iterable[tuple[int, BatchStatistics]], clients: Ids
) -> Vector:
    """Combine the per-batch measurements of each client in order, and return one metric value per client."""
    batches: dict[int, list[BatchStatistics]] = {}
    for client, part in parts:
        batches.setdefault(client, []).append(part)
    return np.array([metric.value(metric.add_all(batches[client])) for client in clients.tolist()])


def evaluate_client_models(
    evaluator: Evaluator,
    get_models: Callable[[Ids], Parameters],
    clients: Ids,
    fine_tuning: LocalTrainingConfig | None = None,
    round: int = 1,
    predict: Predictor | None = None,
) -> Vector:
    """Evaluate each client's personalized model on that client's examples, and return one metric value per client.

    Parameters
    ----------
    get_models : takes some client IDs and returns their full models, one row per client.
    fine_tuning : local training to apply to a copy of each model first, on the batches of `round`.
    predict : replaces the module's forward pass.
    """
    size = count_clients_fitting_in_memory(_GROUP_BYTES, 4 * evaluator.layout.num_param_and_buffer_elements)
    if fine_tuning is not None:
        size = evaluator.get_fine_tuning_trainer(fine_tuning).clients_per_call
    measurements = []
    with gpu.translate_gpu_errors("while evaluating"):
        for first in range(0, len(clients), size):
            group = clients[first : first + size]
            measurements += measure_client_models_per_batch(
                evaluator, get_models(group), group, fine_tuning, max(1, round), predict
            )
    return combine_batch_metrics_per_client(evaluator.metrics[0], measurements, clients)


def measure_client_models_per_batch(
    evaluator: Evaluator,
    models: Parameters,
    clients: Ids,
    fine_tuning: LocalTrainingConfig | None,
    round: int,
    predict: Predictor | None = None,
) -> list[tuple[int, BatchStatistics]]:
    """Evaluate each client's model on that client's examples, and return (client, measurement) for every batch.

    `models` has one row per client, or is a single vector if all clients use the same model. With `fine_tuning`, each
    client first trains a copy of its model on the batches of `round`.
    """
    rows = np.broadcast_to(models, (len(clients), models.shape[-1]))

    def measure(own_models: Parameters, owners: Ids) -> list[tuple[int, BatchStatistics]]:
        measured = evaluator.evaluate_own_models(own_models, _iterate_own_batches(evaluator, owners), predict)
        return [(int(owners[row]), measurement) for row, measurement in measured]

    if fine_tuning is None:
        return measure(rows, clients)
    measurements = []
    for lane in evaluator.get_fine_tuning_trainer(fine_tuning).train_lanes(models, clients, round):
        tuned = add_updates_to_starting_models(rows[clients.searchsorted(lane.clients)], lane)
        measurements += measure(tuned, lane.clients)
    return measurements


def add_updates_to_starting_models(starts: Parameters, lane: LaneResult) -> Parameters:
    """Return each client's model after local training: its starting model plus its update, with its new buffers.

    `starts` has one row per client, or is a single vector if all clients started from the same model.
    """
    models = np.broadcast_to(starts, (len(lane.clients), starts.shape[-1])).copy()
    size = lane.deltas.shape[1]
    models[:, :size] += lane.deltas
    if lane.buffers is not None:
        models[:, size : size + lane.buffers.shape[1]] = lane.buffers
    return models


def _evaluate_batches(evaluator: Evaluator, chunks: range, params: Parameters, clients: Ids) -> EvaluationChunkResults:
    return evaluator.evaluate_per_client(params, _iterate_evaluation_batches(evaluator, clients, chunks))


def _fine_tune_and_evaluate(
    evaluator: Evaluator, chunks: range, params: Parameters, groups: list[Ids], work: LocalTrainingConfig, round: int
) -> EvaluationChunkResults:
    params = evaluator.array_device.move_array_or_reuse_copy("model", params)
    measurements = [
        pair
        for number in chunks
        for pair in measure_client_models_per_batch(evaluator, params, groups[number], work, round)
    ]
    return EvaluationChunkResults(
        measurements
    )  # Generators and buffers are reset for each client, so the chunks are independent.


def _get_evaluation_data(evaluator: Evaluator) -> Any:
    return select_client_test_data(evaluator.data) or evaluator.data


def _iterate_evaluation_batches(
    evaluator: Evaluator, clients: Ids, chunks: range
) -> Iterator[tuple[Examples | Batch, Ids, Conversion | None]]:
    """Cut the clients' examples into batches, and yield those numbered in `chunks`, with each example's client."""
    data = _get_evaluation_data(evaluator)
    size = evaluator.batch_size
    owners, positions = _list_examples(clients, data.num_examples[clients])
    dataset = evaluator.open_in_place(data)
    for number in chunks:
        batch = slice(number * size, (number + 1) * size)
        conversion = _gather_conversion(data, owners[batch], positions[batch])
        if dataset is None:
            yield _gather_examples(data, owners[batch], positions[batch]), owners[batch], conversion
        else:
            rows = data.find_example_indices(owners[batch], positions[batch, None])[:, 0]
            yield Batch(dataset.select_rows(rows), 0, len(rows)), owners[batch], conversion


def _iterate_own_batches(evaluator: Evaluator, clients: Ids) -> Iterator[tuple[Examples, Ids, Ids, Conversion | None]]:
    """Cut each client's examples into batches, and yield them in blocks, as `evaluate_own_models` takes them."""
    data = _get_evaluation_data(evaluator)
    size = evaluator.batch_size
    rows, positions = _list_examples(np.arange(len(clients)), data.num_examples[clients])
    bounds = np.append(np.flatnonzero(positions % size == 0), len(rows))
    # Reading has a high fixed cost, so many small batches are read at once.
    per_read = max(size, _GROUP_BYTES // (4 * prod(evaluator.data.input_shape)))
    first = 0
    while first < len(bounds) - 1:
        last = int(bounds.searchsorted(bounds[first] + per_read, "right")) - 1
        read = slice(bounds[first], bounds[last])
        examples = _gather_examples(data, clients[rows[read]], positions[read])
        conversion = _gather_conversion(data, clients[rows[read]], positions[read])
        yield examples, rows[bounds[first:last]], np.diff(bounds[first : last + 1]), conversion
        first = last


def _list_examples(clients: Ids, counts: Ids) -> tuple[Ids, Ids]:
    """Return each example's client, and its position among that client's examples."""
    owners = np.repeat(clients, counts)
    return owners, np.arange(len(owners)) - np.repeat(np.cumsum(counts) - counts, counts)


def _gather_conversion(data: Any, owners: Ids, positions: Ids) -> Conversion | None:
    if (scale := get_label_scale(data)) is None:
        return None
    conversion: Conversion = scale.rows[data.find_example_indices(owners, positions[:, None])[:, 0]]
    return conversion


def _gather_examples(data: ClientData, owners: Ids, positions: Ids) -> Examples:
    """Return a batch of examples, given each example's client and its index within that client's data.

    The indices of a client must be consecutive.
    """
    if type(data) is Partitioned:
        return data.select_examples(data.find_example_indices(owners, positions[:, None])[:, 0])
    clients, heads, counts = np.unique(owners, return_index=True, return_counts=True)
    width = int(counts.max())
    # Read the examples as one padded row per client, unless most of the rows would be padding.
    if len(clients) * width > 4 * len(owners):
        rows = data.rows(owners, positions[:, None])
        return Examples(rows.x[:, 0], rows.y[:, 0])
    rows = data.rows(clients, positions[heads][:, None] + np.arange(width))
    is_example = np.arange(width) < counts[:, None]
    return Examples(rows.x[is_example], rows.y[is_example])


def build_fine_tuning_config(work: LocalTrainingConfig, epochs: int, lr: float) -> LocalTrainingConfig:
    """Return the settings for fine-tuning on each client before evaluation: `epochs` epochs of local training.

    The rate `lr` is constant. Update clipping and `carry_batches` are turned off.
    """
    work = replace(work, lr=lr, lr_decay=1.0, schedule=None)
    return replace(
        work, local_steps=None, local_epochs=epochs, group_lengths=None, carry_batches=False, clip_update=None
    )


def summarize_per_client_metric(name: str, values: Vector, better: str | None) -> dict[str, float]:
    """Summarize a per-client metric by its mean, standard deviation, quantiles and worst tenth. NaN is ignored.

    Each key of the result is `name` plus a suffix. The suffix `sd` marks the population standard deviation. The suffix
    `worst_decile` marks the mean over the worst 10% of the clients. These have the lowest values, or the highest values
    if `better` is "lower".

    >>> summary = summarize_per_client_metric("client_accuracy", np.arange(20) / 20, "higher")
    >>> [f"{summary['client_accuracy_' + key]:.3f}" for key in ("mean", "q10", "q50", "q90", "worst_decile")]
    ['0.475', '0.095', '0.475', '0.855', '0.025']
    """
    # The number of worst clients is rounded up, and the quantiles are interpolated.
    known = np.sort(values[~np.isnan(values)])
    if not len(known):
        return {}
    num_worst = -(-len(known) // 10)
    worst = known[-num_worst:] if better == "lower" else known[:num_worst]
    low, middle, high = np.quantile(known, [0.1, 0.5, 0.9])
    statistics = {"mean": known.mean(), "sd": known.std(), "q10": low, "q50": middle, "q90": high}
    return {f"{name}_{key}": float(value) for key, value in {**statistics, "worst_decile": worst.mean()}.items()}


def average_by_participation_decile(name: str, values: Vector, probabilities: Vector) -> dict[str, float]:
    """Sort clients into ten groups by participation probability, and return each group's mean of a per-client metric.

    The key that ends in `p1` belongs to the clients that take part least often. Ties are broken by client ID, so that
    the sizes of the groups differ by at most one.

    >>> means = average_by_participation_decile("client_accuracy", np.arange(10) / 10, np.arange(10, 0, -1) / 10)
    >>> means["client_accuracy_p1"], means["client_accuracy_p10"]
    (0.9, 0.0)
    """
    order = np.argsort(probabilities, kind="stable")
    tenths = [values[part][~np.isnan(values[part])] for part in np.array_split(order, DECILES)]
    return {f"{name}_p{k}": float(part.mean()) for k, part in enumerate(tenths, 1) if len(part)}
