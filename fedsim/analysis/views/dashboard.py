"""The dashboard's charts of metrics, and the choices that it offers for them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from importlib import import_module
from pkgutil import iter_modules

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand, compute_confidence_band
from fedsim.analysis.results.facts import explain_zero_gap
from fedsim.analysis.results.outlines import LONG_RUN, POINTS, read_moving_average, read_outlines
from fedsim.analysis.results.run_set import RecordedRun, RunSet
from fedsim.analysis.results.troubles import Trouble
from fedsim.analysis.results.variance import PROBED_VARIANCE, WINDOW, is_estimate
from fedsim.analysis.results.x_axis import TIME_AXIS, UPDATES_AXIS, list_time_caveats, locate_rounds
from fedsim.analysis.views.chart import AxisOptions, MetricSubplot, convert_time_axes
from fedsim.metrics import measured
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.metric import Metric
from fedsim.metrics.registry import get_display_name
from fedsim.store.blocks import BLOCK

AXES = {
    "round": ("round", ("round",)),
    "virtual": (get_display_name(TIME_AXIS), (TIME_AXIS,)),
    "updates": (get_display_name(UPDATES_AXIS), (UPDATES_AXIS,)),
    "bytes": ("bytes exchanged", ("bytes",)),
    "up": (get_display_name("bytes_up"), ("bytes_up",)),
    "wall": ("training time (s)", ("round_s",)),
}
"""The title of each x axis, and the metrics behind it."""
MAX_TROUBLE_NOTES = 3
_GROUP_NAMES = {"attendance": "participation", "sampling": "variance", "fairness": "clients", "lora": "LoRA"}
_FIRST_GROUPS = ("learning", "custom", "variance")


@cache
def _map_subjects() -> dict[str, str]:
    subjects = [module.name for module in iter_modules(measured.__path__)]
    return {metric.name: name for name in subjects for metric in import_module(f"{measured.__name__}.{name}").METRICS}


def name_group(metric: str) -> str:
    """Return the heading under which a list shows a metric: the subject of the module that declares it."""
    subject = _map_subjects().get(
        metric.partition(".")[0], "learning" if metric.startswith(("test_", "latest_test_")) else "fairness"
    )
    return "custom" if MetricCatalog().is_custom(metric) else _GROUP_NAMES.get(subject, subject)


def list_choices(titles: Mapping[str, str]) -> list[dict[str, str]]:
    """Return the metrics of a list by group, the most used groups first."""
    choices = [{"name": name, "title": title, "group": name_group(name)} for name, title in titles.items()]
    return sorted(choices, key=lambda one: ((*_FIRST_GROUPS, one["group"]).index(one["group"]), one["group"]))


def name_curve(runs: RunSet, metric: str, name: str, seeds: Iterable[RecordedRun]) -> str:
    """Return a legend entry with the marks that only some curves of its chart have."""
    marks = runs.list_own_marks(metric, seeds)
    return f"{name} ({', '.join(marks)})" if marks else name


def list_trouble_notes(troubles: Mapping[str, Trouble], titles: Mapping[RecordedRun, str]) -> list[str]:
    """Return a caption's notes on the troubles of the runs that have `titles`."""
    notes = [f"{title}: {troubles[run.row.run].reason}" for run, title in titles.items() if run.row.run in troubles]
    if len(notes) > MAX_TROUBLE_NOTES:
        return [*notes[:MAX_TROUBLE_NOTES], f"training has also failed in {len(notes) - MAX_TROUBLE_NOTES} more"]
    return notes


def list_windows(runs: RunSet) -> list[int]:
    """Return the numbers of rounds over which these runs can be smoothed."""
    longest = max((run.row.round for run in runs.runs), default=0)
    least = BLOCK if longest > LONG_RUN else 2
    return [1, *(n for power in range(9) for k in (1, 2, 5) if least <= (n := k * 10**power) <= max(2, longest / 2))]


