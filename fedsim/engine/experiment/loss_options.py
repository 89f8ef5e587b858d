"""The options of a loss that need the data: balanced class weights, and PyTorch's own `ignore_index`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData, ScenarioError, TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.rng import Mask
from fedsim.data import Partitioned
from fedsim.data.intended_use import list_rows_of_clients
from fedsim.data.reading.targets import map_targets, mask_ignored_targets
from fedsim.task import Loss
from fedsim.task.pytorch_losses import find_pytorch_loss

_COUNTED_LABELS = 1 << 22
"""So many labels are read at once. Masks may be on disk."""


def find_ignore_index(loss: Loss | None) -> int | None:
    """Return the label other than -100 that one of PyTorch's losses ignores."""
    pytorch = find_pytorch_loss(loss)
    return None if pytorch is None else pytorch.ignore_index


def mask_label_ignored_by_loss(data: Partitioned, loss: Loss | None) -> Partitioned:
    """Replace that label with -100. As in PyTorch, the classes after it keep their outputs and their weights."""
    ignored = find_ignore_index(loss)
    pytorch = find_pytorch_loss(loss)
    if ignored is None or pytorch is None:
        return data
    are_indices = data.values is None or np.array_equal(data.values, np.arange(data.num_classes))
    has_weight = pytorch.module.weight is not None and ignored < len(pytorch.module.weight)
    keeps_output = ignored < data.num_classes - 1 or (ignored < data.num_classes and has_weight)
    if ignored < 0 or not are_indices or not keeps_output or data.clean_y is not None:
        return mask_ignored_targets(data, ignored)
    masked = map_targets(data, lambda y: np.where(y == ignored, IGNORE_INDEX, y))
    return replace(masked, has_masked_targets=True)


def compute_balanced_weights(data: ClientData, num_outputs: int, clients: Mask | None = None) -> tuple[float, ...]:
    """Return scikit-learn's balanced weights of the classes in the clients' training data, and 1 for any other."""
    counts = np.zeros(num_outputs, np.int64)
    targets = TargetSpec.from_data(data)
    if isinstance(data, Partitioned):
        for labels in _read_training_targets(data, clients):
            counts += np.bincount(labels[labels != IGNORE_INDEX], minlength=num_outputs)
    elif targets.shape:
        raise ScenarioError(
            "task.loss.class_weights: `balanced` cannot count tokens or pixels that are generated on demand; give a "
            "list of weights"
        )
    else:
        counts[: data.num_classes] = _count_labels(data, clients)
    weights = counts.sum() / (max(1, np.count_nonzero(counts)) * counts.clip(min=1))
    return tuple(np.where(counts, weights, 1.0).tolist())


def compute_positive_weights(data: ClientData, clients: Mask | None = None) -> tuple[float, ...]:
    """Return each label's negatives per positive in the training data, or 1 if it lacks either. Masks get one."""
    targets = TargetSpec.from_data(data)
    counts = np.zeros((2, targets.size if len(targets.shape) == 1 else 1))
    if isinstance(data, Partitioned):
        for part in _read_training_targets(data, clients):
            y = part.reshape(-1, counts.shape[1])
            # A soft target counts in part for each side.
            counts += np.sum([1 - y, y], axis=1, dtype=np.float64, where=y != IGNORE_INDEX)
    elif targets.kind == "labels":
        counts[: data.num_classes, 0] = _count_labels(data, clients)[:2]
    else:
        raise ScenarioError(
            "task.loss.pos_weight: `balanced` cannot count such targets if they are generated on demand; give a number"
        )
    negatives, positives = counts
    return tuple(np.divide(negatives, positives, out=np.ones(len(positives)), where=counts.all(axis=0)).tolist())


def _count_labels(data: ClientData, clients: Mask | None) -> npt.NDArray[Any]:
    counts = data.label_counts()
    return np.asarray((counts if clients is None else counts[clients]).sum(axis=0))


def _read_training_targets(data: Partitioned, clients: Mask | None) -> Iterator[npt.NDArray[Any]]:
    rows = list_rows_of_clients(data, clients)
    size = max(1, _COUNTED_LABELS // TargetSpec.from_data(data).size)
    for first in range(0, len(rows), size):
        yield np.asarray(data.y[rows[first : first + size]])
