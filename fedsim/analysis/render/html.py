"""The layout of an HTML report: charts with a shared legend, followed by linkable sections."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape
from importlib.resources import files

from fedsim.analysis.render import figures
from fedsim.analysis.render.palette import build_style_sheet, split_style
from fedsim.analysis.views.cells import TableContent
from fedsim.analysis.views.chart import Chart, MetricSubplot, collect_legend, collect_styles, describe_panel_bands
from fedsim.system.terminal import escape_control_characters


@dataclass(frozen=True)
class HtmlReportSection:
    """A titled section of an HTML report, below the charts. `body` is HTML. A `folded` section starts collapsed."""

    title: str
    body: str
    folded: bool = False
    leads: bool = False
    """Whether it stands above the charts."""

    @classmethod
    def from_table(cls, table: TableContent, *, folded: bool = False) -> HtmlReportSection:
        """Return a report section that shows a table. The text of every cell is HTML-escaped."""
        return cls(table.title, render_html(table, has_caption=False), folded)

    @classmethod
    def from_picture(cls, title: str, description: str, png: bytes) -> HtmlReportSection:
        """Return a report section that holds a picture."""
        image = f'<img alt="{escape(description)}" src="data:image/png;base64,{b64encode(png).decode()}">'
        return cls(title, _scroll(image, title))

    @property
    def anchor(self) -> str:
        """The HTML id that links use to jump to this section. It is derived from the title."""
        return re.sub(r"\W+", "-", self.title.partition(" (")[0].lower()).strip("-")

    def to_html(self) -> str:
        """Return the section's HTML, with a heading that links to itself."""
        title = _mark_up(self.title)
        if self.folded:
            return f'<details class="card" id="{self.anchor}"><summary>{title}</summary>{self.body}</details>'
        heading = f'<h2><a href="#{self.anchor}">{title}</a></h2>'
        return f'<section class="card part" id="{self.anchor}">{heading}{self.body}</section>'


def _mark_up(text: str) -> str:
    """Escape a text in which backticks enclose code."""
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text))


def render_html(table: TableContent, *, has_caption: bool = True) -> str:
    """Return a table and its notes, for a report or a notebook."""
    kinds = [' class="words"' if k > 0 and not table.is_numeric(k) else "" for k in range(len(table.header))]
    head = "".join(f'<th scope="col"{kinds[k]}>{escape(cell)}</th>' for k, cell in enumerate(table.flat_header))
    body = ""
    for row in table.rows:
        name, *cells = (_mark_up(cell) if isinstance(cell, str) else cell.join(_mark_up, "<b>{}</b>") for cell in row)
        data = "".join(f"<td{kinds[k]}>{cell}</td>" for k, cell in enumerate(cells, start=1))
        body += f'<tr><th scope="row">{name}</th>{data}</tr>'
    caption = f"<caption>{_mark_up(table.title)}</caption>" if has_caption else ""
    html = _scroll(f"<table>{caption}<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>", table.title)
    return escape_control_characters(html + "".join(f"<p>{_mark_up(note)}</p>" for note in table.notes))


def _scroll(html: str, title: str) -> str:
    label = escape(title.replace("`", ""))
    region = f'tabindex="0" role="region" aria-label="{label}"'
    return f'<div class="wide" style="overflow-x:auto" {region}>{html}</div>'


def _format_style(style: int) -> str:
    return 'style="--c:var(--c{});--dash:var(--d{})"'.format(*split_style(style))


def _render_chart(panel: Chart, styles: Mapping[str, int]) -> str:
    title = escape(escape_control_characters(panel.title))
    svg = figures.render_inline_svg(panel, styles)
    picture = f'<div class="plot" role="img" aria-label="Chart: {title}">{svg}</div>'
    return f'<figure class="card chart"><figcaption>{title}</figcaption>{picture}</figure>'


def page(title: str, panels: Sequence[Chart], sections: Sequence[HtmlReportSection] = ()) -> str:
    """Return a self-contained HTML page for light and dark mode, small screens and printing. Its legend hides curves.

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
    labels = collect_legend(panels)
    styles = collect_styles(panels)
    caption = describe_panel_bands(panels)
    sample = '<svg viewBox="0 0 28 8" width="28" height="8" aria-hidden="true"><path d="M0 4h28"/></svg>'
    legend = "".join(
        f'<li><button type="button" aria-pressed="true" data-curve="{k}" {_format_style(k)}>{sample}'
        f"{escape(label)}</button></li>"
        for label, k in labels.items()
    )
    charts = "".join(
        _render_chart(panel, styles) for panel in panels if not isinstance(panel, MetricSubplot) or panel.curves
    )
    links = "".join(
        f'<li><a href="#{section.anchor}">{_mark_up(re.split(" [(]|;", section.title)[0])}</a></li>'
        for section in sections
    )
    package = files(__package__)
    style, script = ((package / name).read_text("utf-8") for name in ("page.css", "page.js"))
    return _PAGE.format(
        title=escape(escape_control_characters(title)),
        style=build_style_sheet() + style,
        script=script,
        links=f'<nav aria-label="Sections"><ul class="links">{links}</ul></nav>' if len(sections) > 2 else "",
        legend=f'<ul class="legend" aria-label="Curves">{legend}</ul>' if labels else "",
        charts=f'<div class="charts">{charts}</div>' if charts else "",
        caption=f'<p class="quiet">{_mark_up(caption)}</p>' if caption else "",
        sections=escape_control_characters("".join(section.to_html() for section in sections if not section.leads)),
        lead=escape_control_characters("".join(section.to_html() for section in sections if section.leads)),
    )


_PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<meta name="generator" content="fedsim">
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
{lead}
{legend}
{caption}
{charts}
{sections}
</main>
</body>
</html>
"""
