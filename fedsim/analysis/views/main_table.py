"""The table of `fedsim table`: rounded as a `Table`, and unrounded as a DataFrame."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import isfinite
from typing import TYPE_CHECKING, Any

from fedsim.analysis.results.digits import Digits, choose_digits
from fedsim.analysis.results.grouped import mark_if_told
from fedsim.analysis.results.main_table import MARKS, Cell, Column, MainTable
from fedsim.analysis.results.measures import UNREACHED, Measure
from fedsim.analysis.results.run_set import METHOD, format_key_value, shorten_key
from fedsim.analysis.views.cells import CellText
from fedsim.analysis.views.table import Table
from fedsim.analysis.views.tuning import build_choices_table
from fedsim.metrics.measured.time import VIRTUAL_S
from fedsim.metrics.time_units import TimeUnit, choose_time_unit

if TYPE_CHECKING:
    import pandas as pd

RANK_TITLE = "Mean rank"


def _choose_digits(table: MainTable, column: Column, mean: float) -> Digits:
    if table.options.digits is not None:
        return Digits(table.options.digits)
    if column.measure.cost is not None:
        return Digits.choose(mean)
    if column.measure.target is not None:
        return Digits(1)
    if column.scale == 100:
        return Digits.choose(mean, 100)
    return choose_digits(mean, column.measure.runs.catalog.define(column.measure.metric))


def describe_problems(cell: Cell) -> str:
    """Return a cell's note, such as "1/3 diverged", or only "diverged" if that is all there is to show."""
    problems = cell.problems
    if not cell.values and len(problems) == 1:
        return next(iter(problems))
    notes = [f"{count}/{cell.expected} {problem}" for problem, count in problems.items() if problem != UNREACHED]
    if problems[UNREACHED]:
        notes.insert(0, f"{len(cell.values) - problems[UNREACHED]}/{cell.expected} reached")
    if cell.exploding:
        notes.append(f"{cell.exploding}/{cell.expected} exploding")
    return ", ".join(notes)


def _choose_unit(table: MainTable, measure: Measure) -> TimeUnit:
    """Return one unit for all columns of a simulated time. Any other number stays as it is."""
    shown = measure.metric if measure.target is None else measure.cost
    places = [k for k, column in enumerate(table.columns) if shown == VIRTUAL_S and column.measure == measure]
    return choose_time_unit(row[k].mean for row in table.cells for k in places)


def _format_cell(table: MainTable, column: Column, cell: Cell, unit: TimeUnit) -> CellText:
    speedup = f"{cell.speedup:.1f}×" if isfinite(cell.speedup) else ""
    notes = [*filter(None, (speedup, describe_problems(cell)))]
    if not cell.values:
        return CellText(note=", ".join(notes))
    mean = cell.mean / unit.seconds
    digits = _choose_digits(table, column, mean)
    mark = ""
    if table.options.marks and cell.decision:
        mark = MARKS.get(cell.decision.outcome, "")
    if cell.stand_in:
        mark += "†"
    return CellText(
        mean=(">" if cell.problems[UNREACHED] else "") + digits.format(mean),
        spread=digits.format(cell.spread / unit.seconds) if isfinite(cell.spread) else "",
        mark=mark,
        note=", ".join([*notes, *cell.own_marks]),
        bold=table.options.is_bold(cell),
    )


