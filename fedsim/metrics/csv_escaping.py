"""Escape text in CSV files, so that spreadsheets see no formulas and terminals see no control codes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedsim.system.terminal import escape_control_characters

if TYPE_CHECKING:
    import pandas as pd


def escape_spreadsheet_formula(text: str) -> str:
    """Escape a text field so that a spreadsheet does not treat it as a formula. Do not use it for numbers.

    >>> escape_spreadsheet_formula("=1+1"), escape_spreadsheet_formula("fedavg")
    ("'=1+1", 'fedavg')
    """
    guarded = f"'{text}" if text.startswith(("=", "+", "-", "@", "\t", "\r")) else text
    # Some readers end a line at an unquoted carriage return. Other control characters would act on a terminal.
    return escape_control_characters(guarded.replace("\r", " "))


def escape_text_cells(frame: pd.DataFrame) -> pd.DataFrame:
    """Return a copy of a table with all text cells and column names escaped by `escape_spreadsheet_formula`."""

    def cell(value: object) -> object:
        return escape_spreadsheet_formula(value) if isinstance(value, str) else value

    texts = {name: frame[name].map(cell) for name in frame.columns if frame[name].dtype.kind not in "biuf"}
    return frame.assign(**texts).rename(columns=cell)
