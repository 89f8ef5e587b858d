"""Write a main table as LaTeX, Markdown, CSV, terminal text, JSON for the dashboard, or a DataFrame."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from itertools import groupby
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.analysis.paper_table import escape_latex, escape_markdown, fit_tabular_to_line, format_choices_as_markdown
from fedsim.analysis.results.digits import Digits
from fedsim.analysis.results.main_table import WORSE, Cell, Column, MainTable
from fedsim.analysis.results.measures import UNREACHED
from fedsim.analysis.results.run_set import METHOD, format_key_value, shorten_key
from fedsim.analysis.views.table import TextTable, choose_digits
from fedsim.core import ScenarioError
from fedsim.metrics.csv_escaping import escape_spreadsheet_formula
from fedsim.system.terminal import escape_control_characters

if TYPE_CHECKING:
    import pandas as pd

RANK_TITLE = "Mean rank"


@dataclass(frozen=True)
class CellText:
    """The parts of a cell that every format shows, as in `85.3 ± 1.2* (1/3 diverged)`."""

    mean: str = ""
    spread: str = ""
    mark: str = ""
    note: str = ""
    bold: bool = False

    def join(self, escape: Callable[[str], str] = str, bold: str = "{}") -> str:
        """Return the cell as one line, with `bold` as the format of the best mean."""
        if not self.mean:
            return escape(self.note)
        mean = (bold if self.bold else "{}").format(escape(self.mean))
        spread = f" ± {self.spread}" if self.spread else ""
        return f"{mean}{spread}{escape(self.mark)}" + (f" ({escape(self.note)})" if self.note else "")


def _choose_digits(table: MainTable, column: Column, mean: float) -> Digits:
    if table.options.digits is not None:
        return Digits(table.options.digits)
    if column.measure.target is not None:
        return Digits(1)
    if column.scale == 100:
        return Digits.choose(mean, 100)
    return choose_digits(mean, column.measure.metric)


def describe_problems(cell: Cell) -> str:
    """Return a cell's note, such as "1/3 diverged", or only "diverged" if that is all there is to show."""
    problems = cell.problems
    if not cell.values and len(problems) == 1:
        return next(iter(problems))
    notes = [f"{count}/{cell.expected} {problem}" for problem, count in problems.items() if problem != UNREACHED]
    if problems[UNREACHED]:
        notes.insert(0, f"{len(cell.values) - problems[UNREACHED]}/{cell.expected} reached")
    return ", ".join(notes)


def _format_cell(table: MainTable, column: Column, cell: Cell) -> CellText:
    speedup = f"{cell.speedup:.1f}×" if isfinite(cell.speedup) else ""
    note = ", ".join(filter(None, (speedup, describe_problems(cell))))
    if not cell.values:
        return CellText(note=note)
    digits = _choose_digits(table, column, cell.mean)
    return CellText(
        mean=(">" if cell.problems[UNREACHED] else "") + digits.format(cell.mean),
        spread=digits.format(cell.spread) if isfinite(cell.spread) else "",
        mark=(WORSE if cell.is_worse else "*") * (table.options.marks and cell.is_significant)
        + "†" * bool(cell.stand_in),
        note=note,
        bold=table.options.bold and cell.is_best,
    )


def _format_cells(table: MainTable) -> list[list[CellText]]:
    rows = [
        [_format_cell(table, column, cell) for column, cell in zip(table.columns, row, strict=True)]
        for row in table.cells
    ]
    for row, rank in zip(rows, table.mean_ranks if table.options.rank else (), strict=False):
        row.insert(table.rank_position, CellText(f"{rank:.2f}") if isfinite(rank) else CellText(note="–"))
    return rows


def _list_row_titles(table: MainTable) -> list[str]:
    return ["Method" if key == METHOD else shorten_key(key) for key in table.row_keys]


def _list_column_headings(table: MainTable) -> list[tuple[str, ...]]:
    """Return each column's headings from the outermost to the innermost."""
    names_measure = len(table.measures) > 1 or not table.column_keys
    headings = []
    for column in table.columns:
        settings = [format_key_value(key, value) for key, value in zip(table.column_keys, column.place, strict=True)]
        title = column.measure.title + " (%)" * (column.scale == 100)
        headings.append((*settings, title) if names_measure else tuple(settings))
    if table.options.rank:
        headings.insert(table.rank_position, (*[""] * (len(headings[0]) - 1), RANK_TITLE))
    return headings


def _list_header_rows(table: MainTable) -> Iterator[list[tuple[str, int]]]:
    """Yield each row of the header as (heading, number of columns) pairs."""
    headings = _list_column_headings(table)
    for depth in range(1, len(headings[0]) + 1):
        yield [(prefix[-1], len([*same])) for prefix, same in groupby(heading[:depth] for heading in headings)]


