"""Find and parse the files of `dataset: table`, and keep the latest result."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Literal

from fedsim.core.config.input_files import InputFile, hash_input_file, resolve_path
from fedsim.core.config.saved_scenarios import is_loading_saved_scenario
from fedsim.data.intended_use import allows_unknown_targets
from fedsim.data.partitions.iid import Iid
from fedsim.data.reading.column_parser import TableParser
from fedsim.data.reading.table_columns import ColumnError, ParsedTable
from fedsim.data.reading.table_file import open_table
from fedsim.data.reading.table_folder import FILE_COLUMN, join_table_files, list_table_files
from fedsim.data.reading.table_options import RepeatedTimes, TableOptions
from fedsim.data.reading.table_order import TimeOptions
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatOptions

MAX_CACHED_CELLS = 1 << 24
"""A parsed table with more cells than this is dropped from the cache once a single run has loaded it."""
_is_needed_again: ContextVar[bool] = ContextVar("is_needed_again", default=False)
_last_parsed: dict[str, ParsedTable] = {}
"""A cache of the most recently parsed table, which validation, the warnings and the run all need. The key consists of
the options and the files' hashes."""


def parse_table(config: TableOptions, folder: str) -> ParsedTable:
    """Parse the table files, or return the cached result. Raise ColumnError for any problem."""
    paths = resolve_paths(config, folder)
    members = {key: list_table_files(path) if path.is_dir() else [path] for key, path in paths.items()}
    for key, path in paths.items():
        if not path.exists() or not members[key]:
            kind = "is a folder without tables" if path.is_dir() else "does not exist"
            raise ColumnError(key, f"{path} {kind}; expected a CSV, Excel, JSON, JSON Lines or Parquet file")
    client = find_client_column(config, folder)
    if client == FILE_COLUMN and not isinstance(config.partition, Iid):
        raise ColumnError("partition", f"each file in {paths['path']} is already a client; remove this key")
    id_column = client or config.partition.id_column
    texts = tuple(config.text_columns.values())
    columns = tuple(config.columns) or None
    dialect = TableFormatOptions(config.encoding, config.delimiter, config.sheet, columns, config.quoting, texts)
    features = list_named_features(config) or config.features
    time = TimeOptions(
        list_time_columns(config), config.time_format, config.max_step, config.recording, choose_repeated_times(config)
    )
    options = (
        list_labels(config),
        id_column,
        features,
        config.missing,
        config.rename_labels,
        config.text_columns,
        time if is_series(config) else None,
        is_forecast(config),
        carries_readings(config),
        config.missing_values,
        list_excluded(config),
        has_one_hot_label(config),
        allows_unknown_targets() and config.missing != "drop" and not (config.scale_label or texts),
        _choose_scaling(config),
        list_id_columns(config),
    )
    hashes = [hash_input_file(InputFile(("data", key), "", path)).sha256 for key in paths for path in members[key]]
    identity = repr((members, hashes, dialect, config.decimal, options, is_loading_saved_scenario()))
    table = _last_parsed.get(identity)
    if table is None:
        _last_parsed.clear()
        first, *others = *list_labels(config), *texts
        names = (
            first,
            id_column,
            (*list_named_inputs(config), *others, *time.columns, *filter(None, [time.recording])),
        )
        try:
            files = []
            for key, path in paths.items():
                parts = [open_table(file, *names, dialect, config.decimal) for file in members[key]]
                if path.is_dir():
                    parts = [join_table_files(path, parts, key, adds_names=client == FILE_COLUMN)]
                files += parts
            table = _last_parsed[identity] = TableParser(files, *options).parse()
        except ReadError as error:
            raise _convert_read_error(error, members["path"]) from None
        except ColumnError as error:
            if error.key == "client" and config.client is None:
                raise ColumnError("partition.column", error.message) from None
            raise
    return table


def _choose_scaling(config: TableOptions) -> Literal["channel", "client"] | None:
    if config.normalise is None:
        return None
    return "client" if config.normalise == "client" else "channel"


