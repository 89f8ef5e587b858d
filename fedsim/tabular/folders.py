"""Find the tables in a folder that has one file for each client."""

from __future__ import annotations

import re
from pathlib import Path

from fedsim.core.wording import join_names_for_message

TABLE_SUFFIX = re.compile(
    r"(?i)\.(csv|tsv|tab|txt|dat|data|log|xlsx|xlsm|json|jsonl|ndjson|parquet|pq)(\.(gz|bz2|xz|zst|zip))?$"
)
_NO_DATA = re.compile(r"(?i)\.|~\$|__MACOSX|(readme|licen[cs]e|thumbs|desktop(?=\.ini))\b")


def list_table_files(folder: Path) -> list[Path]:
    """Return the table files directly in a folder, sorted by name."""
    return [path for path in _list_entries(folder) if TABLE_SUFFIX.search(path.name) and not path.is_dir()]


def _list_entries(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("*") if not _NO_DATA.match(path.name))


def name_client(path: Path) -> str:
    """Return the client that a file's name stands for."""
    return re.sub(r"(?<=.)[_-](train|test)$", "", TABLE_SUFFIX.sub("", path.name))


def describe_other_entries(folder: Path) -> str | None:
    """Return a warning if a folder holds more than tables."""
    others = sorted(path.name for path in {*_list_entries(folder)} - {*list_table_files(folder)})
    return f"not read, because they are no table files: {join_names_for_message(others)}" if others else None
