"""Leave out the columns that can give a table's label away: row IDs, and the other columns of the label."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

import numpy as np

from fedsim.core.wording import join_names_for_message
from fedsim.data.reading.table_columns import FeatureColumn, LabelColumn
from fedsim.data.reading.targets import has_mostly_distinct_values
from fedsim.tabular.numbers import Vector
from fedsim.tabular.patterns import match_pattern

ROW_ID = "a row ID"
_MIN_ROWS = 10
_MIN_SERIAL_NUMBERS = 100
_LABEL_PREFIX = re.compile(r"(?i)(labels?|targets?)[:_. -]")
# A `price_index` and the gas `NO` are measurements.
_ID_NAME = re.compile(
    r"(?i:(^|[\s_.-])(id|row|nr)|[\s_.-]no|^(row[\s_.-]?)?index|^#|^id[\s_.-].+"
    r"|^(case|customer|patient|record|row|sample|serial|subject|user)[\s_.-]?(id|no|num|number))$|[a-z]I[dD]$"
)
_ENTITY_ID_NAME = re.compile(
    r"(?i:(^|[\s_.-])id$|^id[\s_.-]|^(customer|item|patient|product|store|user)id$)|[a-z]I[dD]$"
)
_MEASURED_NAME = re.compile(
    r"(?i)(^|[\s_.-])(age|year|price|amount|dose|weight|height|length|size|score|temperature)s?($|[\s_.(-])"
)


def is_row_id(name: str, values: Vector) -> bool:
    """Return whether numbers are consecutive integers, or nearly distinct ones that are named like an ID."""
    if len(values) < _MIN_ROWS or float(values[0]) % 1 > 0:
        return False
    values = values[np.isfinite(values)]
    if len(values) < _MIN_ROWS or not np.array_equal(values, np.floor(values)):
        return False
    if _ID_NAME.search(name):
        # A dataset's features are float32, in which neighboring long IDs have become equal.
        is_rounded = bool(np.spacing(values.max()) > 1) and values.dtype == np.float32
        return is_rounded or has_mostly_distinct_values(len(np.unique(values)), len(values))
    # A short table may well list each value of a range once.
    if _MEASURED_NAME.search(name) or (values.min() > 1 and len(values) < _MIN_SERIAL_NUMBERS):
        return False
    return bool(values.max() - values.min() == len(values) - 1 and len(np.unique(values)) == len(values))


def is_named_like_an_id(name: str) -> bool:
    """Return whether a name is like `product_id`. A `seat_row` or `visits_no` may be a quantity."""
    return bool(_ENTITY_ID_NAME.search(name))


def is_numeric_id(name: str, values: Vector) -> bool:
    """Return whether more than two whole numbers are named like an ID."""
    if not is_named_like_an_id(name):
        return False
    distinct = np.unique(values[np.isfinite(values)])
    return len(distinct) > 2 and np.array_equal(distinct, np.floor(distinct))


def find_label_columns(
    label: LabelColumn, label_names: Sequence[str], features: Sequence[FeatureColumn], named: Collection[str]
) -> dict[str, str]:
    """Return the features that belong to the label, each with the reason, except for those that the user has named."""
    reasons = dict.fromkeys(_list_further_labels(label_names, features), "named like a label")
    reasons |= dict.fromkeys(_list_one_hot_siblings(label, features), "one-hot with the label")
    return {name: reason for name, reason in reasons.items() if name not in named}


def find_revealing_columns(columns: Mapping[str, Vector], y: Vector, label: str | None) -> dict[str, str]:
    """Return the row IDs and the label's other columns in a Hugging Face dataset, each with the reason."""
    reasons = {name: ROW_ID for name, values in columns.items() if is_row_id(name, values)}
    if y.ndim == 1 and y.dtype.kind in "fiub":
        features = [FeatureColumn(name, values) for name, values in columns.items()]
        reasons |= find_label_columns(LabelColumn("", y.astype(np.float64)), [label or ""], features, ())
    return reasons


def describe_left_out(reasons: Mapping[str, str]) -> str:
    """Return the note about the columns that are left out."""
    names = join_names_for_message(f"{name!r} ({reason})" for name, reason in reasons.items())
    return f"left out {names}, which could reveal the label; to use a column, name it in `features`"


def _list_one_hot_siblings(label: LabelColumn, features: Sequence[FeatureColumn]) -> list[str]:
    rows = ~np.isnan(label.values)
    if label.texts is not None or rows.sum() < _MIN_ROWS or not np.array_equal(np.unique(label.values[rows]), [0, 1]):
        return []
    is_one = label.values[rows] == 1
    exclusive = (one for one in features if one.categories is None and not (one.values[rows][is_one] == 1).any())
    others = list(filter(_is_binary, exclusive))
    if not others:
        return []
    cells = np.array([one.values[rows][~is_one] for one in others])
    ones = np.nansum(cells, axis=0)
    may_be_hidden = (ones == 0) & np.isnan(cells).any(axis=0)
    # A column that is nearly always unknown would fit any label.
    if not ((ones == 1) | may_be_hidden).all() or may_be_hidden.mean() > 0.5:
        return []
    return [one.name for one in others]


def _list_further_labels(labels: Sequence[str], features: Sequence[FeatureColumn]) -> list[str]:
    """Return the features of 0 and 1 that are named like the labels, as `label:lying` is beside `label:sitting`."""
    match = _LABEL_PREFIX.match(labels[0]) if labels else None
    if match is None:
        return []
    matches = (features[index] for index in match_pattern([one.name for one in features], f"{match[0]}*"))
    return [one.name for one in matches if _is_binary(one)]


def _is_binary(feature: FeatureColumn) -> bool:
    values = feature.values
    is_one = values == 1
    return feature.categories is None and bool(is_one.any() and (is_one | (values == 0) | np.isnan(values)).all())
