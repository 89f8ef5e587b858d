"""Say what each column of a table holds, and which role it has."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np

from fedsim.core.wording import count_noun
from fedsim.data.reading.table_options import TableOptions

if TYPE_CHECKING:
    from fedsim.data.reading.table_file import TableColumn

Kind = Literal["empty", "whole numbers", "numbers", "numbers and text", "dates", "text"]


@dataclass(frozen=True)
class ColumnContent:
    """The type of a column, its number of distinct values, and the share of its cells that are missing."""

    kind: Kind
    distinct: int
    gaps: float

    def describe_type(self) -> str:
        """Return the type, with the number of values of a text."""
        return f"{self.kind}, {count_noun(self.distinct, 'value')}" if "text" in self.kind else self.kind


def survey_column(column: TableColumn, dates: Collection[str] = ()) -> ColumnContent:
    """Return what a column holds. `dates` names the columns that are known to hold dates."""
    numbers = column.values[~np.isnan(column.values)]
    if not column.is_text.any():
        gaps = 1 - len(numbers) / len(column.values)
        if not len(numbers):
            return ColumnContent("empty", 0, gaps)
        is_whole = np.array_equal(numbers, np.floor(numbers))
        return ColumnContent("whole numbers" if is_whole else "numbers", len(np.unique(numbers)), gaps)
    texts, codes = column.cells.factorize()
    # Among texts, a word such as None is a category.
    is_gap = np.array([text.strip() in ("", "?") for text in texts])
    kind: Kind = "numbers and text" if len(numbers) else "text"
    return ColumnContent("dates" if column.name in dates else kind, int((~is_gap).sum()), float(is_gap[codes].mean()))


def describe_columns(
    config: TableOptions, folder: str, encoded: Collection[str], reasons: Mapping[str, str]
) -> Iterator[tuple[str, str, str, str]]:
    """Yield each column's name, share of gaps, type and role.

    `encoded` names the columns that reach the model, and `reasons` overrules the reader's for not using others.
    """
    from fedsim.data.reading.table_codes import blank_codes, list_codes
    from fedsim.data.reading.table_columns import FILE_COLUMN
    from fedsim.data.reading.table_parsing import leaves_split_open, list_time_columns, open_files, parse_table
    from fedsim.data.table_dates import find_dates
    from fedsim.tabular.cells import find_matching_columns
    from fedsim.tabular.errors import ReadError

    table = parse_table(config, folder)
    file = open_files(config, folder)[0]
    dates = {name for names in find_dates(file, range(len(file.names))) for name in names}
    found = table.dates[0] if table.dates and leaves_split_open(config) else ()
    features = [one for one in table.features if one.name in encoded]
    roles = {
        "label": table.label_columns,
        "client" if config.client else "domain": [config.client or config.partition.id_column],
        "time": list_time_columns(config) or found,
        "recording": [config.recording],
        "text" if config.text_columns else "feature": [one.name for one in features if not one.is_id],
        "embedded ID": [one.name for one in features if one.is_id],
    }
    by_column: dict[int, list[str]] = {}
    for role, names in roles.items():
        for index in (index for name in filter(None, names) for index in find_matching_columns(file.names, name)):
            by_column.setdefault(index, []).append(role)
    reasons = {one.name: "no training value" for one in table.features} | {**table.dropped_columns, **reasons}
    for index, name in enumerate(file.names):
        if name == FILE_COLUMN:
            continue
        role = ", ".join(by_column.get(index, ())) or f"unused ({reasons.get(name, 'empty')})"
        try:
            column = blank_codes(file.column(index), list_codes(config.missing_values, name) or ())
        except ReadError:
            yield name, "", "unreadable", role
            continue
        content = survey_column(column, dates)
        yield name, _format_share(content.gaps), content.describe_type(), role


def _format_share(share: float) -> str:
    return "<1%" if 0 < share < 0.01 else f"{share:.0%}"