def _list_flat_header(table: MainTable) -> list[str]:
    return [*_list_row_titles(table), *(", ".join(filter(None, parts)) for parts in _list_column_headings(table))]


def format_as_text(table: MainTable) -> str:
    """Return the table for a terminal, with the best means in square brackets."""
    rows = [
        (*place, *(cell.join(bold="[{}]") for cell in cells))
        for place, cells in zip(table.rows, _format_cells(table), strict=True)
    ]
    header, *body = (tuple(" ".join(text.split()) for text in row) for row in (_list_flat_header(table), *rows))
    notes = [note.replace("Bold:", "[ ]:") for note in table.notes[1:]]
    lines = [TextTable(table.notes[0], header, tuple(body)).as_text(), *notes]
    lines += [] if table.prepared.table is None else ["", table.prepared.table.as_text()]
    return escape_control_characters("\n".join(lines) + "\n")


def format_as_markdown(table: MainTable) -> str:
    """Return the table in Markdown, followed by its caption."""
    rule = ["---"] * len(table.row_keys) + ["---:"] * len(_list_column_headings(table))
    rows = [
        [*map(escape_markdown, place), *(cell.join(escape_markdown, "**{}**") for cell in cells)]
        for place, cells in zip(table.rows, _format_cells(table), strict=True)
    ]
    lines = [f"| {' | '.join(cells)} |" for cells in (map(escape_markdown, _list_flat_header(table)), rule, *rows)]
    return (
        "\n".join([*lines, "", escape_markdown(" ".join(table.notes)), *format_choices_as_markdown(table.prepared)])
        + "\n"
    )


def _format_latex_number(text: str) -> str:
    digits, _, power = text.replace(">", "{>}").partition("e")
    return rf"{digits}{{\cdot}}10^{{{int(power)}}}" if power else digits


def _format_latex_mark(mark: str) -> str:
    symbols = mark.replace("†", r"\dagger").replace(WORSE, r"{\scriptscriptstyle\bigtriangledown}")
    return f"$^{{{symbols}}}$"


def _format_latex_cell(cell: CellText, widest_mark: str) -> str:
    if not cell.mean:
        return escape_latex(cell.note)
    text = _format_latex_number(cell.mean)
    text = rf"\mathbf{{{text}}}" if cell.bold else text
    text += rf"{{\scriptstyle\,\pm\,{_format_latex_number(cell.spread)}}}" if cell.spread else ""
    # Each cell leaves room for its column's widest mark, so the numbers stay aligned and clear of the next column.
    mark = rf"\rlap{{{_format_latex_mark(cell.mark)}}}" if cell.mark else ""
    mark += rf"\phantom{{{_format_latex_mark(widest_mark)}}}" if widest_mark else ""
    note = rf"\\\scriptsize({escape_latex(cell.note)})"
    return (
        rf"\begin{{tabular}}[t]{{@{{}}c@{{}}}}${text}${mark}{note}\end{{tabular}}" if cell.note else f"${text}${mark}"
    )


def format_as_latex(table: MainTable) -> str:
    """Return a `tabular` that needs only booktabs. It takes a smaller font if it is wider than the line."""
    stub, header = len(table.row_keys), list(_list_header_rows(table))
    lines = [rf"\begin{{tabular}}{{@{{}}{'l' * stub}{'c' * len(header[-1])}}}", r"\toprule"]
    for spans in header[:-1]:
        cells = [rf"\multicolumn{{{width}}}{{c}}{{{escape_latex(text)}}}" for text, width in spans]
        rules, start = "", stub + 1
        for text, width in spans:
            rules += rf"\cmidrule(lr){{{start}-{start + width - 1}}}" if text else ""
            start += width
        lines += [_join_latex_row([""] * stub + cells), rules]
    titles = [*_list_row_titles(table), *(text for text, _ in header[-1])]
    lines += [_join_latex_row([escape_latex(title) for title in titles]), r"\midrule"]
    previous: Sequence[str] = ()
    body = _format_cells(table)
    marks = [
        max((cell.mark for cell in column), key=lambda mark: (len(mark), WORSE in mark))
        for column in zip(*body, strict=True)
    ]
    for place, row in zip(table.rows, body, strict=True):
        lines += [r"\addlinespace"] * (stub > 1 and bool(previous) and place[0] != previous[0])
        names = ["" if place[: k + 1] == previous[: k + 1] else escape_latex(name) for k, name in enumerate(place)]
        lines.append(_join_latex_row([*names, *map(_format_latex_cell, row, marks)]))
        previous = place
    notes = "".join(f"% {escape_latex(note)}\n" for note in dict.fromkeys((*table.notes, *table.prepared.as_lines())))
    return notes + fit_tabular_to_line([*lines, r"\bottomrule", r"\end{tabular}"])


