"""A report on stored runs: settings, curves with confidence bands, paired tests, participation and provenance.

The HTML and PNG reports are single files that open without a network. The PDF and SVG formats contain only the curves
and paired differences, as a figure for a paper.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from html import escape
from typing import Literal

from fedsim.analysis.render import figures
from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.render.html import HtmlReportSection, page
from fedsim.analysis.render.sheet import render_sheet
from fedsim.analysis.results.confidence_bands import ConfidenceBand, compute_confidence_band
from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.facts import GENERAL, list_caveats
from fedsim.analysis.results.grouped import Results, reduce_curve
from fedsim.analysis.results.references import describe_gaps
from fedsim.analysis.results.run_grouping import IGNORED_SECTIONS, find_common_scenario_name, flatten_yaml
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.variance import average_between, describe_second_half
from fedsim.analysis.results.vectors import read_cluster_assignments
from fedsim.analysis.views import classes
from fedsim.analysis.views.budgets import list_budget_tables
from fedsim.analysis.views.chart import Chart, MetricSubplot, name_methods
from fedsim.analysis.views.clients import build_client_tables
from fedsim.analysis.views.comparison import arrange_panels, build_metric_table, plot_metric
from fedsim.analysis.views.run import MAX_HEAT_MAPS, chart_clusters, chart_graphs, chart_participation
from fedsim.analysis.views.table import Table, format_hyperparameter_value
from fedsim.analysis.views.tuning import build_choices_table
from fedsim.core import ScenarioError
from fedsim.core.wording import count_noun
from fedsim.metrics.passwords import hide_passwords
from fedsim.metrics.sampling_summary import find_second_half
from fedsim.store.database import RunRow, Store

TWO_PANEL_WIDTH = 10.8
"""The width of a two-panel figure in a PNG report, in inches."""


@dataclass(frozen=True)
class Report:
    """A report with plots and tables on saved training runs, as written by `fedsim report`.

    Runs that differ only in the seed form a group. The first group is the baseline for the other groups.
    """

    store: Store
    rows: tuple[RunRow, ...]
    title: str

    @cached_property
    def results(self) -> Results:
        """The report's runs, grouped in the order in which they began."""
        runs = RunSet(self.store, sorted(self.rows, key=lambda row: row.started))
        return Results.from_repeats(runs, f"{find_common_scenario_name(row.name for row in self.rows)}: ")

    @cached_property
    def reported_metrics(self) -> list[tuple[str, str]]:
        """The name and the title of each metric in the report, the main one first."""
        metrics = self.results.list_table_metrics([*filter(None, [self.results.runs.main_metric])])
        metrics.sort(key=lambda metric: metric != self.results.runs.main_metric)
        return [(metric, self.results.get_title(metric)) for metric in metrics]

    @cached_property
    def panels(self) -> list[Chart]:
        """The report's subplots: the curves of every metric, and the differences to the baseline in the main metric."""
        results = self.results
        bands = {metric: results.compute_bands(metric, "ci", 400) for metric, _ in self.reported_metrics}
        plots = [plot_metric(results, metric, curves) for metric, curves in bands.items() if curves]
        main = plots[0].metric if plots else ""
        return [*arrange_panels(results, plots, results.compare(main), main, "ci"), *self._build_client_cluster_plots()]

    @cached_property
    def _named_panels(self) -> list[Chart]:
        return name_methods(self.panels, self.results.methods)

    def _build_client_cluster_plots(self) -> list[MetricSubplot]:
        """Return plots of each client cluster's metrics in clustered federated learning.

        Only the first seed is used, since cluster numbers vary by seed.
        """
        curves: dict[str, dict[str, ConfidenceBand]] = {}
        names = [name for name in self.results.runs.metrics if name.startswith("cluster_") and "." in name]
        for group, runs in self.results.drawn.items():
            for name in names:
                if series := self.results.read_curve(runs[min(runs)], name):
                    base, _, number = name.partition(".")
                    label = f"cluster {number}" if len(self.results.groups) == 1 else f"{group}, cluster {number}"
                    curves.setdefault(base, {})[label] = compute_confidence_band([series], max_points=400)
        catalog = self.results.runs.catalog
        return [
            MetricSubplot(catalog.get_title(base), series, f"{base}.0", catalog=catalog)
            for base, series in sorted(curves.items())
        ]

    @cached_property
    def settings_table(self) -> Table:
        """A table of the settings of each scenario in the report. Settings that differ between them come first."""
        groups = self.results.groups
        settings = [flatten_yaml(runs[0].row.scenario) for runs in groups.values()]
        keys = list(dict.fromkeys(key for values in settings for key in values))
        shown = [key for key in keys if key.split(".")[0] not in IGNORED_SECTIONS - {"engine", "evaluate"}]
        with_values = [key for key in shown if any(values.get(key, "null") != "null" for values in settings)]
        with_values.sort(key=lambda key: len({values.get(key) for values in settings}) == 1)
        seeds = ("seeds", *(", ".join(map(str, runs)) for runs in self.results.drawn.values()))
        excluded = [("not counted", *map(self.results.describe_excluded, groups))] if self.excluded_runs_note else []
        rows = [
            (key, *(format_hyperparameter_value(values.get(key, "")) for values in settings))
            for key in with_values[:60]
        ]
        return Table("Settings", ("", *self.results.titles.values()), (seeds, *excluded, *rows))

    @property
    def excluded_runs_note(self) -> str:
        """A note that counts the failed, unfinished or repeated runs that a report leaves out of its statistics.

        The note is empty if the report covers a single run.
        """
        notes = (f"{label}: {note}" for label in self.results.groups if (note := self.results.describe_excluded(label)))
        return "; ".join(notes) if len(self.rows) > 1 else ""

    @cached_property
    def tables(self) -> list[Table]:
        """The result tables of a report on stored runs, one per metric.

        Each table gives the mean over seeds with its confidence interval, the paired difference to the baseline, and
        p-values. A report on a single run has only one table, with that run's values.
        """
        results = self.results
        if len(self.rows) == 1:  # A single run is reported even if it is unfinished.
            only = []
            for metric, name in self.reported_metrics:
                title = name
                if curve := results.read_curve(results.runs.runs[0], metric):
                    value = reduce_curve(curve, results.runs.define(metric).over_rounds)
                    if results.describe_averaging(metric):
                        half = find_second_half([results.runs.runs[0].row.round])
                        value = average_between(curve, *half)
                        title += f", {describe_second_half([half])}"
                    only.append((title, choose_digits(value, results.runs.catalog.define(metric)).format(value)))
            return [Table("Results", ("", "last or mean value"), tuple(only)), *build_client_tables(results)]
        metrics = [*dict(self.reported_metrics)]
        shown = ("seeds", "difference", "pairs", "p", "p (Holm)")
        tables = [
            build_metric_table(results, name, results.compare(name), "last evaluation", shown) for name in metrics
        ]
        if gains := [*describe_gaps({"": results}, results.runs.main_metric or "")]:
            tables.insert(0, Table.from_columns("What federation gains", {"": gains}))
        tables += [*build_client_tables(results), *list_budget_tables(results, next(iter(metrics), ""))]
        if notes := list_caveats({"": results}, GENERAL):
            tables.append(Table.from_columns("Caveats", {"": notes}))
        return [*tables, *filter(None, [build_choices_table({"": results})])]

    @cached_property
    def provenance_table(self) -> Table:
        """A table of all runs, with hashes of each run's scenario, selected clients and final model parameters."""
        rows = []
        for row in sorted(self.rows, key=lambda row: row.started):
            hashes = [str(row.summary.get(key) or "")[:16] for key in ("schedule_hash", "params_sha256")]
            cells = (row.name[:60], str(row.seed), f"{row.status}, {row.round}/{row.rounds}", row.scenario_hash[:16])
            rows.append((row.run, *cells, *hashes))
        header = ("run", "name", "seed", "state", "scenario hash", "schedule hash", "parameters (sha256)")
        return Table("Runs", header, tuple(rows))

    @cached_property
    def software_versions_table(self) -> Table:
        """A table of the software versions, with the number of runs that used each version."""
        counts = Counter(item for row in self.rows for item in row.versions.items())
        return Table("Versions", ("", "version", "runs"), tuple((*item, str(n)) for item, n in counts.items()))

    def draw_pictures(self) -> dict[str, bytes]:
        """Return PNGs of the classes and of each scenario's first seed by title, if the runs have their content."""
        runs = {self.results.titles[label]: seeds[min(seeds)].row for label, seeds in self.results.drawn.items()}
        found = [(name, own) for name, row in runs.items() if (own := read_cluster_assignments(self.store, row.run))]
        pictures = (
            (classes.TITLE, 2, classes.chart_study_classes(self.results)),
            ("Participation", 1, chart_participation(self.store, runs)),
            ("Cluster membership", 2, [chart for run in found[:MAX_HEAT_MAPS] for chart in chart_clusters(*run)]),
            ("Communication graph", 2, [*chart_graphs(self.store, runs)]),
        )
        return {
            title: render_panels_png("", charts, min(columns, len(charts)), TWO_PANEL_WIDTH)
            for title, columns, charts in pictures
            if charts
        }

    def to_html(self) -> str:
        """Return the report as a self-contained HTML page."""
        label, (first, *_) = next(iter(self.results.groups.items()))
        sections = [HtmlReportSection.from_table(table) for table in self.tables]
        for title, png in self.draw_pictures().items():
            description = title if title == classes.TITLE else f"{title} of each client"
            sections.append(HtmlReportSection.from_picture(title, description, png))
        text = f"<pre>{escape(hide_passwords(first.row.scenario))}</pre>"
        sections += [
            HtmlReportSection.from_table(table, folded=True)
            for table in (self.settings_table, self.provenance_table, self.software_versions_table)
        ]
        sections.append(HtmlReportSection(f"Resolved scenario of {label}, seed {first.row.seed}", text, folded=True))
        return page(self.title, self._named_panels, sections)

    def to_vector_figure(self, kind: Literal["pdf", "svg"]) -> bytes:
        """Return the report's metric curves and differences to the baseline as a PDF or SVG figure for a paper."""
        if not self.panels:
            raise ScenarioError("the selected runs have no metrics to plot yet; wait for their first evaluation")
        return figures.render_vector_figure(self.title, self._named_panels, kind)

    def to_png(self) -> bytes:
        """Return the report as one PNG with the curves, participation, tables and provenance."""
        curves = [render_panels_png(self.title, self._named_panels, 2)] if self.panels else []
        tables = [self.settings_table, *self.tables, self.provenance_table]
        return render_sheet([*curves, *self.draw_pictures().values()], tables, TWO_PANEL_WIDTH)


def build_report(store: Store, rows: Sequence[RunRow], title: str | None = None) -> Report:
    """Return a report on the given runs from the results database. The default title is their common name."""
    if not rows:
        raise ScenarioError("a report needs at least one run")
    return Report(
        store,
        tuple(rows),
        title or find_common_scenario_name(row.name for row in rows) or count_noun(len(rows), "run"),
    )