def uncache_if_large(table: ParsedTable) -> None:
    """Let a large table be freed once its caller is done with it."""
    if len(table.features) * table.num_main_rows > MAX_CACHED_CELLS and not _is_needed_again.get():
        _last_parsed.clear()


@contextmanager
def keeping_parsed_table() -> Iterator[None]:
    """Keep a table of any size, because further runs will split it with other seeds."""
    token = _is_needed_again.set(True)
    try:
        yield
    finally:
        _is_needed_again.reset(token)


def resolve_paths(config: TableOptions, folder: str) -> dict[str, Path]:
    """Return the files or folders by their keys."""
    paths = {"path": config.path, "test_path": config.test_path}
    return {key: resolve_path(path, folder) for key, path in paths.items() if path is not None}


def find_client_column(config: TableOptions, folder: str) -> str | None:
    """Return the column of client IDs, which for a folder is that of the file names."""
    return config.client or (FILE_COLUMN if resolve_path(config.path, folder).is_dir() else None)


def list_labels(config: TableOptions) -> tuple[str, ...]:
    """Return the names or patterns of the label columns."""
    return (config.label,) if isinstance(config.label, str) else tuple(config.label or ())


def list_excluded(config: TableOptions) -> tuple[str, ...]:
    """Return the names or patterns in `exclude`."""
    names = config.exclude
    return (names,) if isinstance(names, str) else tuple(names or ())


def list_id_columns(config: TableOptions) -> tuple[str, ...]:
    """Return the names or patterns in `ids`."""
    return (config.ids,) if isinstance(config.ids, str) else tuple(config.ids or ())


def list_named_inputs(config: TableOptions) -> tuple[str, ...]:
    """Return the names or patterns in `features` and `ids`."""
    return *list_named_features(config), *list_id_columns(config)


def has_one_hot_label(config: TableOptions) -> bool:
    """Return whether the label columns stand for the classes of one label."""
    return config.one_hot_label


def list_named_features(config: TableOptions) -> tuple[str, ...]:
    """Return the names or patterns that `features` lists."""
    return () if config.features is None or config.features == "all" else tuple(config.features)


def list_time_columns(config: TableOptions) -> tuple[str, ...]:
    """Return the columns that `time` names."""
    return (config.time,) if isinstance(config.time, str) else tuple(config.time or ())


def is_series(config: TableOptions) -> bool:
    """Return whether a key declares that the rows follow each other in time."""
    return bool(config.time or config.window or config.recording)


def has_pooled_split(config: TableOptions) -> bool:
    """Return whether the held-out rows are chosen among all rows, instead of client by client."""
    return config.test_rows == "pooled" or config.test_after is not None


def splits_by_time(config: TableOptions) -> bool:
    """Return whether the table's held-out rows are the latest ones."""
    if config.split_by is not None:
        return config.split_by == "time"
    return config.window is not None if config.test_rows == "pooled" else is_series(config)


def choose_repeated_times(config: TableOptions) -> RepeatedTimes:
    """Return `repeated_times`. Windows cannot keep all rows, because each of their steps is one time."""
    return "error" if config.repeated_times == "auto" and config.window is not None else config.repeated_times


def carries_readings(config: TableOptions) -> bool:
    """Return whether gaps are filled with the last reading."""
    return config.window is not None and config.missing == "impute"


def is_forecast(config: TableOptions) -> bool:
    """Return whether the target lies after the rows of its input."""
    return config.window is not None and config.horizon > 0


def _convert_read_error(error: ReadError, main: list[Path]) -> ColumnError:
    """Convert an error from reading a table file into an error that names the scenario option to change."""
    key = error.option or ("path" if error.path in main else "test_path")
    location = f"line {error.line} of {error.path}:" if error.line else str(error.path)
    advice = ""
    if key == "quoting":  # The file may just as well be damaged.
        key = "path" if error.path in main else "test_path"
        advice = "; if quotes are part of the text, set `data.quoting: false`"
    return ColumnError(key, f"{location} {error.message}{advice}")
