"""Join a time that is written in several columns, such as a date and a time of day."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from fedsim.tabular.table_column import TableColumn

_PARTS = {
    "%Y": "year|yr|yyyy|yy",
    "%m": "month|mon|mo",
    "%d": "day|dy|dd",
    "%j": "doy|dayofyear",
    "%H": "hour|hr|hh",
    "%M": "minute|min",
    "%S": "second|sec|ss",
}
"""The names of columns that hold one part of a time."""


def join_time_columns(columns: Sequence[TableColumn], format: str | None) -> tuple[Any, str | None]:
    """Join each row's cells with spaces. Without a format, names such as `year` and `month` give one."""
    import pyarrow.compute as pc

    codes = [_name_part(column.name) for column in columns]
    if format is None and all(codes):
        columns = sorted(columns, key=lambda column: [*_PARTS].index(_name_part(column.name)))
        codes.sort(key=[*_PARTS].index)
    parts = []
    for column in columns:
        cells = pc.utf8_trim_whitespace(column.cells.to_arrow())
        # Typed files add midnight to a date, and may hold a year as 2024.0.
        parts.append(pc.replace_substring_regex(cells, r"^(\d+)[.,]0$|^(\S+)[ T]00:00:00$", r"\1\2"))
    if format is None:
        # As a number, the time of day 0030 has lost its zeros.
        if codes[-1] in ("", "%H") and (largest := np.fmax.reduce(columns[-1].values)) >= 100:
            padded = pc.utf8_lpad(parts[-1], 4 if largest <= 2400 else 6, "0")
            parts[-1] = pc.if_else(pc.equal(parts[-1], ""), "", padded)
        format = _build_format(columns, codes)
    # A date without its hour must not be read as midnight.
    parts = [pc.if_else(pc.equal(part, ""), "?", part) for part in parts]
    return pc.binary_join_element_wise(*parts, " "), format


def _name_part(name: str) -> str:
    letters = re.sub(r"[\W_]", "", name.lower())
    return next((code for code, names in _PARTS.items() if re.fullmatch(names, letters)), "")


def _build_format(columns: Sequence[TableColumn], codes: Sequence[str]) -> str | None:
    """Return the format of the first columns if they are the parts of a date. Any time of day may follow it."""
    date = []
    for column, code in zip(columns, codes, strict=True):
        is_text = column.is_text.mean() > 0.5
        if code not in ("%Y", "%m", "%d", "%j") or (is_text and code != "%m"):
            break
        if code == "%Y" and np.fmax.reduce(column.values) < 100:
            code = "%y"
        elif code == "%d" and "%m" not in codes:
            code = "%j"
        date.append("%b" if is_text else code)
    if codes[0] == "%H" and all(codes):
        return " ".join(codes)
    has_day = "%j" in date or ("%d" in date and len(date) > 2) or (all(codes) and "%d" in date)
    # In [day, mm, year] or [day, hour], the names do not tell the whole date.
    return " ".join(date) if len(date) > 1 and (has_day or len(date) == len(codes)) else None
