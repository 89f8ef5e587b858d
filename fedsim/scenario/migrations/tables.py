"""Release 0.13 guessed a table's split, IDs and classes by other rules. Today keys say what it chose."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields
from functools import reduce
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.errors import ScenarioError
from fedsim.scenario.migrations.stored_run import StoredRun

if TYPE_CHECKING:
    from fedsim.core.contracts import Vector
    from fedsim.data.reading.table_file import TableFile

_TIME_NAME = re.compile(
    r"(?i:(^|[\s_.-])(timestamp|datetime|date|time|ts|unix|unixtime)($|[\s_.(-]))|[a-z](Time|Timestamp|Date|At|_at)$|^t$"
)
_TIME_TEXT = re.compile(r"\d+[-/. ]\w+[-/. ]\d|\d\d?:\d\d|\d{4}[-/]\d\d?\b|[A-Za-z]+ \d\d?, \d")
_DATE_PARTS = "year", "month", "day", "hour", "minute", "second"
_SEARCHED_ROWS = 5000
_SEARCHED_COLUMNS = 20


def keep_guessed_split(scenario: dict[str, Any], stored: StoredRun) -> None:
    """A table that rose with a column of dates, or of numbers named like a time, was tested on its last rows."""
    data = scenario["data"]
    if data["dataset"] != "table" or any(map(data.get, ("split_by", "time", "window", "recording"))):
        return
    has_test_set = data.get("test_path") or "'indices'" in str(data.get("partition"))
    draws_rows = not has_test_set or scenario.get("validation") or data.get("test_per_client")
    if not draws_rows or not (paths := stored.find_inputs("data.path")):
        return
    from fedsim.data.reading.table_options import TableOptions
    from fedsim.data.reading.table_parsing import find_client_column, open_files
    from fedsim.data.table_dates import find_dates
    from fedsim.tabular.cells import select_columns

    names = {option.name for option in fields(TableOptions)} - {"path", "test_path", "partition"}
    keys: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in data.items() if name in names
    }
    is_folder = paths[0].name != re.split(r"[/\\]", data["path"].rstrip("/"))[-1] and not paths[0].is_dir()
    config = TableOptions(path=str(paths[0].parent if is_folder else paths[0]), **keys)
    record = stored.read_preprocessing()
    numbers = {one["column"] for one in record.get("features") or () if one["categories"] is None}
    # A run whose table cannot be read still predicts.
    with suppress(ScenarioError):
        file = open_files(config, ".")[0]
        client = find_client_column(config, ".") or (data.get("partition") or {}).get("column")
        clients = select_columns(file.names, client) if client else []
        labels = [index for name in np.ravel(data.get("label") or []) for index in select_columns(file.names, name)]
        others = [index for index in range(len(file.names)) if index not in (*labels, *clients)]
        owners = file.column(clients[0]).cells.factorize()[1] if clients else np.zeros(file.num_rows)
        if any(_is_sorted(times, owners[:_SEARCHED_ROWS]) for times in _list_possible_times(file, others, numbers)):
            data["split_by"] = "time"
        elif find_dates(file, others):
            data["split_by"] = "random"


def _is_sorted(times: Vector, owners: Any) -> bool:
    order = np.argsort(owners, kind="stable")
    steps = np.diff(np.where(np.isinf(times), np.nan, times)[order])[np.diff(owners[order]) == 0]
    return bool((steps > 0).sum() >= 10 * max(1, (steps < 0).sum()))


def _list_possible_times(file: TableFile, candidates: list[int], numbers: set[str]) -> Iterator[Vector]:
    named = [index for index in candidates if _TIME_NAME.search(file.names[index])]
    others = [index for index in candidates if file.names[index] not in numbers]
    for index in dict.fromkeys([*named, *others[:_SEARCHED_COLUMNS]]):
        with suppress(ScenarioError):
            column = file.column(index)
            if column.is_text[0] and _TIME_TEXT.match(column.cells.take([0])[0].strip()):
                from fedsim.tabular.times import list_readings

                yield from list_readings(column.cells.head(_SEARCHED_ROWS).to_arrow())
            elif index in named:
                yield column.values[:_SEARCHED_ROWS]
    by_name = {file.names[index].lower(): index for index in candidates}
    if by_name.keys() >= {*_DATE_PARTS[:3]}:
        parts = (file.column(by_name[name]).values[:_SEARCHED_ROWS] for name in _DATE_PARTS if name in by_name)
        yield reduce(lambda earlier, part: 100 * earlier + part, parts)


def keep_order_of_equal_times(scenario: dict[str, Any], stored: StoredRun) -> None:
    """The rows of one time stayed in the order of the file."""
    data = scenario["data"]
    if data["dataset"] != "table" or not data.get("time") or data.get("repeated_times", "auto") != "auto":
        return
    is_pooled = data.get("test_rows") == "pooled" or data.get("test_after") is not None
    if not (data.get("window") or is_pooled or data.get("split_by") == "random"):
        data["repeated_times"] = "ordered"


def keep_numeric_ids(scenario: dict[str, Any], stored: StoredRun) -> None:
    """A column such as `product_id` was a quantity."""
    data = scenario["data"]
    if "features" not in data or data.get("text") or data.get("prompt"):
        return
    features = stored.read_preprocessing().get("features") or ()
    numbers = [one["column"] for one in features if one["categories"] is None and "id" in one["column"].lower()]
    if numbers:
        from fedsim.data.reading.revealed_labels import is_named_like_an_id

        listed = data["features"] if isinstance(data["features"], list) else ()
        if any(is_named_like_an_id(name) and name not in listed for name in numbers):
            data["features"] = [one["column"] for one in features]


def keep_guessed_task(scenario: dict[str, Any], stored: StoredRun) -> None:
    """Many whole numbers were classes if they left few gaps, and a frame's floats were never classes."""
    task = scenario.get("task") or {}
    record = stored.read_preprocessing()
    model = record.get("model")
    if task.get("loss") or not model or model["target_shape"] or len(model["input_shape"]) != 1 or model["tokens"]:
        return
    classes = record.get("classes") or []
    name = scenario["data"]["dataset"]
    is_users = name in ("table", "npz") or "lazy" in scenario["data"] or ":" in name
    if is_users and len(classes) > 20 and not isinstance(classes[0], str):
        scenario["task"] = task | {"loss": {"kind": "cross_entropy"}}
    elif is_frame(record) and not classes and scenario["model"]["name"] != "linear-regression":
        scenario["task"] = task | {"loss": {"kind": "mse"}}


def is_frame(record: dict[str, Any]) -> bool:
    """Return whether a preprocessing.json of release 0.13 or earlier describes a frame or a Hugging Face dataset."""
    return bool(record.get("features")) and record.get("label") is None
