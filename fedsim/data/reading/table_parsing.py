"""Open and parse a table's files or frames, and keep the latest result."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from fedsim.core.config.input_files import InputFile, hash_input_file, resolve_path
from fedsim.data.intended_use import allows_unknown_targets
from fedsim.data.partitions.iid import Iid
from fedsim.data.partitions.indices import find_indices
from fedsim.data.reading.column_parser import TableParser
from fedsim.data.reading.table_columns import ColumnError, ParsedTable, find_column
from fedsim.data.reading.table_file import TableFile, open_table
from fedsim.data.reading.table_folder import FILE_COLUMN, join_table_files, list_table_files
from fedsim.data.reading.table_options import FrameTable, RepeatedTimes, TableOptions
from fedsim.data.reading.table_order import TimeOptions, number_combinations
from fedsim.data.table_dates import count_steps, find_dates
from fedsim.tabular.cells import select_columns
from fedsim.tabular.errors import ReadError
from fedsim.tabular.formats import TableFormatOptions

MAX_CACHED_CELLS = 1 << 24
"""A parsed table with more cells than this is dropped from the cache once a single run has loaded it."""
_is_needed_again: ContextVar[bool] = ContextVar("is_needed_again", default=False)
_last_parsed: dict[str, ParsedTable] = {}
"""A cache of the most recently parsed table, which validation, the warnings and the run all need. The key consists of
the options and the files' hashes."""


def parse_table(config: TableOptions, folder: str) -> ParsedTable:
    """Parse the table, or return the cached result. Raise ColumnError for any problem."""
    members = _list_members(config, folder)
    hashes = [hash_input_file(InputFile(("data", key), "", path)).sha256 for key in members for path in members[key]]
    source = members, hashes, _get_dialect(config), config.decimal
    identity = repr((source, _list_parser_options(config, folder)))
    # These keys matter only if the table has dates.
    dated_identity = repr((identity, config.split_by, leaves_split_open(config)))
    cache = config.parsed if isinstance(config, FrameTable) else _last_parsed
    if table := cache.get(identity) or cache.get(dated_identity):
        return table
    cache.clear()
    files = open_files(config, folder)
    ignores_dates = config.time is None and config.split_by == "random"
    with _naming_keys(config, folder):
        dates = () if config.time or ignores_dates else find_dates(files[0], _list_free_columns(config, files[0]))
        found: list[tuple[str, str]] = []
        if dates and splits_by_time(config):
            found += _find_rows_out_of_order(config, files[0], dates, find_client_column(config, folder))
        if files[0].dated_index is not None and not dates and leaves_split_open(config):
            found.append(("split_by", _describe_dated_index(files[0].dated_index)))
        followed = follow_dates(config, dates) if dates and leaves_split_open(config) else config
        options = _list_parser_options(followed, folder)
        try:
            table = TableParser(files, *options).parse()
        except ColumnError as error:
            if followed is not config and error.key == "time":
                raise ColumnError("time", f"{error.message}; {advise_on_found_dates(dates[0])}") from None
            raise
    for key, text in table.ambiguities:
        advice = f"; {advise_on_found_dates(dates[0])}" if followed is not config and key == "time" else ""
        found.append((_name_key(config, key), text + advice))
    table = replace(table, dates=dates, ambiguities=tuple(found))
    has_dates = dates or files[0].dated_index is not None
    cache[dated_identity if has_dates or ignores_dates else identity] = table
    if followed is not config:
        cache[repr((source, options))] = table
    return table


def _describe_dated_index(name: str) -> str:
    key = f"`data.time: {name}`" if name else "`data.split_by: time`, if the rows are in order,"
    return (
        f"the file's index holds dates; set {key} to test on the latest rows, or `data.split_by: random` to ignore them"
    )


def list_ambiguities(config: TableOptions, table: ParsedTable) -> list[tuple[str, str]]:
    """Return (key, message) for each guess about a table for which a new run is refused."""
    found = list(table.ambiguities)
    has_several_clients = table.client is not None and len(table.client.texts or ()) > 1
    lacks_test_clients = has_several_clients and config.test_path is not None and table.test_clients is None
    if config.window is not None and lacks_test_clients:
        advice = f"add the column {config.client!r}" if config.client else "give a folder with a file for each"
        found.append(("test_path", f"names no clients, so a window may span two; {advice}, even if there is only one"))
    return found


def open_files(config: TableOptions, folder: str) -> list[TableFile]:
    """Open the training table, and the test table if there is one. Raise ColumnError if they cannot be read."""
    if isinstance(config, FrameTable):
        return list(config.files)
    client = find_client_column(config, folder)
    members = _list_members(config, folder)
    first, *others = list_named_columns(config)
    id_column = client or config.partition.id_column
    files = []
    with _naming_keys(config, folder):
        for key, path in resolve_paths(config, folder).items():
            parts = [
                open_table(file, first, id_column, others, _get_dialect(config), config.decimal)
                for file in members[key]
            ]
            if path.is_dir():
                parts = [join_table_files(path, parts, key, adds_names=client == FILE_COLUMN)]
            files += parts
    return files


def _list_members(config: TableOptions, folder: str) -> dict[str, list[Path]]:
    paths = {} if isinstance(config, FrameTable) else resolve_paths(config, folder)
    members = {key: list_table_files(path) if path.is_dir() else [path] for key, path in paths.items()}
    for key, path in paths.items():
        if not path.exists() or not members[key]:
            kind = "is a folder without tables" if path.is_dir() else "does not exist"
            raise ColumnError(key, f"{path} {kind}; expected a CSV, Excel, JSON, JSON Lines or Parquet file")
    if paths and find_client_column(config, folder) == FILE_COLUMN and not isinstance(config.partition, Iid):
        raise ColumnError("partition", f"each file in {paths['path']} is already a client; remove this key")
    return members


