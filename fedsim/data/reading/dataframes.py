"""Convert a pandas DataFrame to arrays of features, targets and client ids. Errors name the column and the row."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from decimal import Decimal
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.config.saved_scenarios import is_loading_saved_scenario
from fedsim.data.reading.arrays import PRECISION_LOSS_MESSAGE, find_columns_imprecise_in_float32
from fedsim.data.reading.normalization import is_blurred_by_float32

if TYPE_CHECKING:
    import pandas as pd

log = logging.getLogger(__name__)

CLIENT_ID_ARRAY = "client"
"""The key under which the array of client ids is stored beside `x` and `y`."""
UNNAMED_COLUMN_PREFIX = "Unnamed: "
"""The prefix that pandas gives to a column without a name, which is usually an index saved by `to_csv`."""
_FORMATTED = re.compile(r"[-+]?(\d{1,3}([.,'’ \u00a0\u202f]\d{3})+([.,]\d+)?|\d+,\d+)")
"""The pattern of a number with a thousands separator or a decimal comma, such as 1,501 or 1.501,50 or 0,5."""
_WITH_UNIT = re.compile(r"[-+]?[$€£] ?[-+]?\d[\d.,]*|[-+]?\d[\d.,]* ?[%$€£]")
"""The pattern of a number with a percent or currency sign, such as 12% or $5."""
_SAMPLE_ROWS = 1_000
"""The number of rows that are checked for numbers written as text."""


@dataclass(frozen=True)
class ColumnNames:
    """The names of the label column, the feature columns and the column of client ids."""

    label: str | None = None
    features: tuple[str, ...] | None = None
    client: str | None = None


def convert_dataframe_to_arrays(
    frame: pd.DataFrame, columns: ColumnNames, source: str, describe_row: Callable[[int], str], key: str = "path"
) -> tuple[dict[str, Any], bool, tuple[str, ...]]:
    """Convert a pandas DataFrame to the arrays `x`, `y` and `client`. Text labels and client ids stay text.

    Parameters
    ----------
    source : the name of the DataFrame in error messages.
    describe_row : returns the location of a row for error messages.
    key : errors are reported at `data.<key>`.

    Returns
    -------
    The arrays by name, whether `y` holds regression targets, and the names of the features.

    Raises
    ------
    ScenarioError : a feature is not numeric, or a value is missing.
    """
    assert columns.label is not None
    if duplicates := list(_find_duplicate_columns(frame.columns.tolist(), columns)):
        raise ScenarioError(f"data.{key}: {source} has two columns called {duplicates[0]!r}; rename one")
    frame = convert_decimals_to_floats(frame.infer_objects())  # An object column may hold only numbers.
    y, numbers = _read_targets(frame[columns.label], source, describe_row)
    names = _select_features(frame, columns, source, describe_row, key)
    # A later check needs the digits of such a column, once the frames are joined and their IDs are left out.
    is_precise = any(is_blurred_by_float32(frame[name].to_numpy(np.float64)) for name in names)
    arrays: dict[str, Any] = {"x": frame[names].to_numpy(np.float64 if is_precise else np.float32), "y": y}
    if columns.client is not None:
        arrays[CLIENT_ID_ARRAY] = _read_client_ids(frame[columns.client], source, describe_row)
    return arrays, numbers, tuple(names)


def _find_duplicate_columns(names: Sequence[Any], columns: ColumnNames) -> list[Any]:
    """Return the label, feature or client column names that occur more than once in a DataFrame."""
    used = {columns.label, columns.client, *(columns.features or names)}
    duplicates = dict.fromkeys(name for name in names if name and name in used and names.count(name) > 1)
    return [] if is_loading_saved_scenario() else [*duplicates]


def _select_features(
    frame: pd.DataFrame, columns: ColumnNames, source: str, describe_row: Callable[[int], str], default_key: str
) -> list[str]:
    from pandas.api.types import is_string_dtype

    others = [name for name in frame.columns if name not in (columns.label, columns.client)]
    others = [name for name in others if not name.startswith(UNNAMED_COLUMN_PREFIX)]
    names = list(columns.features or (name for name in others if is_numeric_column(frame[name])))
    text_columns = (
        () if columns.features else [n for n in others if is_string_dtype(frame[n]) or frame[n].dtype == object]
    )
    for name in text_columns:
        row, value, share = _find_first_text_cell(frame[name])
        if share == 0 and not any(isinstance(cell, str) for cell in frame[name]) and frame[name].notna().any():
            _reject_missing_values(frame[name], source, describe_row, default_key)  # booleans with missing values
        elif 0 < share < 0.5 and str(value).strip():
            text = f"the column {name!r} of {source} mixes numbers and text; the first text is in {describe_row(row)}"
            raise ScenarioError(f"data.{default_key}: {text}: {value!r}; correct it, or list `features` without it")
        else:
            _reject_numbers_written_as_text(frame[name], source, describe_row, default_key, _WITH_UNIT)
    if not names:
        raise ScenarioError(f"data.features: {source} has no column of numbers besides {columns.label}")
    for index, name in enumerate(names):
        key = default_key if columns.features is None else f"features.{index}"
        if not is_numeric_column(frame[name]):
            row, value, _ = _find_first_text_cell(frame[name])
            text = f"the column {name!r} of {source} holds text, first {value!r} in {describe_row(row)}"
            raise ScenarioError(f"data.{key}: {text}")
        _reject_missing_values(frame[name], source, describe_row, key)
        if find_columns_imprecise_in_float32(frame[name].to_numpy(np.float64)) and not is_loading_saved_scenario():
            raise ScenarioError(f"data.{key}: the column {name!r} of {source} holds {PRECISION_LOSS_MESSAGE}")
    if columns.features is None and (dropped := tuple(name for name in others if name not in names)):
        _warn_once(source, dropped)
    return names


@lru_cache(maxsize=1)  # A list of frames, one per client, gives one warning.
def _warn_once(source: str, names: tuple[str, ...]) -> None:
    advice = "encode them with pandas.get_dummies, or list `features`"
    log.warning(
        "warning: these columns of %s are not numeric and are not used: %s; %s", source, ", ".join(names), advice
    )


def _read_targets(column: pd.Series[Any], source: str, describe_row: Callable[[int], str]) -> tuple[Any, bool]:
    """Return a DataFrame's label column as an array, and whether it holds regression targets."""
    _reject_missing_values(column, source, describe_row, "label")
    if is_numeric_column(column):
        return column.to_numpy(), column.dtype.kind == "f"
    _reject_numbers_written_as_text(
        column, source, describe_row, "label"
    )  # Units are allowed here, because "50%" can be a class.
    return column.astype(str).to_numpy(str), False


