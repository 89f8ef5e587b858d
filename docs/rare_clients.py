"""The tables and the figure of the benchmark of rare clients, for `papers.py`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import isnan, nan
from pathlib import Path
from statistics import fmean
from typing import Any

from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.results.decisions import Paired
from fedsim.analysis.results.paired_statistics import CONFIDENCE_LEVEL, PairedDifference
from fedsim.analysis.views.chart import AxisOptions, Boxes, Level, Line, Mark, Plot, label_positions

TASKS = {"rare-clients": "CIFAR-10", "rare-clients-fashion": "Fashion-MNIST"}
SERIES = {"rare-clients-length": "", "rare-clients-availability": ""}
FLEET = "real-fleet"
FOCUS = "rare-clients-focus"
AVERAGED = ("rare-clients-average", "rare-clients-average-daily")
REMEDIES = ("real-fleet-remedies", "rare-clients-remedies")
RECENT = "FedStale-recent"
PILOT_SEEDS = (11, 12, 19)
METRICS = {"test_accuracy": "all data", "client_accuracy_p1": "rarest tenth"}
GOSSIP_METRICS = {
    "FedAvg": ["test_accuracy"],
    "Gossip": ["test_accuracy", "node_accuracy_mean"],
    "Gossip with balance": ["test_accuracy", "node_accuracy_mean"],
}
UNDERTUNED = 1.5
"""A method is undertuned if its margin exceeds this many points."""
Result = Mapping[str, Any]


@dataclass(frozen=True)
class Column:
    """One setting of a card, with each metric that it has."""

    title: str
    metrics: Mapping[str, Paired]

    @property
    def labels(self) -> list[str]:
        return [*self.metrics["test_accuracy"].values]

    def format_cell(self, label: str) -> str:
        if label not in self.labels:
            return ""
        parts = []
        for paired in self.metrics.values():
            mean = paired.intervals[label]
            parts.append(f"{mean.mean:.1f}{mark(paired, label)}" if mean.count else "–")
        accuracy = self.metrics["test_accuracy"]
        diverged = len(accuracy.values[label]) - accuracy.intervals[label].count
        text = " / ".join(parts)
        return f"{text} ({diverged} diverged)" if diverged else text


def read_columns(results: Mapping[str, Result], cards: Mapping[str, str]) -> list[Column]:
    """Return the settings of these cards in which every run has ended, in percent."""
    columns = {}
    for name, task in cards.items():
        for setting, comparison in results.get(name, {}).get("settings", {}).items():
            entries = comparison["strategies"]
            if any(f"{entry['label']}, {setting}" in results[name]["not_run"] for entry in entries):
                continue
            metrics = {metric: pair(comparison, metric) for metric in METRICS if metric in entries[0]["measures"]}
            # Both series have the setting `unequal`, and the second has more methods.
            columns[task, setting] = Column(f"{task}, {setting}" if task else setting, metrics)
    return [*columns.values()]


def pair(comparison: Result, metric: str = "test_accuracy", without: tuple[int, ...] = ()) -> Paired:
    """Pair a metric by seed, in percent, with the card's baseline. Tuning margins apply only to the tuned metric."""
    scores = {}
    for entry in comparison["strategies"]:
        values = zip(comparison["seeds"], _read_percent(entry, metric).values(), strict=True)
        scores[entry["label"]] = {seed: value for seed, value in values if seed not in without}
    margins = {}
    if (tuning := comparison.get("tuning")) and metric == tuning["metric"]:
        margins = {label: 100 * margin for label, margin in tuning["margins"].items() if margin is not None}
    level = comparison["difference_level"]
    family = round((1 - CONFIDENCE_LEVEL) / (1 - level))
    return Paired(scores, comparison["baseline"], level=level, family=family, margins=margins, better="higher")


def mark(paired: Paired, label: str) -> str:
    """Return a filled triangle if a difference survives the loser's margin, and a hollow one if it is only measured."""
    decision = paired.decisions.get(label)
    if decision is None or decision.outcome == "undecided":
        return ""
    is_ahead = decision.interval.mean > 0
    if decision.is_decided and not decision.limits:
        return "▲" if is_ahead else "▼"
    return "△" if is_ahead else "▽"


def format_margin(paired: Paired, label: str) -> str:
    """Format a method's tuning margin, in points."""
    return f"{paired.margins[label]:.1f}" if label in paired.margins else "unknown"


def _read_percent(entry: Result, metric: str) -> dict[int, float]:
    values = entry["measures"][metric]["values"]
    return {k: 100 * value if isinstance(value, int | float) else nan for k, value in enumerate(values)}


