"""The recall of each class, from the class that training saw least. A method's seeds are averaged."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from fedsim.analysis.results.grouped import Results
from fedsim.analysis.views.chart import AxisOptions, Bars, Line, Plot, label_positions, shorten_names
from fedsim.core.contracts import Ids, Vector
from fedsim.metrics.class_scores import ClassScores
from fedsim.metrics.summary_types import Summary
from fedsim.system.terminal import escape_control_characters
from fedsim.task.metrics.rates import divide_counts

TITLE = "Recall by class"
MAX_NAMED = 16
"""More classes than this have no room for their names."""
_GROUPS = 10
_MARKERS = "os^Dv<>p"
_RECALL = AxisOptions("recall on the test set", (-0.03, 1.03))


def _read_shares(scores: ClassScores) -> tuple[Vector, str]:
    """Return the best known measure of how much training saw of each class, and its name."""
    if np.isfinite(scores.training_share).all():
        return scores.training_share, "share in training"
    return scores.test_examples / max(1.0, scores.test_examples.sum()), "share of the test set"


def _format_share(share: float) -> str:
    return f"{float(f'{100 * share:.2g}'):g} %"


def _label_classes(names: list[object], shares: Vector, order: Ids) -> list[str]:
    texts = shorten_names([escape_control_characters(str(name)) for name in names], 24)
    return [f"{texts[k]} ({_format_share(shares[k])})" for k in order]


def chart_run_classes(summary: Summary) -> Iterator[Bars]:
    """Yield the chart of a run's page, if the run has scores by class."""
    if (scores := ClassScores.read(summary)) is None:
        return
    shares, meaning = _read_shares(scores)
    order = np.argsort(shares, kind="stable")
    values = dict(zip(_label_classes(scores.names, shares, order), scores.recall[order].tolist(), strict=True))
    axis = f"classes, from the smallest {meaning}" if len(order) > MAX_NAMED else ""
    yield Bars(TITLE.lower(), values, axis, (f"of the final model; in brackets, the class's {meaning}",))


@dataclass(frozen=True)
class _Recalls:
    """The `shares` (seeds, classes) of the method that orders the classes, and each method's recalls of that shape."""

    names: list[object]
    shares: Vector
    meaning: str
    by_label: Mapping[str, Vector]


def _collect(results: Results) -> _Recalls | None:
    found = {
        label: {seed: scores for seed, run in runs.items() if (scores := ClassScores.read(run.row.summary))}
        for label, runs in results.drawn.items()
    }
    # A method may select other clients, so the baseline's shares order all methods.
    reference = next((label for label in (results.baseline or "", *found) if found.get(label)), None)
    if reference is None:
        return None
    first = next(iter(found[reference].values()))
    seeds = {seed: _read_shares(scores) for seed, scores in found[reference].items() if scores.names == first.names}
    meaning = _read_shares(first)[1]
    others = ((seed, scores) for own in found.values() for seed, scores in own.items() if seed in seeds)
    if not all(np.array_equal(_read_shares(scores)[0], seeds[seed][0]) for seed, scores in others):
        meaning += f" with {results.methods[reference].name}"
    missing = np.full(len(first.names), np.nan)
    by_label = {}
    for label, own in found.items():
        recalls = {seed: scores.recall for seed, scores in own.items() if scores.names == first.names}
        if recalls.keys() & seeds.keys():
            by_label[label] = np.array([recalls.get(seed, missing) for seed in seeds])
    return _Recalls(first.names, np.array([shares for shares, _ in seeds.values()]), meaning, by_label)


def _average(values: Vector, axis: int | None = 0) -> Vector:
    counts = np.asarray(np.sum(~np.isnan(values), axis), np.float64)
    return divide_counts(np.asarray(np.nansum(values, axis)), counts)


def chart_study_classes(results: Results) -> list[Plot]:
    """Return a plot by the classes' names if they are few, and one by their rank if they are many or change places."""
    recalls = _collect(results)
    if recalls is None:
        return []
    orders = np.argsort(recalls.shares, kind="stable")
    plots = []
    if len(recalls.names) <= MAX_NAMED:
        plots.append(_plot_by_name(results, recalls))
    if not plots or (orders != orders[0]).any():
        plots.append(_plot_by_rank(results, recalls, orders))
    return plots


def _plot_by_name(results: Results, recalls: _Recalls) -> Plot:
    shares = recalls.shares.mean(axis=0)
    # The y axis runs upward.
    order = np.argsort(shares, kind="stable")[::-1]
    count = len(recalls.by_label)
    marks = []
    for k, (label, values) in enumerate(recalls.by_label.items()):
        method = results.methods[label]
        rows = np.arange(len(order)) + ((count - 1) / 2 - k) * min(0.15, 0.6 / count)
        marker = _MARKERS[method.style % len(_MARKERS)]
        marks.append(Line(_average(values)[order], rows, method.name, method.style, marker))
    classes = label_positions("", _label_classes(recalls.names, shares, order))
    return Plot(f"Each class, with its {recalls.meaning}", _RECALL, classes, marks)


def _plot_by_rank(results: Results, recalls: _Recalls, orders: Ids) -> Plot:
    count = len(recalls.names)
    groups = np.array_split(np.arange(count), count if count <= MAX_NAMED else _GROUPS)
    shares = np.take_along_axis(recalls.shares, orders, 1)
    marks = []
    for label, values in recalls.by_label.items():
        method = results.methods[label]
        ranked = np.take_along_axis(values, orders, 1)
        means = [float(_average(ranked[:, group], None)) for group in groups]
        marks.append(Line(np.arange(len(groups)), means, method.name, method.style))
    ticks = [_format_share(shares[:, group].mean()).removesuffix(" %") for group in groups]
    title = "The classes" if len(groups) == count else f"{count:,} classes in tenths"
    if len(orders) > 1:
        title += ", ordered in each seed"
    return Plot(title, label_positions(f"a class's {recalls.meaning} (%)", ticks), _RECALL, marks)
