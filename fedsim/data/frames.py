"""Open the pandas frames of a custom dataset as a table, which from there on is read like a file."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.core.errors import raise_first_problem
from fedsim.core.wording import join_names_for_message
from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions import IID
from fedsim.data.partitions.domains import find_domains
from fedsim.data.partitions.natural import Natural
from fedsim.data.reading.dataset_to_arrays import DEFAULT_LABEL_COLUMNS, convert_to_array
from fedsim.data.reading.table_options import FrameTable, TableOptions
from fedsim.plugins.dataset_hash import is_array, is_dataframe
from fedsim.plugins.errors import InvalidPluginError

if TYPE_CHECKING:
    import pandas as pd

    Frames = pd.DataFrame | list[pd.DataFrame | None]
    """One frame, or one for each client. A client may lack a test frame."""

log = logging.getLogger(__name__)

_FILE_KEYS = ("dataset", "path", "test_path", "columns", "delimiter", "quoting", "encoding", "sheet")
FRAME_KEYS = tuple(option.name for option in fields(TableOptions) if option.name not in _FILE_KEYS)
"""The keys of a table that do not describe its file."""
TARGET_COLUMN = "the targets"
"""The column that is added to a frame whose targets are a separate array."""
_INDEX_COLUMN = "(index)"


def find_frames(data: Any) -> tuple[Frames, Frames | None] | None:
    """Return the training and the test frames of a custom dataset, or None if it does not consist of frames."""
    if is_dataframe(data):
        return data, None
    if isinstance(data, Mapping) and "train" in data and "x" not in data:
        return find_frames(data["train"]) if data.get("test") is None else _find_pair(data["train"], data["test"])
    if isinstance(data, tuple) and len(data) in (2, 4):
        if all(map(is_dataframe, data[::2])) and all(map(_are_targets, data[1::2])):
            train, *test = map(_add_targets, data[::2], data[1::2])
            return train, test[0] if test else None
        return _find_pair(*data) if len(data) == 2 else None
    if not isinstance(data, list) or not data:
        return None
    trains: list[Any] = []
    tests: list[Any] = []
    for client, entry in enumerate(data):
        found = find_frames(entry)
        if found is None or any(isinstance(part, list) for part in found):
            return None
        if not len(found[0]):
            raise InvalidPluginError(f"client {client} has no examples; leave it out of the list")
        trains.append(found[0])
        tests.append(found[1])
    return trains, None if all(test is None for test in tests) else tests


def _find_pair(first: Any, second: Any) -> tuple[Frames, Frames] | None:
    train = find_frames(first)
    test = train and find_frames(second)
    if train is None or test is None or train[1] is not None or test[1] is not None:
        return None
    return train[0], test[0]


def _are_targets(value: Any) -> bool:
    return is_array(value) or (isinstance(value, list) and find_frames(value) is None)


def _add_targets(frame: pd.DataFrame, y: Any) -> pd.DataFrame:
    targets = convert_to_array("y", y)
    if targets.shape != (len(frame),):
        problem = f"the frame has {len(frame)} rows and needs one target per row"
        raise InvalidPluginError(f"{problem}, but y has shape {targets.shape}")
    return frame.assign(**{TARGET_COLUMN: targets})


def open_frames(train: Frames, test: Frames | None, keys: Mapping[str, Any]) -> FrameTable:
    """Return the frames with their `FRAME_KEYS` as a table, which has passed the checks that validation gives a file.

    Raises
    ------
    InvalidPluginError : the frames do not fit together, or have no label.
    ScenarioError : the keys contradict each other, or the columns cannot be used.
    """
    from fedsim.data.reading.table_checks import find_file_problems, find_option_problems
    from fedsim.data.reading.table_columns import FILE_COLUMN
    from fedsim.data.reading.table_file import open_frame
    from fedsim.data.reading.table_parsing import list_named_columns

    test_path = None if test is None else "the test frame"
    config = FrameTable(dataset="frame", path="the frame", test_path=test_path, **keys)
    if isinstance(train, list):
        config = replace(config, client=FILE_COLUMN)
    # The clients of a list are numbered by position, so they match only those of an equally long list.
    has_test_clients = isinstance(train, list) and isinstance(test, list) and len(train) == len(test)
    frames = {config.path: _join(train, config, FILE_COLUMN)}
    if test is not None and test_path is not None:
        frames[test_path] = _join(test, config, FILE_COLUMN if has_test_clients else None)
    if isinstance(config.partition, Natural):
        config = replace(config, partition=IID, client=config.client or config.partition.column)
    elif (domains := find_domains(config.partition)) and config.client is not None:
        if domains.column not in frames[config.path]:
            frames = {name: frame.rename(columns={config.client: domains.column}) for name, frame in frames.items()}
            config = replace(config, client=None)
        elif config.client == domains.column:
            config = replace(config, client=None)
    config = replace(config, label=_choose_label(config, list(frames[config.path].columns)))
    raise_first_problem("data", find_option_problems(config))
    wanted = list_named_columns(config)
    files = (open_frame(frame, wanted, Path(name), config.decimal, parses_text=True) for name, frame in frames.items())
    config = replace(config, files=tuple(files))
    raise_first_problem("data", find_file_problems(config, "."))
    return config


def _join(frames: Frames, config: FrameTable, client_column: str | None) -> pd.DataFrame:
    """Return one frame. Each row of a list gets its frame's position in `client_column`."""
    import pandas as pd

    if not isinstance(frames, list):
        return _expose_dates(frames.rename(columns=str))
    parts = {client: _join(frame, config, None) for client, frame in enumerate(frames) if frame is not None}
    first = next(iter(parts.values()))
    for client, part in parts.items():
        if not isinstance(config.features, tuple) and (other := set(part.columns) ^ set(first.columns)):
            problem = f"client {client} and the first frame have different columns"
            advice = "list the columns to use in `features`"
            raise InvalidPluginError(f"{problem}: {join_names_for_message(sorted(other))} is not in both; {advice}")
    if client_column is not None:
        parts = {client: part.assign(**{client_column: client}) for client, part in parts.items()}
    return pd.concat(parts.values(), join="inner")


