"""The dashboard's charts of several runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand, compute_confidence_band
from fedsim.analysis.results.facts import explain_zero_gap
from fedsim.analysis.results.outlines import read_outlines
from fedsim.analysis.results.run_set import RecordedRun, RunSet, note_training_examples
from fedsim.analysis.results.variance import AVERAGED, is_estimate
from fedsim.analysis.results.x_axis import TIME_AXIS, UPDATES_AXIS, locate_rounds
from fedsim.analysis.views.chart import AxisOptions, MetricSubplot
from fedsim.metrics.registry import get_display_name, get_metric_bounds

AXES = {
    "round": ("round", ("round",)),
    "virtual": (get_display_name(TIME_AXIS), (TIME_AXIS,)),
    "updates": (get_display_name(UPDATES_AXIS), (UPDATES_AXIS,)),
    "bytes": ("bytes exchanged", ("bytes_down", "bytes_up", "bytes_exchanged")),
    "up": (get_display_name("bytes_up"), ("bytes_up",)),
    "wall": ("training time (s)", ("round_s",)),
}
"""The title of each x axis, and the metrics behind it."""
POINTS = 400


@dataclass(frozen=True)
class Drawing:
    """How curves are drawn. `is_scaled` multiplies the sampling variance by the square of the server's rate."""

    x: str = "round"
    band: str = "sd"
    points: int = POINTS
    is_scaled: bool = True

    def average(self, runs: RunSet, seeds: Sequence[RecordedRun], metric: str) -> ConfidenceBand:
        """Return the mean curve of some of the runs."""
        assert runs.store is not None
        wanted = [(run.row, name) for run in seeds if (name := run.choose_metric(metric, any_data=not self.is_scaled))]
        is_variance = is_estimate(runs.define(metric))
        curves = read_outlines(
            runs.store, wanted, self.points, is_averaged=is_variance, is_scaled=is_variance and self.is_scaled
        )
        is_finished = all(run.succeeded for run in seeds)
        band = compute_confidence_band([*curves.values()], is_finished=is_finished, kind=self.band)
        x = locate_rounds(runs, seeds, AXES[self.x][1], band.rounds)
        return replace(band.clip_to_range(*get_metric_bounds(metric)), rounds=x)

    def chart(
        self, runs: RunSet, metric: str, curves: Mapping[str, ConfidenceBand], styles: Mapping[str, int], *notes: str
    ) -> MetricSubplot:
        """Return the chart of one quantity."""
        declaration = runs.define(metric)
        if not any(len(curve.mean) for curve in curves.values()):
            notes = ("no values of this metric", *notes)
        elif all(np.isnan(curve.rounds).all() for curve in curves.values()):
            notes = ("no values for this x axis; choose another", *notes)
        is_norm = declaration.unit.startswith("norm") or metric.startswith("variance_")
        gap = [note for note in explain_zero_gap(metric, curves) if note not in "".join(notes)]
        return MetricSubplot(
            runs.get_title(metric) + note_training_examples(metric, runs.runs),
            curves,
            metric,
            styles=styles,
            in_percent=declaration.most == 1,
            x=AxisOptions(AXES[self.x][0]),
            y=AxisOptions(is_log=is_norm and any((curve.mean > 0).any() for curve in curves.values())),
            averaged=AVERAGED * is_estimate(declaration),
            notes=(*notes, *gap),
        )
