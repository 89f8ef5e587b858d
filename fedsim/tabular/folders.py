"""Find the tables in a folder that has one file for each client, or the parts of one Parquet table."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import unquote

from fedsim.core.wording import join_names_for_message

TABLE_SUFFIX = re.compile(
    r"(?i)\.(csv|tsv|tab|txt|dat|data|log|xlsx|xlsm|json|jsonl|ndjson|parquet|pq)(\.(gz|bz2|xz|zst|zip))?$"
)
_PARQUET = re.compile(r"(?i)\.(parquet|pq)$")
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
_WRITERS_RECORDS = ("_SUCCESS", "_metadata", "_common_metadata")
_PART = re.compile(r"part[-.]\d+[-.]")
"""The start of the names that Spark, Dask and pyarrow give. A user may also number clients in this way."""
_GENERATED_PART = re.compile(r"part-\d{5}-|[0-9a-f]{32}-\d+\.parquet")
"""The same with a random ID, which no user would write."""
_NO_DATA = re.compile(r"(?i)\.|~\$|__MACOSX|(readme|licen[cs]e|thumbs|desktop(?=\.ini))\b")


def list_table_files(folder: Path) -> list[Path]:
    """Return the table files directly in a folder, sorted by name."""
    return [path for path in _list_entries(folder) if TABLE_SUFFIX.search(path.name) and not path.is_dir()]


def _list_entries(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("*") if not _NO_DATA.match(path.name))


def list_parquet_parts(folder: Path) -> list[Path]:
    """Return the files of a table that pandas, Spark or DuckDB has split into subfolders, or [] for other folders."""
    if list_table_files(folder):
        return []
    return [path for path in _walk_partitions(folder) if _PARQUET.search(path.name)]


def _walk_partitions(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        # Writers keep their own records in _SUCCESS, _temporary and the like.
        if path.name.startswith((".", "_")) and "=" not in path.name:
            continue
        if not path.is_dir():
            yield path
        elif "=" in path.name:
            yield from _walk_partitions(path)


def read_partition(folder: Path, file: Path) -> dict[str, str]:
    """Return the columns that a part's subfolders stand for.

    >>> read_partition(Path("log"), Path("log/site=New%20York/day=4/0.parquet"))
    {'site': 'New York', 'day': '4'}
    """
    pairs = (name.split("=", 1) for name in file.relative_to(folder).parts[:-1])
    return {unquote(key): "" if value == _NULL_PARTITION else unquote(value) for key, value in pairs}


def describe_unread_parts(folder: Path) -> str | None:
    """Return a warning if a partitioned table's folder holds more than its parts and its writer's records."""
    parts = list_parquet_parts(folder)
    read = {path for part in parts for path in (part, *part.parents)}
    entries = (path for parent in read if parent.is_relative_to(folder) for path in _list_entries(parent))
    others = sorted(
        path.relative_to(folder).as_posix()
        for path in entries
        if path not in read and path.name not in _WRITERS_RECORDS
    )
    return f"not read, because they are no parts of the table: {join_names_for_message(others)}" if others else None


def are_named_like_parts(files: Sequence[Path]) -> bool:
    """Return whether the files of a folder may be parts of one table.

    >>> are_named_like_parts([Path("part.0.parquet")]), are_named_like_parts([Path("participant-0.csv")])
    (True, False)
    """
    return all(_PART.match(file.name) or _GENERATED_PART.match(file.name) for file in files)


def are_surely_parts(files: Sequence[Path]) -> bool:
    """Return whether the files of a folder have the names, or the records, that only the writer of a table leaves."""
    has_records = any((files[0].parent / name).is_file() for name in _WRITERS_RECORDS)
    return all(_GENERATED_PART.match(file.name) for file in files) or (has_records and are_named_like_parts(files))


def name_client(path: Path) -> str:
    """Return the client that a file's name stands for."""
    return re.sub(r"(?<=.)[_-](train|test)$", "", TABLE_SUFFIX.sub("", path.name))


def describe_other_entries(folder: Path) -> str | None:
    """Return a warning if a folder holds more than tables."""
    others = sorted(
        {path.name for path in {*_list_entries(folder)} - {*list_table_files(folder)}} - {*_WRITERS_RECORDS}
    )
    return f"not read, because they are no table files: {join_names_for_message(others)}" if others else None