def _join_latex_row(cells: Sequence[str]) -> str:
    return " & ".join(cells) + r" \\"


def _list_statistics(table: MainTable) -> Iterator[tuple[tuple[str, ...], list[Any]]]:
    """Yield ((column values..., metric, statistic), a value for each row), unrounded."""
    for index, column in enumerate(table.columns):
        cells, measure = [row[index] for row in table.cells], column.measure
        statistics: dict[str, list[Any]] = {"mean": [cell.mean for cell in cells]}
        if table.options.spread != "none":
            statistics[table.options.spread] = [cell.spread for cell in cells]
        statistics["seeds"] = [len(cell.values) for cell in cells]
        statistics["best"] = [cell.is_best for cell in cells]
        statistics["p"] = [cell.p_value for cell in cells]
        statistics["p_holm"] = [cell.p_holm for cell in cells]
        statistics["note"] = [
            describe_problems(cell) or (cell.stand_in and f"own models on {cell.stand_in}") for cell in cells
        ]
        if measure.target is not None:
            statistics["speedup"] = [cell.speedup for cell in cells]
        name = measure.metric if measure.target is None else "rounds_to_target"
        for statistic, values in statistics.items():
            yield (*column.place, name, statistic), values
        if table.options.rank and index + 1 == table.rank_position:
            yield (*[""] * len(table.column_keys), "rank", "mean"), table.mean_ranks


def to_frame(table: MainTable) -> pd.DataFrame:
    """Return the unrounded table. The column levels are the column keys, `metric` and `statistic`."""
    import pandas as pd

    def build_index(labels: Sequence[tuple[str, ...]], names: Sequence[str]) -> pd.Index:
        # With its levels in the table's order, pandas regards the index as sorted and does not warn about lookups.
        codes, levels = zip(*(pd.Index(level).factorize() for level in zip(*labels, strict=True)), strict=True)
        index = pd.MultiIndex(levels=levels, codes=codes, names=list(names))
        return index if len(names) > 1 else index.get_level_values(0)

    statistics = dict(_list_statistics(table))
    frame = pd.DataFrame(dict(enumerate(statistics.values())), index=build_index(table.rows, table.row_keys))
    frame.columns = build_index([*statistics], [*table.column_keys, "metric", "statistic"])
    frame.attrs["notes"] = list(table.notes)
    return frame


def format_as_csv(table: MainTable) -> str:
    """Return the unrounded table as CSV, with column names such as `data.partition.alpha=0.1 test_accuracy mean`."""

    def convert(value: Any) -> Any:
        if isinstance(value, str):
            return escape_spreadsheet_formula(value)
        return value if isfinite(value) else ""

    statistics, file = dict(_list_statistics(table)), io.StringIO()
    names = [
        " ".join(
            [*(f"{key}={value}" for key, value in zip(table.column_keys, name, strict=False) if value), *name[-2:]]
        )
        for name in statistics
    ]
    rows = [[*place, *values] for place, *values in zip(table.rows, *statistics.values(), strict=True)]
    csv.writer(file, lineterminator="\n").writerows(map(convert, row) for row in ([*table.row_keys, *names], *rows))
    return file.getvalue()


def to_json(table: MainTable) -> dict[str, Any]:
    """Return the formatted table and its exports, for the dashboard."""
    rows = zip(table.rows, _format_cells(table), strict=True)
    return {
        "row_titles": _list_row_titles(table),
        "column_keys": list(table.column_keys),
        "header": [[{"text": text, "span": span} for text, span in spans] for spans in _list_header_rows(table)],
        "rows": [{"names": list(place), "cells": [asdict(cell) for cell in cells]} for place, cells in rows],
        "notes": table.notes,
        "tuning": table.prepared.as_json(),
        **{name: FORMATS[name](table) for name in ("latex", "markdown", "csv")},
    }


FORMATS = {"latex": format_as_latex, "markdown": format_as_markdown, "csv": format_as_csv, "text": format_as_text}
_SUFFIXES = {"tex": "latex", "md": "markdown", "txt": "text"}


def choose_format(name: str | None, out: Path | None) -> str:
    """Return the name of the format that was requested, or that the file's extension implies."""
    given = name or ("text" if out is None else out.suffix.lower().removeprefix("."))
    if (chosen := _SUFFIXES.get(given, given)) in FORMATS:
        return chosen
    if name:
        raise ScenarioError(f"--format: must be one of {', '.join(FORMATS)}, got {name!r}")
    raise ScenarioError(f"--out {out}: the file name must end in .tex, .md, .csv or .txt")