def tabulate(columns: list[Column]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each method."""
    labels = dict.fromkeys(label for column in columns for label in column.labels)
    rows = [[label, *(column.format_cell(label) for column in columns)] for label in labels]
    return ["all data / rarest tenth", *(column.title for column in columns)], rows


def tabulate_margins(columns: list[Column]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row with each method's tuning margins."""
    pairs = [column.metrics["test_accuracy"] for column in columns]
    rows = [
        [label, *(format_margin(paired, label) if label in paired.values else "" for paired in pairs)]
        for label in columns[0].labels
    ]
    return ["tuning margin", *(column.title for column in columns)], rows


def tabulate_gossip(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each setting with gossip's accuracies and traffic beside FedAvg's."""
    rows = []
    for name, task in TASKS.items():
        for setting, comparison in results[name]["settings"].items():
            entries = {entry["label"]: entry for entry in comparison["strategies"]}
            seeds = [run for run in results[name]["runs"] if run["setting"] == setting and run["trial"] is None]
            accuracies, traffic = [], []
            for label, metrics in GOSSIP_METRICS.items():
                means = [fmean(_read_percent(entries[label], metric).values()) for metric in metrics]
                accuracies.append(" / ".join(f"{mean:.1f}" for mean in means))
                sent = fmean(run["totals"]["bytes_sent"] for run in seeds if run["entry"] == label)
                traffic.append(f"{sent / 1e9:.1f}")
            rows.append([f"{task}, {setting}", *accuracies, " / ".join(traffic)])
    return ["mean model / own models", "FedAvg", "`churn`", "`rare`", "GB sent by FedAvg / `churn` / `rare`"], rows


def tabulate_fleet(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each method on the real phones."""
    comparison = results[FLEET]["comparison"]
    paired = pair(comparison)
    rows = []
    for entry in comparison["strategies"]:
        label = entry["label"]
        average, difference, latest, rarest = _format_averaged(entry)
        margin = format_margin(paired, label)
        if paired.margins.get(label, 0) > UNDERTUNED:
            margin += ", undertuned"
        rows.append([label, average + mark(paired, label), difference, margin, latest, rarest])
    header = ["real phones", "average model", "difference to FedAvg", "tuning margin", "latest model", "rarest tenth"]
    return header, rows


def tabulate_recent(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and FedStale-recent's gain over FedAvg wherever it ran, with and without the pilot's seeds."""
    comparisons = {"real phones": results[FLEET]["comparison"]}
    for name, task in TASKS.items():
        comparisons |= {f"{task}, {setting}": found for setting, found in results[name]["settings"].items()}
    rows = []
    for title, comparison in comparisons.items():
        pairs = [pair(comparison), pair(comparison, without=PILOT_SEEDS)]
        gains = [_format_interval(paired.differences[RECENT]) + mark(paired, RECENT) for paired in pairs]
        rows.append([title, *gains, format_margin(pairs[0], "FedAvg")])
    return ["gain over FedAvg", "all ten seeds", "without the pilot's seeds", "FedAvg's margin"], rows


def tabulate_remedies(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each variant of FedStale-recent in the two cards of its parts."""
    phones, absences = (results[name] for name in REMEDIES)
    comparisons = {"real phones": phones["comparison"], **absences["settings"]}
    rows = []
    for title, comparison in comparisons.items():
        paired = pair(comparison)
        for label, accuracy in paired.intervals.items():
            difference = "baseline" if label == RECENT else _format_interval(paired.differences[label])
            rows.append([f"{title}, {label}", f"{accuracy.mean:.1f}", difference])
    return ["CIFAR-10", "accuracy", f"difference to {RECENT}"], rows


def tabulate_focus(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for FOCUS and each of its rivals in each pattern."""
    rows = []
    for column in read_columns(results, {FOCUS: ""}):
        paired = column.metrics["test_accuracy"]
        for label in column.labels:
            difference = "baseline" if label == "FedAvg" else _format_interval(paired.differences[label])
            rows.append(
                [f"{column.title}, {label}", column.format_cell(label), difference, format_margin(paired, label)]
            )
    return ["CIFAR-10", "all data / rarest tenth", "difference to FedAvg", "tuning margin"], rows


def _format_interval(difference: PairedDifference) -> str:
    return f"{difference.mean:+.1f} [{difference.low:+.1f}, {difference.high:+.1f}]"


def tabulate_averaged(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for gossip and each averaged rival in each pattern."""
    rows = [
        [f"{setting}, {entry['label']}", *_format_averaged(entry)]
        for name in AVERAGED
        for setting, comparison in results[name]["settings"].items()
        for entry in comparison["strategies"]
    ]
    return ["CIFAR-10", "average model", "difference to gossip", "latest model", "rarest tenth"], rows


def _format_averaged(entry: Result) -> list[str]:
    means = (fmean(_read_percent(entry, metric).values()) for metric in (*METRICS, "latest_test_accuracy"))
    average, rarest, latest = ("–" if isnan(mean) else f"{mean:.1f}" for mean in means)
    gap = entry["measures"]["test_accuracy"].get("difference")
    difference = f"{100 * gap['mean']:+.1f} ± {100 * (gap['high'] - gap['mean']):.1f}" if gap else "baseline"
    return [average, difference, latest, rarest]


def draw_differences(columns: list[Column], path: Path) -> None:
    """Draw each method's difference to FedAvg with its interval, with a panel for each setting."""
    plots = []
    for column in columns:
        labels = [*reversed(column.metrics["test_accuracy"].differences)]
        margin = column.metrics["test_accuracy"].margins["FedAvg"]
        marks: list[Mark] = [Level("x", 0), Boxes(0, margin, -0.5, len(labels), "FedAvg's tuning margin", None)]
        for style, (metric, paired) in enumerate(column.metrics.items()):
            for label, difference in paired.differences.items():
                y = labels.index(label) + 0.17 - 0.34 * style
                marks.append(Line([difference.low, difference.high], [y, y], style=style))
                marks.append(Line(difference.mean, y, METRICS[metric], style, "os"[style]))
        points = AxisOptions("accuracy over FedAvg's (points)", is_count=True)
        plots.append(Plot(column.title, points, label_positions("", labels), marks))
    path.write_bytes(render_panels_png("", plots, columns=2))
