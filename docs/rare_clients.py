"""The tables and the figure of the benchmark of rare clients, for `papers.py`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import isnan, nan
from pathlib import Path
from statistics import fmean
from typing import Any

from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.results.paired_statistics import Paired, PairedDifference
from fedsim.analysis.views.chart import AxisOptions, Level, Line, Mark, Plot, label_positions

TASKS = {"rare-clients": "CIFAR-10", "rare-clients-fashion": "Fashion-MNIST"}
SERIES = {"rare-clients-length": "", "rare-clients-availability": ""}
FLEET = "real-fleet"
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
HEADLINE_METHODS = {name: name for name in ("FedAvg", "FedVARP", "FedStale", "FedAU")} | {
    "Gossip": "Gossip with balance"
}
"""The README's columns, with their labels in the cards."""
MARKS = {"above": "▲", "below": "▼", "": ""}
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
            mean, difference = paired.intervals[label], paired.differences.get(label)
            mark = MARKS[difference.sign_if_significant] if difference else ""
            parts.append(f"{mean.mean:.1f}{mark}" if mean.count else "–")
        accuracy = self.metrics["test_accuracy"]
        diverged = len(accuracy.values[label]) - accuracy.intervals[label].count
        return " / ".join(parts) + f" ({diverged} diverged)" * bool(diverged)


def read_columns(results: Mapping[str, Result], cards: Mapping[str, str]) -> list[Column]:
    """Return the settings of these cards in which every run has ended, in percent."""
    columns = {}
    for name, task in cards.items():
        for setting, comparison in results.get(name, {}).get("settings", {}).items():
            entries = comparison["strategies"]
            if any(f"{entry['label']}, {setting}" in results[name]["not_run"] for entry in entries):
                continue
            level = comparison["difference_level"]
            metrics = {
                metric: Paired({e["label"]: _read_percent(e, metric) for e in entries}, "FedAvg", level=level)
                for metric in METRICS
                if metric in entries[0]["measures"]
            }
            # Both series have the setting `unequal`, and the second has more methods.
            columns[task, setting] = Column(f"{task}, {setting}" if task else setting, metrics)
    return [*columns.values()]


def _read_percent(entry: Result, metric: str) -> dict[int, float]:
    values = entry["measures"][metric]["values"]
    return {k: 100 * value if isinstance(value, int | float) else nan for k, value in enumerate(values)}


def tabulate(columns: list[Column]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each method."""
    labels = dict.fromkeys(label for column in columns for label in column.labels)
    rows = [[label, *(column.format_cell(label) for column in columns)] for label in labels]
    return ["all data / rarest tenth", *(column.title for column in columns)], rows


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


def tabulate_headline(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and the main methods' accuracies on the phones and under `unequal`."""
    comparisons = {
        "Each client is online when a random real phone was (averaged models)": results[FLEET]["comparison"],
        "A client's labels decide how often it is online": results["rare-clients"]["settings"]["unequal"],
    }
    rows = []
    for title, comparison in comparisons.items():
        scores = {entry["label"]: _read_percent(entry, "test_accuracy") for entry in comparison["strategies"]}
        rows.append([title, *(f"{fmean(scores[label].values()):.1f}" for label in HEADLINE_METHODS.values())])
    return ["Accuracy on CIFAR-10 (%)", *HEADLINE_METHODS], rows


def tabulate_fleet(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each method on the real phones."""
    header = ["real phones", "average model", "difference to FedAvg", "latest model", "rarest tenth"]
    return header, [[entry["label"], *_format_averaged(entry)] for entry in results[FLEET]["comparison"]["strategies"]]


def tabulate_recent(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and FedStale-recent's gain over FedAvg wherever it ran, with and without the pilot's seeds."""
    comparisons = {"real phones": results[FLEET]["comparison"]}
    for name, task in TASKS.items():
        comparisons |= {f"{task}, {setting}": found for setting, found in results[name]["settings"].items()}
    rows = [
        [title, _format_gain(comparison, without=()), _format_gain(comparison, without=PILOT_SEEDS)]
        for title, comparison in comparisons.items()
        if any(entry["label"] == RECENT for entry in comparison["strategies"])
    ]
    return ["gain over FedAvg", "all ten seeds", "the seven that the pilot did not see"], rows


def tabulate_remedies(results: Mapping[str, Result]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each variant and rival of FedStale-recent in the two cards of its parts."""
    phones, absences = (results[name] for name in REMEDIES)
    comparisons = {"real phones": phones["comparison"], **absences["settings"]}
    tuned = {"real phones": results[FLEET]["comparison"], **results["rare-clients"]["settings"]}
    rows = []
    for title, comparison in comparisons.items():
        scores = _read_scores(comparison)
        fedavg = _read_scores(tuned[title])["FedAvg"]
        paired = Paired(scores, RECENT, level=comparison["difference_level"])
        # The level of the tuned card gives the first row the interval that it has in the table of gains.
        gains = Paired(scores | {"tuned": fedavg}, "tuned", level=tuned[title]["difference_level"]).differences
        for label, accuracy in paired.intervals.items():
            difference = "baseline" if label == RECENT else _format_interval(paired.differences[label])
            rows.append([f"{title}, {label}", f"{accuracy.mean:.1f}", difference, _format_interval(gains[label])])
    return ["CIFAR-10", "accuracy", f"difference to {RECENT}", "gain over the tuned FedAvg"], rows


def _read_scores(comparison: Result, without: tuple[int, ...] = ()) -> dict[str, dict[int, float]]:
    scores = {}
    for entry in comparison["strategies"]:
        values = zip(comparison["seeds"], _read_percent(entry, "test_accuracy").values(), strict=True)
        scores[entry["label"]] = {seed: value for seed, value in values if seed not in without}
    return scores


def _format_gain(comparison: Result, without: tuple[int, ...]) -> str:
    paired = Paired(_read_scores(comparison, without), "FedAvg", level=comparison["difference_level"])
    return _format_interval(paired.differences[RECENT])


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
        marks: list[Mark] = [Level("x", 0)]
        for style, (metric, paired) in enumerate(column.metrics.items()):
            for label, difference in paired.differences.items():
                y = labels.index(label) + 0.17 - 0.34 * style
                marks.append(Line([difference.low, difference.high], [y, y], style=style))
                marks.append(Line(difference.mean, y, METRICS[metric], style, "os"[style]))
        points = AxisOptions("accuracy over FedAvg's (points)", is_count=True)
        plots.append(Plot(column.title, points, label_positions("", labels), marks))
    path.write_bytes(render_panels_png("", plots, columns=2))