def _expose_dates(frame: pd.DataFrame) -> pd.DataFrame:
    """Copy the dates in the index to a column."""
    import pandas as pd

    for level, name in enumerate(frame.index.names):
        values = frame.index.get_level_values(level)
        if isinstance(values, pd.PeriodIndex):
            values = values.to_timestamp()
        if isinstance(values, pd.DatetimeIndex) and str(name) not in frame.columns:
            frame = frame.assign(**{_INDEX_COLUMN if name is None else str(name): values})
    return frame


def _choose_label(config: FrameTable, names: list[str]) -> str | tuple[str, ...] | None:
    if TARGET_COLUMN in names:
        if config.label is not None:
            raise InvalidPluginError("the targets are given beside the frame; remove them, or remove `label`")
        return TARGET_COLUMN
    if config.label is not None or config.text_columns:
        return config.label
    for name in DEFAULT_LABEL_COLUMNS:
        if name in names:
            return name
    advice = f"its columns are {join_names_for_message(names)}"
    raise InvalidPluginError(f"a frame needs `label`, the column to predict; {advice}")


def load_frames(
    config: TableOptions, seed: int, folder: str, answers: str | None, validation: float | None
) -> Partitioned:
    """Call `load_table`, and log the warnings that validation gives for a file."""
    from fedsim.data.reading.table_checks import find_split_warnings, find_unscaled_pixels
    from fedsim.data.reading.table_loading import load_table

    def warn(config: TableOptions, table: Any, split: Partitioned) -> None:
        for key, text in (*table.warnings, *find_split_warnings(config, table, split)):
            if text not in table.announced:
                table.announced.add(text)
                log.warning("data.%s: warning: %s", key, text)

    return load_table(config, seed, folder, answers, validation, warn).add_ambiguities(
        find_unscaled_pixels(config, ".")
    )
