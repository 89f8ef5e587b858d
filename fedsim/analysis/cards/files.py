"""Read and write the output files of `fedsim reproduce`: the verdicts as JSON, an HTML report and the curves."""

from __future__ import annotations

import json
from html import escape
from pathlib import Path
from typing import Any

from fedsim.analysis import paper_figure
from fedsim.analysis.cards.result import CardResult
from fedsim.analysis.figures import draw
from fedsim.analysis.page.page import PageSection, page
from fedsim.core.formats import KEY, VersionedFormat
from fedsim.metrics.event_json import to_json_types
from fedsim.system.files import atomic_write
from fedsim.system.terminal import escape_control_characters

RESULT, PAGE, PICTURE, FIGURE = "card.json", "report.html", "curves.png", "curves.svg"
CARD_FORMAT = VersionedFormat("card result")


def read_result(folder: Path) -> dict[str, Any]:
    """Read the card.json that `fedsim reproduce` wrote into a folder, and convert it to the current format.

    Raises
    ------
    NewerFormatError : a newer fedsim wrote the file.
    OSError, ValueError : the file is missing or damaged.
    """
    return CARD_FORMAT.upgrade(dict(json.loads((folder / RESULT).read_bytes())), folder / RESULT)


def write(result: CardResult) -> None:
    """Write the results of reproducing a paper's experiment: card.json, report.html, and the curves as PNG and SVG."""
    folder, title = result.found.folder, result.card.title
    content = json.dumps(
        to_json_types({KEY: CARD_FORMAT.version, **result.as_json()}), indent=1, ensure_ascii=False, allow_nan=False
    )
    atomic_write(folder / RESULT, f"{content}\n".encode())
    tables = [result.about, *result.tables, result.runs]
    command = f"<pre>fedsim reproduce {escape(result.name)}{' --quick' if result.quick else ''}</pre>"
    sections = [*map(PageSection.from_table, tables), PageSection("How to reproduce", command)]
    atomic_write(folder / PAGE, page(title, result.found.panels, sections).encode())
    if result.found.panels:
        title = escape_control_characters(title)
        atomic_write(folder / PICTURE, draw(title, result.found.panels))
        atomic_write(folder / FIGURE, paper_figure.render_vector_figure(title, result.found.panels, "svg"))
