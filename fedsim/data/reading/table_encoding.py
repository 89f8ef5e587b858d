"""Impute, one-hot encode and number the features of a data table. All is fitted on the training rows only."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from fedsim.core.wording import count_noun, join_names_for_message
from fedsim.data.intended_use import get_earlier_ids, list_fitting_rows
from fedsim.data.partitioned import Partitioned

if TYPE_CHECKING:
    from fedsim.data.reading.table_columns import FeatureColumn, Ints, ParsedTable

log = logging.getLogger(__name__)

Fill = float | str | None


@dataclass(frozen=True)
class ColumnEncoding:
    """How one table column is converted to model inputs: its one-hot categories, and the fill for missing values.

    Attributes
    ----------
    categories : the model has one input for each, in this order; None for a column of numbers.
    fill : the value that replaces a missing one: the median or the most frequent category. None without imputation.
    """

    column: str
    categories: tuple[str, ...] | None
    fill: Fill

    @property
    def width(self) -> int:
        """The number of the model's inputs."""
        return 1 if self.categories is None else len(self.categories)


@dataclass(frozen=True)
class IdEncoding(ColumnEncoding):
    """A column for an embedding. Its one input is k for the k-th of the `categories`, and 0 for any other value."""

    categories: tuple[str, ...]
    is_id: bool = True

    @property
    def width(self) -> int:
        return 1


def read_encodings(record: Mapping[str, Any]) -> list[ColumnEncoding]:
    """Return the encodings in a run's preprocessing.json."""
    return [(IdEncoding if "is_id" in one else ColumnEncoding)(**one) for one in record.get("features") or ()]


def count_ids(encodings: Sequence[ColumnEncoding]) -> dict[int, int]:
    """Map the position of each input that holds IDs to its number of values, including 0.

    >>> count_ids([ColumnEncoding("color", ("blue", "red"), None), IdEncoding("item", ("a", "b", "c"), None)])
    {2: 4}
    """
    starts = accumulate((encoding.width for encoding in encodings), initial=0)
    pairs = zip(starts, encodings, strict=False)
    return {start: len(one.categories) + 1 for start, one in pairs if isinstance(one, IdEncoding)}


def list_one_hot_inputs(encodings: Sequence[ColumnEncoding]) -> list[int]:
    """Return the positions of the inputs that mark a category.

    >>> list_one_hot_inputs([ColumnEncoding("age", None, None), ColumnEncoding("color", ("blue", "red"), None)])
    [1, 2]
    """
    is_one_hot = [one.categories is not None and not isinstance(one, IdEncoding) for one in encodings]
    return np.flatnonzero(np.repeat(is_one_hot, [one.width for one in encodings])).tolist()


@dataclass(frozen=True)
class EncodedTable(Partitioned):
    """Client data from a table, with everything that is needed to apply the trained model to new rows."""

    label: str | tuple[str, ...] = ""
    encodings: tuple[ColumnEncoding, ...] = ()
    client_ids: tuple[str, ...] | None = None
    details: dict[str, Any] = field(default_factory=dict, kw_only=True, metadata={"unhashed": True})
    """Further entries of preprocessing.json: the windows, and any scaling that `x` and `y` already have."""

    def describe_preprocessing(self) -> dict[str, Any]:
        """Return the table's encodings, scaling, classes and client ids, which the run saves as preprocessing.json."""
        arrays = {"classes": self.values, "mean": self.mean, "std": self.std}
        lists = {name: None if array is None else array.tolist() for name, array in arrays.items()}
        features = [dict(vars(encoding)) for encoding in self.encodings]
        return {
            "label": self.label,
            "features": features,
            "divide_by": self.divisor,
            **lists,
            "clients": self.client_ids,
            **self.details,
        }

    def name_inputs(self) -> list[str]:
        """Return the column of each of the model's inputs."""
        return [encoding.column for encoding in self.encodings for _ in range(encoding.width)]

    def describe_forecast(self) -> dict[str, Any] | None:
        """Return the scores of repeating the last value, and whether the model sees it. None unless it forecasts."""
        if "last_value" not in self.details:
            return None
        names = self.details.get("label_columns", self.label)
        labels = {names} if isinstance(names, str) else set(names)
        sees_label = labels <= {encoding.column for encoding in self.encodings}
        return {"last_value": self.details["last_value"], "sees_label": sees_label}


def compute_fill(feature: FeatureColumn, rows: Ints) -> Fill:
    """Return the median or the most frequent category of these rows, or None if all are missing."""
    values = feature.values[rows]
    values = values[~np.isnan(values)]
    if not len(values):
        return None
    if feature.categories is None:
        return float(np.median(values))
    return feature.categories[np.bincount(values.astype(np.int64)).argmax()]


