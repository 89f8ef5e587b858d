"""Read the sheets of an Excel workbook as they look: with the values of formulas, and with merged cells."""

from __future__ import annotations

import io
import re
import warnings
import zipfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.tabular.errors import ReadError
from fedsim.tabular.row_readers import Record, format_cell

if TYPE_CHECKING:
    from openpyxl.worksheet.cell_range import CellRange

_FORMULA_OR_MERGE = re.compile(rb"<(?:\w+:)?(?:f|mergeCell)[ />]")
_NEEDS_CALCULATION = re.compile(rb'fullCalcOnLoad="(?:1|true)"')


class UncomputedFormula(str):
    """A formula whose value the workbook does not hold, because no spreadsheet program has saved it."""


@dataclass
class Worksheet:
    """The rows of a sheet, from its first line, and its ranges of merged cells."""

    rows: list[Record]
    merged: list[CellRange] = field(default_factory=list)

    def find_last_header_line(self, line: int) -> int:
        """Return the last line of a header that begins in `line`. Cells that are merged downward extend it."""
        return max((area.max_row for area in self.merged if area.min_row <= line <= area.max_row), default=line)

    def fill_merged_cells(self, first_line: int, width: int) -> list[int]:
        """Copy each merged cell's value to its whole range, except in the titles above `first_line`.

        A cell that spans all `width` columns is a note, not data. Return the lines of these notes.
        """
        notes: list[int] = []
        for area in self.merged:
            if area.max_row < first_line or area.min_row > len(self.rows):
                continue
            lines = range(area.min_row, min(area.max_row, len(self.rows)) + 1)
            top = self.rows[area.min_row - 1][1]
            value = top[area.min_col - 1] if len(top) >= area.min_col else ""
            if value and 1 < width <= area.max_col - area.min_col + 1:
                notes += lines
            elif value:
                for line in lines:
                    for column in range(area.min_col, area.max_col + 1):
                        self.put(line, column, value)
        return notes

    def put(self, line: int, column: int, value: str) -> None:
        """Set a cell. Lines and columns count from 1."""
        cells = self.rows[line - 1][1]
        cells += [""] * (column - len(cells))
        cells[column - 1] = value


def read_worksheets(content: bytes, path: Path, only: str | None = None) -> dict[str, Worksheet]:
    """Return the visible sheets of a workbook by name, or else only the sheet `only`."""
    import openpyxl

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # openpyxl warns about styles and extensions, which do not matter here.
            book = openpyxl.load_workbook(io.BytesIO(content), read_only=True, data_only=True)
            sheets = {}
            for sheet in book.worksheets:
                if sheet.title == only or (only is None and sheet.sheet_state == "visible"):
                    sheet.reset_dimensions()  # Some programs write a wrong size.
                    rows = enumerate(sheet.iter_rows(values_only=True), start=1)
                    sheets[sheet.title] = Worksheet([(line, list(map(_format_value, row))) for line, row in rows])
            _add_formulas_and_merged_cells(sheets, book, content)
    except Exception as error:  # A damaged workbook raises errors of the zip, XML and openpyxl modules.
        raise ReadError(path, f"cannot be read as an Excel workbook: {error}") from None
    if not sheets:
        message = f"has no sheet {only!r}" if only else "has no visible sheet"
        raise ReadError(path, f"{message}; its sheets are {', '.join(book.sheetnames)}", option="sheet")
    return sheets


def _format_value(value: object) -> str:
    if isinstance(value, str):
        return value.replace("_x000D_", "\r")  # Excel's escape, which openpyxl leaves in place
    return format_cell(value)


def _add_formulas_and_merged_cells(sheets: dict[str, Worksheet], values: Any, content: bytes) -> None:
    import openpyxl

    # openpyxl gives these only in its slow mode, which most workbooks do not need.
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        parts = [name for name in archive.namelist() if name.startswith("xl/worksheets/")]
        if not any(_FORMULA_OR_MERGE.search(archive.read(name)) for name in parts):
            return
        needs_calculation = _NEEDS_CALCULATION.search(archive.read("xl/workbook.xml"))
    book = openpyxl.load_workbook(io.BytesIO(content))
    for name, sheet in sheets.items():
        sheet.merged = list(book[name].merged_cells.ranges)
        formulas = [
            (line, column, cell.value, result)
            for line, row in enumerate(values[name].iter_rows(), start=1)
            for column, result in enumerate(row, start=1)
            if (cell := book[name].cell(line, column)).data_type == "f"
        ]
        # XlsxWriter, which pandas uses, stores 0 for every formula and asks Excel to calculate them.
        are_placeholders = needs_calculation and not any(result.value for *_, result in formulas)
        for line, column, formula, result in formulas:
            # The type `str` without a value is a formula whose result is the empty text.
            if result.data_type != "str" and (result.value is None or are_placeholders):
                sheet.put(line, column, UncomputedFormula(getattr(formula, "text", formula)))
