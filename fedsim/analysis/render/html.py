"""The layout of an HTML report: charts with a shared legend, followed by linkable sections."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from importlib.resources import files

from fedsim.analysis.render.html_charts import NUM_CURVE_STYLES, render_forest_plot, render_line_chart_html
from fedsim.analysis.views.chart import ForestPlot, MetricSubplot, collect_styles, describe_panel_bands
from fedsim.analysis.views.table import TextTable
from fedsim.system.terminal import escape_control_characters


@dataclass(frozen=True)
class HtmlReportSection:
    """A titled section of an HTML report, below the charts. `body` is HTML. A `folded` section starts collapsed."""

    title: str
    body: str
    folded: bool = False

    @classmethod
    def from_table(cls, table: TextTable, *, folded: bool = False) -> HtmlReportSection:
        """Return a report section that shows a table. The text of every cell is HTML-escaped."""
        head = "".join(f'<th scope="col">{escape(cell)}</th>' for cell in table.header)
        rows = (
            f'<tr><th scope="row">{escape(row[0])}</th>{"".join(f"<td>{escape(cell)}</td>" for cell in row[1:])}</tr>'
            for row in table.rows
        )
        html = f"<table><thead><tr>{head}</tr></thead><tbody>{''.join(rows)}</tbody></table>"
        attributes = f'class="wide" tabindex="0" role="region" aria-label="{escape(table.title)}"'
        notes = "".join(f"<p>{escape(note)}</p>" for note in table.notes)
        return cls(table.title, f"<div {attributes}>{html}</div>{notes}", folded)

    @property
    def anchor(self) -> str:
        """The HTML id that links use to jump to this section. It is derived from the title."""
        return re.sub(r"\W+", "-", self.title.partition(" (")[0].lower()).strip("-")

    def to_html(self) -> str:
        """Return the section's HTML, with a heading that links to itself."""
        title = escape(self.title)
        if self.folded:
            return f'<details class="card" id="{self.anchor}"><summary>{title}</summary>{self.body}</details>'
        heading = f'<h2><a href="#{self.anchor}">{title}</a></h2>'
        return f'<section class="card part" id="{self.anchor}">{heading}{self.body}</section>'


def page(title: str, panels: Sequence[MetricSubplot | ForestPlot], sections: Sequence[HtmlReportSection] = ()) -> str:
    """Return a self-contained HTML page with interactive charts. It supports dark mode, small screens and printing.

    Parameters
    ----------
    title : the page's title, as plain text.
    panels : the charts, which share one legend.
    sections : the sections below the charts.

    Returns
    -------
    The HTML text, with its styles and scripts inline.

    Examples
    --------
    >>> "<h1>Results</h1>" in page("Results", [])
    True
    """
    labels, caption = collect_styles(panels), describe_panel_bands(panels)
    sample = '<svg viewBox="0 0 28 8" width="28" height="8" aria-hidden="true"><path d="M0 4h28"/></svg>'
    legend = "".join(
        f'<li><button type="button" aria-pressed="true" data-curve="{k}" class="c{k % NUM_CURVE_STYLES}">{sample}'
        f"{escape(label)}</button></li>"
        for label, k in labels.items()
    )
    charts = "".join(
        render_line_chart_html(panel, labels) if isinstance(panel, MetricSubplot) else render_forest_plot(panel, labels)
        for panel in panels
    )
    links = "".join(
        f'<li><a href="#{section.anchor}">{escape(section.title.partition(" (")[0])}</a></li>' for section in sections
    )
    package = files(__package__)
    style, script = ((package / name).read_text("utf-8") for name in ("look.css", "page.js"))
    return _PAGE.format(
        title=escape(escape_control_characters(title)),
        style=style + (package / "page.css").read_text("utf-8"),
        script=script,
        links=f'<nav aria-label="Sections"><ul class="links">{links}</ul></nav>' if len(sections) > 2 else "",
        legend=f'<ul class="legend" aria-label="Curves">{legend}</ul>' if labels else "",
        charts=f'<div class="charts">{charts}</div>' if charts else "",
        caption=f'<p class="quiet">{escape(caption)}</p>' if caption else "",
        sections=escape_control_characters("".join(section.to_html() for section in sections)),
    )


_PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<link rel="icon" href="data:,">
<style>
{style}</style>
<script>
{script}</script>
</head>
<body>
<main>
<h1>{title}</h1>
{links}
{legend}
{caption}
{charts}
{sections}
</main>
<div id="tooltip" role="status" hidden></div>
</body>
</html>
"""