def drop_untrained_features(
    table: ParsedTable, split: Partitioned, listed: Sequence[str]
) -> tuple[ParsedTable, list[str]]:
    """Return the table without the features that have no value to learn from, and their names.

    Raises
    ------
    ColumnError : no feature is left, or one that is `listed` by name has no value in any client's training rows.
    """
    from fedsim.data.reading.table_columns import ColumnError
    from fedsim.tabular.cells import find_matching_columns

    is_fitted = np.zeros(len(table.label.values), bool)
    is_fitted[list_fitting_rows(split)] = True
    # One row clears most columns.
    row = is_fitted.argmax()
    suspects = (feature for feature in table.features if np.isnan(feature.values[row]))
    untrained = [feature for feature in suspects if np.isnan(feature.values).all(where=is_fitted)]
    for feature in untrained:
        is_needed = len(untrained) == len(table.features)
        if is_needed or (find_matching_columns(listed, feature.name) and np.isnan(feature.values[split.order]).all()):
            message = f"the column {feature.name!r} has no value in the training rows; list `features` without it"
            raise ColumnError("missing", message)
    names = [feature.name for feature in untrained]
    features = tuple(feature for feature in table.features if feature.name not in names)
    return replace(table, features=features), names


def describe_gaps(features: Sequence[FeatureColumn]) -> str:
    """Return how many cells `missing: impute` fills, with the most incomplete columns first, or "" for none."""
    counts = {one.name: int(np.isnan(one.values).sum()) for one in features if not one.is_id}
    names = sorted(filter(counts.get, counts), key=counts.__getitem__, reverse=True)
    shares = (f"{100 * counts[name] / len(features[0].values):.3g}% of {name!r}" for name in names)
    return f"{count_noun(sum(counts.values()), 'cell')}: {join_names_for_message(shares)}" if names else ""


def describe_untrained_features(names: Sequence[str]) -> str:
    """Return the warning about the features that `drop_untrained_features` left out."""
    return f"columns not used, because no training row has a value: {join_names_for_message(names)}"


def fit_encodings(features: Sequence[FeatureColumn], train: Ints, *, impute: bool) -> tuple[ColumnEncoding, ...]:
    """Return each column's categories and fill in the rows `train`, in which it must have a value."""
    encodings: list[ColumnEncoding] = []
    # Reading a long column in order is several times faster.
    train = np.sort(train)
    for feature in features:
        categories = None
        if feature.categories is not None:
            fitted = feature.values[train]
            codes = np.unique(fitted[~np.isnan(fitted)].astype(np.int64))
            categories = tuple(feature.categories[code] for code in codes)
        if feature.is_id:
            encodings.append(IdEncoding(feature.name, _keep_earlier_ids(feature.name, categories or ()), None))
        else:
            encodings.append(ColumnEncoding(feature.name, categories, compute_fill(feature, train) if impute else None))
    return tuple(encodings)


def _keep_earlier_ids(column: str, ids: tuple[str, ...]) -> tuple[str, ...]:
    """Return the IDs of the run whose weights start this one, if any, because its embeddings are in their order."""
    earlier = get_earlier_ids().get(column, ids)
    if new := set(ids).difference(earlier):
        message = "data.ids: note: the weights in `model.init` have no embedding for %s of %r, so these count as unseen"
        log.warning(message, count_noun(len(new), "value"), column)
    return earlier


def apply_encodings(
    features: Sequence[FeatureColumn], encodings: Sequence[ColumnEncoding], dtype: npt.DTypeLike = np.float32
) -> npt.NDArray[Any]:
    """Return the matrix of inputs. Categories are matched by name, and an unknown one is encoded as all zeros."""
    width = sum(encoding.width for encoding in encodings)
    # Column-major, like the array of a pandas frame. The memory layout can change the last bit of a result.
    x = np.empty((len(features[0].values), width), dtype, order="F")
    inputs = iter(x.T)
    for feature, encoding in zip(features, encodings, strict=True):
        values = feature.values
        if encoding.categories is None:
            next(inputs)[:] = values if encoding.fill is None else np.where(np.isnan(values), encoding.fill, values)
            continue
        if isinstance(encoding, IdEncoding):
            numbers = {name: number for number, name in enumerate(encoding.categories, 1)}
            by_code = np.array([*(numbers.get(name, 0) for name in feature.categories or ()), 0])
            next(inputs)[:] = by_code[np.nan_to_num(values, nan=-1).astype(np.int64)]
            continue
        codes = {name: code for code, name in enumerate(feature.categories or ())}
        for name in encoding.categories:
            matches = values == codes.get(name, -1)
            next(inputs)[:] = matches | np.isnan(values) if name == encoding.fill else matches
    return x
