"""The output files of a card: the verdicts with their evidence, an HTML report, and the curves."""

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
    """Return the content of the card.json in a folder, in the current format.

    Raises
    ------
    NewerFormatError : a newer fedsim wrote the file.
    OSError, ValueError : the file is missing or damaged.
    """
    return CARD_FORMAT.upgrade(dict(json.loads((folder / RESULT).read_bytes())), folder / RESULT)


def write(found: CardResult) -> None:
    """Write card.json, report.html and the curves as PNG and SVG into the card's folder."""
    folder, title = found.found.folder, found.card.title
    content = json.dumps(
        to_json_types({KEY: CARD_FORMAT.version, **found.as_json()}), indent=1, ensure_ascii=False, allow_nan=False
    )
    atomic_write(folder / RESULT, f"{content}\n".encode())
    tables = [found.about, *found.tables, found.runs]
    again = f"<pre>fedsim reproduce {escape(found.name)}{' --quick' if found.quick else ''}</pre>"
    sections = [*map(PageSection.from_table, tables), PageSection("How to reproduce", again)]
    atomic_write(folder / PAGE, page(title, found.found.panels, sections).encode())
    if found.found.panels:
        title = escape_control_characters(title)
        atomic_write(folder / PICTURE, draw(title, found.found.panels))
        atomic_write(folder / FIGURE, paper_figure.render_vector_figure(title, found.found.panels, "svg"))