def _get_dialect(config: TableOptions) -> TableFormatOptions:
    texts = tuple(config.text_columns.values())
    columns = tuple(config.columns) or None
    return TableFormatOptions(config.encoding, config.delimiter, config.sheet, columns, config.quoting, texts)


def _list_parser_options(config: TableOptions, folder: str) -> tuple[Any, ...]:
    time = TimeOptions(
        list_time_columns(config), config.time_format, config.max_step, config.recording, choose_repeated_times(config)
    )
    return (
        list_labels(config),
        find_client_column(config, folder) or config.partition.id_column,
        list_named_features(config) or config.features,
        config.missing,
        config.rename_labels,
        config.text_columns,
        time if is_series(config) else None,
        is_forecast(config),
        carries_readings(config),
        config.missing_values,
        list_excluded(config),
        config.one_hot_label,
        allows_unknown_targets() and config.missing != "drop" and not (config.scale_label or config.text_columns),
        _choose_scaling(config),
        list_id_columns(config),
    )


@contextmanager
def _naming_keys(config: TableOptions, folder: str) -> Iterator[None]:
    """Let an error name the key that the user has written."""
    try:
        yield
    except (ReadError, ColumnError) as raised:
        error = raised
        if isinstance(error, ReadError):
            error = _convert_read_error(error, _list_members(config, folder).get("path", []))
        raise ColumnError(_name_key(config, error.key), error.message) from None


def _name_key(config: TableOptions, key: str) -> str:
    if key == "client" and config.client is None:
        return "partition.column"
    return "dataset" if key in ("path", "test_path") and isinstance(config, FrameTable) else key


def _list_free_columns(config: TableOptions, file: TableFile) -> list[int]:
    roles = config.client, config.partition.id_column, config.recording, *config.text_columns.values()
    taken = {index for name in (*list_labels(config), *roles) if name for index in select_columns(file.names, name)}
    return [index for index in range(len(file.names)) if index not in taken]


def leaves_split_open(config: TableOptions) -> bool:
    """Return whether no key says which rows are the test set."""
    has_test_set = config.test_path is not None or find_indices(config.partition) is not None
    return config.split_by is None and not (is_series(config) or has_pooled_split(config) or has_test_set)


def follow_dates(config: TableOptions, dates: tuple[tuple[str, ...], ...]) -> TableOptions:
    """Return the keys with the `time` that `find_dates` has found. Raise ColumnError if it found several."""
    if len(dates) > 1:
        problem = f"the columns {' and '.join(repr(names[0]) for names in dates)} hold dates or times"
        advice = f"name the one that says when a row was recorded, as in `data.time: {dates[0][0]}`"
        raise ColumnError("time", f"{problem}; {advice}, or set `data.split_by: random`")
    # The user has chosen the rows of a test file.
    return replace(config, time=dates[0], test_rows=config.test_rows if config.test_path is None else "per_client")


def spell_time_key(names: tuple[str, ...]) -> str:
    """Return the key `time` with these columns, for a message."""
    return f"`data.time: {names[0] if len(names) == 1 else list(names)}`"


def advise_on_found_dates(names: tuple[str, ...]) -> str:
    """Return what to add to an error about a column of dates that no key names."""
    return f"a key for these dates also needs {spell_time_key(names)}, and `data.split_by: random` ignores them"


def _find_rows_out_of_order(
    config: TableOptions, file: TableFile, dates: tuple[tuple[str, ...], ...], client: str | None
) -> Iterator[tuple[str, str]]:
    """Yield a problem if the dates contradict the order of the rows."""
    groups = {"client": client or config.partition.id_column, "recording": config.recording}
    codes = [file.column(find_column(file, name, key)).cells.factorize()[1] for key, name in groups.items() if name]
    recordings = number_combinations(np.zeros(file.num_rows, np.int64), *codes)
    counts = (count_steps(file.column(file.names.index(names[0])), recordings) for names in dates)
    # `split_by: time` vouches for times that start again, but not for a file that runs backward.
    if all(falls >= (10 * max(1, rises) if config.split_by else 1) for rises, falls in counts):
        advice = "" if config.split_by else ", or `data.split_by: time` if the earliest row comes first"
        problem = f"the rows are not in the order of the dates in {dates[0][0]!r}"
        yield "time", f"{problem}; set {spell_time_key(dates[0])} to sort them{advice}"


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


def list_named_columns(config: TableOptions) -> tuple[str, ...]:
    """Return the names or patterns of all columns that have a role, the label first."""
    others = *list_time_columns(config), config.recording, config.client, config.partition.id_column
    return *list_labels(config), *config.text_columns.values(), *list_named_inputs(config), *filter(None, others)


def name_table(config: TableOptions, folder: str) -> str:
    """Return what messages call the training table."""
    return str(config.path if isinstance(config, FrameTable) else resolve_path(config.path, folder))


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
    if config.window is not None and config.repeated_times in ("auto", "ordered"):
        return "error"
    # Only a split client by client can part the rows of one time.
    if config.repeated_times == "auto" and (has_pooled_split(config) or not splits_by_time(config)):
        return "ordered"
    return config.repeated_times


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
