"""The parsed columns of a data table, and how a scenario's names and patterns find them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ScenarioError
from fedsim.core.wording import join_names_for_message
from fedsim.data.reading.table_file import TableFile
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.tabular.cells import SPACES_HINT, find_matching_columns
from fedsim.tabular.numbers import Mask, Vector, normalize_number_text
from fedsim.tabular.patterns import is_pattern, match_pattern

Ints = npt.NDArray[np.int64]

FILE_COLUMN = "(file name)"
"""The column that is added to a folder's table, and serves as its `client`."""
MAX_CATEGORIES = 1_000
"""The largest number of distinct values in a column that is one-hot encoded."""
MAX_NUMERIC_CATEGORIES = 20
"""A column of numbers with at most this many distinct values may hold categories."""


class ColumnError(ScenarioError):
    """A data table cannot be used for training. `key` is the key under `data` that the user should change."""

    def __init__(self, key: str, message: str) -> None:
        super().__init__(f"data.{key}: {message}")
        self.key = key
        self.message = message

    def __reduce__(self) -> tuple[type[ColumnError], tuple[str, str]]:
        return ColumnError, (self.key, self.message)


@dataclass(frozen=True)
class FeatureColumn:
    """One input column of a data table, with numbers or categories.

    Attributes
    ----------
    values : per row, float32 numbers, or indices into `categories`; NaN where a value is missing.
    categories : the distinct texts in sorted order; None for a column of numbers.
    is_id : whether the categories are numbered for an embedding, instead of being one-hot encoded.
    """

    name: str
    values: npt.NDArray[np.floating[Any]]
    categories: tuple[str, ...] | None = None
    is_id: bool = False


@dataclass(frozen=True)
class LabelColumn:
    """The column of a data table that holds the labels, or the one that holds the client ids.

    Attributes
    ----------
    values : per row, numbers, or indices into `texts`; NaN where a value is missing.
    texts : the distinct values in sorted order; None for a label column of numbers.
    has_decimals : whether any number is written with a decimal mark or an exponent.
    means : under `repeated_times: mean`, what replaces `values` unless they turn out to be classes.
    is_missing : marks the rows that are kept only as inputs. Their `values` are placeholders.
    """

    name: str
    values: Vector
    texts: tuple[str, ...] | None = None
    has_decimals: bool = False
    means: Vector | None = None
    is_missing: Mask | None = None

    def take(self, rows: Ints) -> LabelColumn:
        """Return the column at these rows."""
        means = _take(self.means, rows)
        is_missing = _take(self.is_missing, rows)
        return replace(self, values=self.values[rows], means=means, is_missing=is_missing)