@dataclass(frozen=True)
class Drawing:
    """How curves are drawn.

    Attributes
    ----------
    smooth : the number of rounds in a moving average of each run, which comes before the mean over runs.
    is_compared : whether the runs' values are made comparable. If not, they are drawn as they were recorded.
    fits_band : whether a metric with a logarithmic axis gets the quartiles, as a symmetric band may go below zero.
    """

    x: str = "round"
    band: str = "sd"
    smooth: int = 1
    points: int = POINTS
    is_compared: bool = True
    fits_band: bool = False

    def _choose_window(self, runs: RunSet, metric: Metric) -> int:
        least = WINDOW if is_estimate(metric) else 1
        if self.smooth <= least or metric.over_rounds == "cumulative":
            return least
        return -(-self.smooth // BLOCK) * BLOCK if any(run.row.round > LONG_RUN for run in runs.runs) else self.smooth

    def average(self, runs: RunSet, seeds: Sequence[RecordedRun], metric: str) -> ConfidenceBand:
        """Return the mean curve of some of the runs."""
        assert runs.store is not None
        wanted = [
            (run.row, name) for run in seeds if (name := run.choose_metric(metric, any_data=not self.is_compared))
        ]
        declaration = runs.define(metric)
        window = self._choose_window(runs, declaration)
        is_variance = is_estimate(declaration)
        if is_variance:
            wanted = [(row, PROBED_VARIANCE if row.run in runs.probed else name) for row, name in wanted]
        is_scaled = is_variance and self.is_compared
        if window > (WINDOW if is_variance else 1):
            curves = [read_moving_average(runs.store, row, name, window, is_scaled=is_scaled) for row, name in wanted]
        else:
            outlines = read_outlines(runs.store, wanted, self.points, is_averaged=is_variance, is_scaled=is_scaled)
            curves = [*outlines.values()]
        is_finished = all(run.succeeded for run in seeds)
        kind = "quartiles" if self.fits_band and _is_norm(metric, declaration) else self.band
        band = compute_confidence_band([*filter(None, curves)], is_finished=is_finished, kind=kind)
        x = locate_rounds(runs, seeds, AXES[self.x][1], band.rounds)
        return replace(band.clip_to_range(*runs.catalog.get_bounds(metric)), rounds=x)

    def chart(
        self, runs: RunSet, metric: str, curves: Mapping[str, ConfidenceBand], styles: Mapping[str, int], *notes: str
    ) -> MetricSubplot:
        """Return the chart of one quantity."""
        declaration = runs.define(metric)
        if not any(len(curve.mean) for curve in curves.values()):
            notes = ("no values of this metric", *notes)
        elif all(np.isnan(curve.rounds).all() for curve in curves.values()):
            notes = ("no values for this x axis; choose another", *notes)
        if metric.startswith(("test_", "latest_test_")) and any(run.get_value("validation") for run in runs.runs):
            notes = ("validation: held-out training data take the place of the test set", *notes)
        window = self._choose_window(runs, declaration)
        x_title, (axis,) = AXES[self.x]
        if caveats := list_time_caveats(runs, axis):
            x_title = runs.get_title(axis)
            notes = (*notes, *caveats)
        is_norm = _is_norm(metric, declaration)
        gap = [note for note in explain_zero_gap(metric, curves) if note not in "".join(notes)]
        title = runs.mark_title(metric)
        chart = MetricSubplot(
            title,
            curves,
            metric,
            x_axis=axis,
            styles=styles,
            in_percent=declaration.most == 1,
            x=AxisOptions(x_title),
            y=AxisOptions(is_log=is_norm and any((curve.mean > 0).any() for curve in curves.values())),
            averaged=f"{window:,}-round mean" if window > 1 else "",
            notes=(*notes, *gap),
            quantity=title,
            catalog=runs.catalog,
        )
        return convert_time_axes([chart])[0]


def _is_norm(name: str, metric: Metric) -> bool:
    return metric.unit.startswith("norm") or name.startswith("variance_")
