"""Read the labels of a dataset's clients, and describe the clients to a participation process."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData, TargetSpec
from fedsim.core.client_labels import ClientLabels, DataEnvironment
from fedsim.core.contracts import Ids, Vector
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.data.client_naming import get_client_names
from fedsim.data.partitioned import Partitioned

_NUM_RANGES = 10
_MIN_DENSE_CELLS = 1 << 21
_CELLS_PER_EXAMPLE = 10


@dataclass(frozen=True, eq=False)
class LabelReader:
    """Reads the labels once, and only if they are needed. Generated data must create every example for it."""

    data: ClientData

    def __call__(self) -> ClientLabels | None:
        return self._labels

    @cached_property
    def _labels(self) -> ClientLabels | None:
        return read_client_labels(self.data)


def describe_clients(
    data: ClientData,
    seed: int,
    folder: str,
    input_hash: str = "",
    read_labels: LabelReader | None = None,
) -> DataEnvironment:
    """Return the environment from which a run on these data builds its participation process."""
    return DataEnvironment(
        seed,
        data.num_clients,
        data.label_counts,
        folder,
        input_hash,
        client_names=get_client_names(data),
        read_labels=read_labels or LabelReader(data),
        run_seed=seed,
    )


def read_client_labels(data: ClientData, clients: Ids | None = None) -> ClientLabels | None:
    """Return the labels of all clients or of `clients`. Sequences of tokens and masks have none, and give None."""
    targets = TargetSpec.from_data(data)
    if targets.kind == "labels":
        values = data.values if isinstance(data, Partitioned) else None
        names = None if values is None else tuple(map(str, values))
        return ClientLabels.of_classes(_count_classes(data, clients), names)
    if not isinstance(data, Partitioned) or targets.pixel_axes or not targets.size:
        return None
    may_have_label_columns = targets.size > 1 and len(targets.shape) == 1 and targets.num_classes <= 2
    labels = _count_columns(data) if may_have_label_columns else None
    if labels is None and targets.is_regression:
        labels = _count_ranges(data)
    if labels is None or clients is None:
        return labels
    return labels.select(clients)


def count_fitting_clients(data: ClientData) -> int:
    """Return how many clients a dense array of label counts may have, so that it stays in proportion to the data."""
    cells = max(_MIN_DENSE_CELLS, _CELLS_PER_EXAMPLE * int(data.num_examples.sum()))
    return max(1, cells // max(1, data.num_classes))


def _count_classes(data: ClientData, clients: Ids | None) -> Any:
    count = data.num_clients if clients is None else len(clients)
    if not isinstance(data, Partitioned) or count <= count_fitting_clients(data):
        return np.asarray(data.label_counts(clients))
    from scipy.sparse import csr_array

    owners, labels = data.list_labels(clients)
    return csr_array((np.ones(len(owners), np.int64), (owners, labels)), (count, data.num_classes))


def _count_columns(data: Partitioned) -> ClientLabels | None:
    """Read a column for each label, or for the probability of each class. Return None for other numbers."""
    y: npt.NDArray[Any] = np.asarray(data.y)[data.order]
    y = np.where(y == IGNORE_INDEX, 0, y)
    if not ((y >= 0) & (y <= 1)).all():
        return None
    has_one_class = np.allclose(y.sum(axis=1), 1, atol=1e-3)
    if not has_one_class and (y % 1).any():
        return None
    has_examples = data.num_examples > 0
    counts = np.zeros((data.num_clients, y.shape[1]))
    counts[has_examples] = np.add.reduceat(y, data.offsets[:-1][has_examples], dtype=np.float64)
    named = getattr(data, "label", None)
    names = named if isinstance(named, tuple) and len(named) == y.shape[1] else tuple(map(str, range(y.shape[1])))
    return ClientLabels("classes" if has_one_class else "labels", names, counts, data.num_examples)


def _count_ranges(data: Partitioned) -> ClientLabels | None:
    """Cut the targets at their deciles. An example with several targets counts with their mean."""
    values = np.asarray(data.y).reshape(len(data.y), -1).mean(axis=1, dtype=np.float64)[data.order]
    is_known = np.isfinite(values)
    owners = np.repeat(np.arange(data.num_clients), data.num_examples)[is_known]
    values = values[is_known]
    if not len(values) or not np.ptp(values):
        return None
    cuts = _choose_cuts(values)
    width = len(cuts) + 1
    cells = owners * width + cuts.searchsorted(values)
    counts = np.bincount(cells, minlength=data.num_clients * width).reshape(-1, width)
    totals = counts.sum(axis=1)
    means = np.bincount(owners, values, data.num_clients) / np.maximum(totals, 1)
    return ClientLabels("numbers", _name_ranges(cuts), counts, totals, means)


def _choose_cuts(values: Vector) -> Vector:
    """Return the upper ends of all ranges but the last. No range is empty, and there are at least two."""
    cuts = np.quantile(values, np.arange(1, _NUM_RANGES) / _NUM_RANGES, method="lower")
    return np.unique(cuts.clip(max=values[values < values.max()].max()))


def _name_ranges(cuts: Vector) -> tuple[str, ...]:
    digits = next((count for count in range(3, 9) if len({f"{cut:.{count}g}" for cut in cuts}) == len(cuts)), 9)
    ends = [np.format_float_positional(cut, digits, fractional=False, trim="-") for cut in cuts]
    return (f"up to {ends[0]}", *(f"{low} to {high}" for low, high in pairwise(ends)), f"above {ends[-1]}")