def _read_client_ids(column: pd.Series[Any], source: str, describe_row: Callable[[int], str]) -> Any:
    _reject_missing_values(column, source, describe_row, "client")
    if not is_numeric_column(column):
        return column.astype(str).to_numpy(str)
    values = column.to_numpy()
    return values if np.array_equal(values, np.floor(values)) else np.unique(values, return_inverse=True)[1]


def is_numeric_column(column: pd.Series[Any]) -> bool:
    """Return whether a column holds real numbers or booleans."""
    from pandas.api.types import is_numeric_dtype

    return bool(is_numeric_dtype(column.dtype)) and column.dtype.kind != "c"


def _reject_missing_values(column: pd.Series[Any], source: str, describe_row: Callable[[int], str], key: str) -> None:
    missing = np.flatnonzero(column.isna().to_numpy())
    if len(missing):
        text = f"has {len(missing)} missing values, the first in {describe_row(int(missing[0]))}"
        raise ScenarioError(f"data.{key}: the column {column.name!r} of {source} {text}; fill them or drop the column")


def _reject_numbers_written_as_text(
    column: pd.Series[Any], source: str, describe_row: Callable[[int], str], key: str, *more: Any
) -> None:
    """Raise ScenarioError if most cells of a DataFrame column are numbers stored as text, such as "1,501".

    To recognize further number formats, pass their regular expressions as extra positional arguments.
    """
    texts = [(row, cell.strip()) for row, cell in enumerate(column.iloc[:_SAMPLE_ROWS]) if isinstance(cell, str)]
    rows = [row for row, cell in texts if any(pattern.fullmatch(cell) for pattern in (_FORMATTED, *more))]
    if len(rows) > min(len(column), _SAMPLE_ROWS) / 2 and not is_loading_saved_scenario():
        text = f"holds numbers that are written as text, first {column.iloc[rows[0]]!r} in {describe_row(rows[0])}"
        advice = "write them as plain numbers, such as 1501.5" + (
            "" if key == "label" else ", or list `features` without it"
        )
        raise ScenarioError(f"data.{key}: the column {column.name!r} of {source} {text}; {advice}")


def convert_decimals_to_floats(frame: pd.DataFrame) -> pd.DataFrame:
    """Return a DataFrame with its `Decimal` columns, which come from Parquet files, converted to floats."""
    converted = {
        name: frame[name].astype(float)
        for name in frame.columns
        if frame[name].dtype == object
        and all(cell is None or isinstance(cell, Decimal) for cell in frame[name])
        and frame[name].notna().any()
    }
    return frame.assign(**converted) if converted else frame


def _find_first_text_cell(column: pd.Series[Any]) -> tuple[int, Any, float]:
    """Return the row and value of a column's first non-numeric cell, and the fraction of cells that are not numeric."""
    from pandas import to_numeric

    wrong = np.flatnonzero((to_numeric(column, errors="coerce").isna() & column.notna()).to_numpy())
    index = int(wrong[0]) if len(wrong) else 0
    return index, column.iloc[index], len(wrong) / max(1, len(column))
