"""Write what it costs a study's runs to reach its target."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from fedsim.analysis.render import figures
from fedsim.analysis.render.html import HtmlReportSection, page
from fedsim.analysis.render.text import render_csv
from fedsim.analysis.results.facts import GENERAL, list_caveats
from fedsim.analysis.results.target_costs import TargetCosts
from fedsim.analysis.results.x_axis import TIME_AXIS
from fedsim.analysis.views.table import Table
from fedsim.analysis.views.target import build_target_table, plot_costs_and_uploads
from fedsim.metrics.main_metric import mark_training_score
from fedsim.system.owned_files import write_outputs

CSV_FILE = "target.csv"
PNG_FILE = "target.png"
HTML_FILE = "target.html"
PLOT_WIDTH = 7.5


def build_target_answer(costs: TargetCosts) -> Table:
    """Return the table of costs with the study's caveats, for where no other table has them."""
    table = build_target_table(costs)
    return replace(table, notes=(*table.notes, *list_caveats(costs.settings, costs.target.metric, GENERAL)))


def write_target_files(folder: Path, title: str, costs: TargetCosts | None) -> list[HtmlReportSection]:
    """Replace the files about an earlier target, and return the table and the plot as sections of a report."""
    if costs is None:
        write_outputs(folder, dict.fromkeys((CSV_FILE, PNG_FILE, HTML_FILE)))
        return []
    frame = costs.to_frame()
    if doubts := costs.runs.find_doubts(TIME_AXIS):
        frame["virtual_s_unreliable"] = [doubts.get(run, "") for row in costs.rows for run in row.run_ids]
    if mark_training_score(costs.target.metric, (run.row.summary for run in costs.runs.runs)):
        frame["scored_on"] = "training examples"
    png = None
    pictures = []
    if plots := plot_costs_and_uploads(costs):
        png = figures.render_panels_png("", plots, 1, PLOT_WIDTH)
        pictures.append(HtmlReportSection.from_picture("Time against bytes", plots[0].title, png))
    answer = HtmlReportSection.from_table(build_target_answer(costs))
    write_outputs(folder, {CSV_FILE: render_csv(frame), PNG_FILE: png, HTML_FILE: page(title, [], [answer, *pictures])})
    return [
        replace(section, leads=True) for section in (HtmlReportSection.from_table(build_target_table(costs)), *pictures)
    ]
