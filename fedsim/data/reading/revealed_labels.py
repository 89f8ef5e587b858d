"""Notice features that give a table's label away."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

import numpy as np

from fedsim.core.wording import join_names_for_message
from fedsim.data.reading.table_columns import FeatureColumn, LabelColumn
from fedsim.tabular.patterns import match_pattern

_LABEL_PREFIX = re.compile(r"(?i)(labels?|targets?)[:_. -]")


def describe_one_hot_features(label: LabelColumn, features: Sequence[FeatureColumn]) -> str | None:
    """Return a warning if the label is one column of a one-hot encoded target whose other columns are features."""
    rows = slice(None) if label.is_missing is None else ~label.is_missing
    if label.texts is not None or not np.array_equal(np.unique(label.values[rows]), [0, 1]):
        return None
    is_one = label.values[rows] == 1
    exclusive = (one for one in features if one.categories is None and not (one.values[rows][is_one] == 1).any())
    others = list(filter(_is_binary, exclusive))
    if not others:
        return None
    cells = np.array([one.values[rows][~is_one] for one in others])
    ones = np.nansum(cells, axis=0)
    may_be_hidden = (ones == 0) & np.isnan(cells).any(axis=0)
    # A column that is nearly always unknown would fit any label.
    if not ((ones == 1) | may_be_hidden).all() or may_be_hidden.mean() > 0.5:
        return None
    problem = f"{label.name!r} and the features {_list_names(others)} are one-hot targets"
    advice = "list them all in `label` and set `one_hot_label: true`, or leave them out with `exclude`"
    return f"{problem}, so the features reveal the label; {advice}"


def describe_labels_among_features(
    labels: Sequence[str], features: Sequence[FeatureColumn], confirmed: Collection[str]
) -> str | None:
    """Return a warning if features of 0 and 1 are named like the labels, as `label:lying` is beside `label:sitting`."""
    match = _LABEL_PREFIX.match(labels[0]) if labels else None
    if match is None:
        return None
    pattern = f"{match[0]}*"
    matches = (features[index] for index in match_pattern([one.name for one in features], pattern))
    alike = [one for one in matches if one.name not in confirmed and _is_binary(one)]
    if not alike:
        return None
    problem = f"the features {_list_names(alike)} look like further labels, which may reveal the label"
    return f'{problem}; set `exclude: ["{pattern}"]`, or confirm them by name in `features`'


def _is_binary(feature: FeatureColumn) -> bool:
    values = feature.values
    is_one = values == 1
    return feature.categories is None and bool(is_one.any() and (is_one | (values == 0) | np.isnan(values)).all())


def _list_names(features: Sequence[FeatureColumn]) -> str:
    return join_names_for_message(repr(feature.name) for feature in features)
