"""The tables and the figure of the benchmark of rare clients, for `papers.py`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import nan
from pathlib import Path
from typing import Any

from fedsim.analysis.results.paired_statistics import Paired

TASKS = {"rare-clients": "CIFAR-10", "rare-clients-fashion": "Fashion-MNIST"}
SERIES = {"rare-clients-length": "", "rare-clients-availability": ""}
METRICS = {"test_accuracy": "all data", "client_accuracy_p1": "rarest tenth"}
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


def draw_differences(columns: list[Column], path: Path) -> None:
    """Draw each method's difference to FedAvg with its interval, with a panel for each setting."""
    from matplotlib.figure import Figure

    rows = -(-len(columns) // 2)
    figure = Figure(figsize=(9, 0.5 + 3.4 * rows), layout="constrained")
    lines = {}
    for panel, column in enumerate(columns):
        axes = figure.add_subplot(rows, 2, panel + 1)
        axes.tick_params(labelleft=panel % 2 == 0)
        for index, (metric, paired) in enumerate(column.metrics.items()):
            differences = paired.differences.values()
            lines[METRICS[metric]] = axes.errorbar(
                [difference.mean for difference in differences],
                [k + 0.3 * index - 0.15 for k in range(len(differences))],
                xerr=[difference.half_width for difference in differences],
                fmt=f"C{index}{'os'[index]}",
                markersize=4,
            )
            axes.set_yticks(range(len(differences)), paired.differences)
        axes.axvline(0, color="black", linewidth=0.8)
        axes.set(title=column.title, xlabel="accuracy over FedAvg's (points)")
        axes.set_ylim(len(column.labels) - 1.5, -0.5)
        axes.grid(axis="x", alpha=0.3)
    figure.legend(lines.values(), lines, loc="outside upper center", ncols=2, frameon=False)
    figure.savefig(path, dpi=130)