def tabulate(table: MainTable) -> Table:
    """Round the statistics, and name the rows and columns."""
    names_measure = len(table.measures) > 1 or not table.column_keys
    columns: list[tuple[list[str], Sequence[str | CellText]]] = []
    units = {measure: _choose_unit(table, measure) for measure in table.measures}
    title = table.notes[0]
    # The sentence may begin with a title, in a capital letter.
    for measure, unit in units.items():
        title = title.replace(measure.title[1:], unit.rename(measure.title[1:]))
    for index, column in enumerate(table.columns):
        unit = units[column.measure]
        headings = [*map(format_key_value, table.column_keys, column.place)]
        if names_measure:
            headings.append(f"{column.measure.title} (%)" if column.scale == 100 else unit.rename(column.measure.title))
        columns.append((headings, [_format_cell(table, column, row[index], unit) for row in table.cells]))
    blank = [""] * (len(headings) - 1)
    if table.options.rank:
        ranks = [CellText(f"{rank:.2f}") if isfinite(rank) else CellText(note="–") for rank in table.mean_ranks]
        columns.insert(table.rank_position, ([*blank, RANK_TITLE], ranks))
    for index, key in enumerate(table.row_keys):
        heading = "Method" if key == METHOD else shorten_key(key)
        values = [row[index] for row in table.rows]
        if key == METHOD:
            methods = {name: one for results in table.settings.values() for name, one in results.methods.items()}
            values = [mark_if_told(methods[name], name) if name in methods else name for name in values]
        columns.insert(index, ([*blank, heading], values))
    in_percent = {column.measure.metric for column in table.columns if column.scale == 100}
    return Table(
        title=title,
        header=tuple(headings[-1] for headings, _ in columns),
        rows=tuple(zip(*(cells for _, cells in columns), strict=True)),
        notes=tuple(table.notes[1:]),
        stub=len(table.row_keys),
        outer=tuple(tuple(headings[:-1]) for headings, _ in columns),
        appendix=build_choices_table(table.settings, in_percent=in_percent),
    )


def _list_statistics(table: MainTable, *, with_marks: bool) -> Iterator[tuple[tuple[str, ...], list[Any]]]:
    """Yield ((column values..., metric, statistic), a value for each row), unrounded."""
    marks: dict[tuple[str, ...], list[Any]] = {}
    for index, column in enumerate(table.columns):
        cells = [row[index] for row in table.cells]
        measure = column.measure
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
        if measure.target is not None and measure.cost is None:
            statistics["speedup"] = [cell.speedup for cell in cells]
        name = measure.metric if measure.target is None else f"{measure.cost or 'rounds'}_to_target"
        for statistic, values in statistics.items():
            yield (*column.place, name, statistic), values
        for mark in sorted({mark for cell in cells for mark in cell.marks}):
            marks[*column.place, name, mark] = [cell.marks.get(mark, "") for cell in cells]
        if table.options.bold == "unbeaten" and not column.is_extra:
            marks[*column.place, name, "unbeaten"] = [cell.is_unbeaten for cell in cells]
        if table.options.rank and index + 1 == table.rank_position:
            yield (*[""] * len(table.column_keys), "rank", "mean"), table.mean_ranks
    # They come last, where they move no other column.
    if with_marks:
        yield from marks.items()


def to_frame(table: MainTable, *, with_marks: bool = False) -> pd.DataFrame:
    """Return the unrounded table. The column levels are the column keys, `metric` and `statistic`."""
    import pandas as pd

    def build_index(labels: Sequence[tuple[str, ...]], names: Sequence[str]) -> pd.Index:
        # With its levels in the table's order, pandas regards the index as sorted and does not warn about lookups.
        codes, levels = zip(*(pd.Index(level).factorize() for level in zip(*labels, strict=True)), strict=True)
        index = pd.MultiIndex(levels=levels, codes=codes, names=list(names))
        return index if len(names) > 1 else index.get_level_values(0)

    statistics = dict(_list_statistics(table, with_marks=with_marks))
    frame = pd.DataFrame(dict(enumerate(statistics.values())), index=build_index(table.rows, table.row_keys))
    frame.columns = build_index([*statistics], [*table.column_keys, "metric", "statistic"])
    frame.attrs["notes"] = list(table.notes)
    return frame


def to_flat_frame(table: MainTable) -> pd.DataFrame:
    """Return the unrounded table with column names such as `data.partition.alpha=0.1 test_accuracy mean`."""
    names = []
    for name, _ in _list_statistics(table, with_marks=True):
        setting = (f"{key}={value}" for key, value in zip(table.column_keys, name, strict=False) if value)
        names.append(" ".join([*setting, *name[-2:]]))
    return to_frame(table, with_marks=True).set_axis(names, axis=1).reset_index()
