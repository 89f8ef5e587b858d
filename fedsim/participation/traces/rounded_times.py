"""Notice Unix times that a spreadsheet has saved with few digits, as in 1.44408E+09."""

from __future__ import annotations

import re

import numpy as np

from fedsim.core import Problem
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.traces.table import LogFile, LogTable

_SHORT_UNIX_TIME = re.compile(r"(?i)[12]([.,]\d{0,6})?e\+?0*(9|12|15|18)")
"""At most seven digits, in s, ms, us or ns. The last digit then stands for 1,000 seconds or more."""
_SAMPLE_ROWS = 20
_REMEDY = "use the original file, or save it from there again with the times formatted as whole numbers"


def find_rounded_times(
    table: LogTable, devices: Ids, start: Vector, end: Vector | None
) -> tuple[Problem | None, str | None]:
    """Return an error if rounding has merged most times of a file, and a warning if it may have changed any."""
    role = "time" if "time" in table.roles else "start"
    doubt = None
    for file, stop in zip(table.files, table.origins.ends.tolist(), strict=True):
        if not (example := _find_short_time(file, role)):
            continue
        count = len(file.cells.lines)
        rows = slice(stop - count, stop)
        cause = f"times such as {example} in {table.origins.describe(rows.start)} have few digits"
        doubt = doubt or f"{cause}; if a spreadsheet has rounded them, {_REMEDY}"
        # Exact times may be this short too, but they do not coincide.
        if end is None:
            merged = count - np.unique([devices[rows], start[rows]], axis=1).shape[1]
            effect = f"{merged:,} of {count:,} rows repeat a time of their device"
        else:
            merged = int(np.count_nonzero(start[rows] == end[rows]))
            effect = f"{merged:,} of {count:,} sessions have no length"
        if 2 * merged > count:
            text = f"times such as {example} have been rounded, as spreadsheets do, so {effect}; {_REMEDY}"
            return table.origins.build_problem(rows.start, table.get_name(role), text), doubt
    return None, doubt


def _find_short_time(file: LogFile, role: str) -> str | None:
    """Return a file's first time if all its times are short. One long time shows that only zeros were left out."""
    index, *other_parts = file.roles[role]
    if other_parts:
        return None
    column = file.cells.columns[index]
    for cells in (column.head(_SAMPLE_ROWS), column):
        written = [cell.strip() for cell in cells.select(r"\d").tolist()]
        if not written or not all(map(_SHORT_UNIX_TIME.fullmatch, written)):
            return None
    return written[0]