@dataclass(frozen=True)
class ParsedTable:
    """A data table parsed into features, labels and client ids. The rows of a separate test file come last.

    Attributes
    ----------
    client : the column of client ids, if any. It does not cover the rows of a separate test file.
    num_main_rows : the number of rows from the main file (`data.path`), without those of a separate test file.
    dropped_columns : the reason for each column that is not used.
    warnings : pairs of a key under `data` and a warning message.
    test_clients : the value of `client` for each row of a test file that has this column; -1 for an unknown client.
    kept : which rows of each file remain, if some were dropped.
    more_labels : the further columns of a target that has several, such as the time of an event.
    ticks : if the rows have been sorted by time, a rising number for each that skips a value at a break.
    dates : the values that `time` could have, if it is unset and the table has dates.
    recordings : if the rows have been sorted by time, the rising number of the recording of each.
    time_format, time_steps : how the times were read, and `RowOrder.steps`.
    times : each row's time, if a column gives it.
    written_time : one of these times, as the file writes it.
    test_only_users : the client IDs that only the test file has.
    label_columns : the names of the file's columns that make up the target.
    left_out : the reason for each column that is not used because it could reveal the label.
    early_test_rows : says which rows of the test file are no later than their recording's training rows, if any.
    ambiguities : (key, message) for each guess that a key must decide.
    announced : the warnings that have been given, and the features that they named for a lack of training values.
    """

    features: tuple[FeatureColumn, ...]
    label: LabelColumn
    client: LabelColumn | None
    num_main_rows: int
    dropped_columns: Mapping[str, str]
    warnings: tuple[tuple[str, str], ...]
    test_clients: Vector | None = None
    kept: tuple[Mask, ...] = ()
    more_labels: tuple[LabelColumn, ...] = ()
    ticks: Ints | None = None
    dates: tuple[tuple[str, ...], ...] = ()
    recordings: Ints | None = None
    time_format: str | None = None
    time_steps: tuple[float, ...] = ()
    times: Vector | None = None
    written_time: str = ""
    test_only_users: tuple[str, ...] = ()
    label_columns: tuple[str, ...] = ()
    left_out: Mapping[str, str] = field(default_factory=dict)
    early_test_rows: str | None = None
    ambiguities: tuple[tuple[str, str], ...] = ()
    announced: set[str] = field(default_factory=set)

    @property
    def labels(self) -> tuple[LabelColumn, ...]:
        """All columns of the target."""
        return self.label, *self.more_labels

    @property
    def has_target(self) -> Mask:
        """Marks the rows in which no label is missing."""
        gaps = (label.is_missing for label in self.labels if label.is_missing is not None)
        return ~reduce(np.logical_or, gaps, np.zeros(len(self.label.values), bool))

    def take(self, rows: Ints) -> ParsedTable:
        """Return the table with these rows, of which those of the main file come first."""
        main = rows[rows < self.num_main_rows]
        return replace(
            self,
            features=tuple(replace(feature, values=feature.values[rows]) for feature in self.features),
            label=self.label.take(rows),
            more_labels=tuple(label.take(rows) for label in self.more_labels),
            client=self.client and self.client.take(main),
            num_main_rows=len(main),
            test_clients=_take(self.test_clients, rows[len(main) :] - self.num_main_rows),
            ticks=_take(self.ticks, rows),
            times=_take(self.times, rows),
            recordings=_take(self.recordings, rows),
        )


def _take(values: npt.NDArray[Any] | None, rows: Ints) -> npt.NDArray[Any] | None:
    return None if values is None else values[rows]


def find_column(file: TableFile, name: str, key: str) -> int:
    """Return the index of a column. Raise ColumnError unless exactly one column has the name."""
    matches = find_matching_columns(file.names, name)
    if len(matches) > 1:
        raise ColumnError("path", f"{file.path} has two columns called {name!r}; rename one")
    if not matches:
        hint = (
            did_you_mean(name, file.names)
            or f"; it has {join_names_for_message([column[:40] for column in file.names])}"
        )
        if file.lines is not None and any(
            normalize_number_text(column, "point") not in (None, "nan") for column in file.names
        ):
            hint += "; if the file has no header, name its columns in `data.columns`"
        if len(file.names) == 1 and " " in file.names[0]:
            hint += SPACES_HINT
        hint += "" if did_you_mean(name, file.names) else file.header_hint
        raise ColumnError(key, f"{file.path} has no column {name!r}{hint}")
    return matches[0]


def find_columns(file: TableFile, name: str, key: str) -> list[int]:
    """Return the column with this name, or else those that it matches as a pattern. Raise ColumnError for none."""
    if not is_pattern(name) or find_matching_columns(file.names, name):
        return [find_column(file, name, key)]
    matches = match_pattern([column if column != FILE_COLUMN else "" for column in file.names], name)
    if not matches:
        names = join_names_for_message([column[:40] for column in file.names])
        raise ColumnError(key, f"no column of {file.path} matches {name!r}; it has {names}{file.header_hint}")
    return [find_column(file, file.names[index], key) for index in matches]


def has_few_distinct_values(num_distinct: int, num_rows: int) -> bool:
    """Return whether a column has so few distinct values that they may be categories."""
    return num_distinct <= min(MAX_NUMERIC_CATEGORIES, num_rows / 2)
