"""Tables and charts as JSON, which the dashboard draws."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from fedsim.analysis.views.table import CellText, Table


def render_json(table: Table) -> dict[str, Any]:
    """Return a table with the parts of each cell."""
    rows = []
    for row in table.rows:
        cells = [asdict(CellText(cell) if isinstance(cell, str) else cell) for cell in row[table.stub :]]
        rows.append({"names": row[: table.stub], "cells": cells})
    return {
        "row_titles": table.header[: table.stub],
        "header": [[{"text": text, "span": span} for text, span in spans] for spans in table.list_spans()],
        "rows": rows,
        "notes": [table.title, *table.notes],
    }
