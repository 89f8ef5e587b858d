"""The settings and the tables of the benchmark on real fleets, for `papers.py`."""

from __future__ import annotations

import csv
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import nan
from pathlib import Path
from statistics import fmean

from rare_clients import RECENT, Result, format_margin, mark, pair

from fedsim.analysis.results.decisions import Paired

RECORDS = Path(__file__).parents[1] / "scenarios" / "cards" / "results"
FLEETS = ("fleet-phones", "fleet-skype", "fleet-augmented", "fleet-letter", "fleet-extrasensory", "fleet-text")
SIMULATED = "rare-clients"
DEEPER = "muon-transformer"
"""A short check with a deeper network, which does not enter the advice."""
MOMENTUM_METHODS = ("FedAvgM", RECENT)
MUON = ("FedAvg with Muon", f"{RECENT} with Muon")
CANDIDATES = ("FedAvg", *MOMENTUM_METHODS, *MUON)
"""The methods among which the advice chooses."""
TASKS = {
    "Images, phones": ("fleet-phones", ""),
    "Images, Skype": ("fleet-skype", ""),
    "Images, simulated": (SIMULATED, ""),
    "Augmented images": ("fleet-augmented", ""),
    "Letters, phones": ("fleet-letter", "phones, "),
    "Letters, Skype": ("fleet-letter", "Skype, "),
    "Sensors, phones": ("fleet-extrasensory", ""),
    "Text, phones": ("fleet-text", ""),
    "Text, transformer": (DEEPER, ""),
}
"""Each task and fleet, with its card and the start of its settings' names."""
MOMENTUM = "strategy.server_optimizer.momentum"


@dataclass(frozen=True)
class Setting:
    """One setting of a card, without the methods that have no runs. Text has no label shift, so its `shift` is NaN."""

    task: str
    card: str
    name: str
    shift: float
    comparison: Result

    @property
    def title(self) -> str:
        return ", ".join(filter(None, [self.task, self.name.removeprefix(TASKS[self.task][1])]))

    @property
    def metric(self) -> str:
        return str(self.comparison["tuning"]["metric"])

    @property
    def scores(self) -> Paired:
        return pair(self.comparison, self.metric)

    @property
    def has_fedavg(self) -> bool:
        return "FedAvg" in self.scores.values

    def get_choice(self, label: str) -> Mapping[str, float]:
        (values,) = (
            one["values"] for one in self.comparison["tuning"]["tried"] if one["picked"] and one["label"] == label
        )
        return dict(values)


def read_settings(results: Mapping[str, Result]) -> list[Setting]:
    """Return the settings whose baseline has run, in the tasks' order. A label shift is the mean over the seeds."""
    shifts = defaultdict(list)
    with (RECORDS / "label-shifts.csv").open(newline="") as file:
        for row in csv.DictReader(file):
            shifts[row["card"], row["setting"]].append(float(row["label_shift"]))
    settings = []
    for task, (card, start) in TASKS.items():
        comparisons = results[card].get("settings") or {"": results[card]["comparison"]}
        for name, comparison in comparisons.items():
            missing = results[card]["not_run"]
            if name.startswith(start) and f"{comparison['baseline']}, {name}" not in missing:
                entries = [entry for entry in comparison["strategies"] if f"{entry['label']}, {name}" not in missing]
                shift = fmean(shifts[card, name] or [nan])
                settings.append(Setting(task, card, name, shift, {**comparison, "strategies": entries}))
    return settings


def format_gain(scores: Paired, label: str) -> str:
    """Format a method's difference to the baseline, with half its interval and its verdict."""
    if label not in scores.differences:
        return "–"
    gain = scores.differences[label]
    return f"{gain.mean:+.1f} ± {gain.high - gain.mean:.1f}{mark(scores, label)}"


def tabulate_gains(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each setting on a real fleet, with FedAvg's score and the gains over it."""
    rows = []
    for setting in settings:
        if setting.card in FLEETS and setting.has_fedavg:
            scores = setting.scores
            gains = [format_gain(scores, label) for label in MOMENTUM_METHODS]
            rows.append([setting.title, f"{setting.shift:.2f}", f"{scores.intervals['FedAvg'].mean:.1f}", *gains])
    return ["setting", "label shift", "FedAvg", *(f"gain of {label}" for label in MOMENTUM_METHODS)], rows


def tabulate_losses(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and each candidate's loss in accuracy to the best of them, on the real fleets where it ran."""
    losses: dict[str, dict[str, float]] = defaultdict(dict)
    for setting in settings:
        if setting.card in FLEETS and setting.metric == "test_accuracy":
            means = {label: score.mean for label, score in setting.scores.intervals.items() if label in CANDIDATES}
            for label, mean in means.items():
                losses[label][setting.title] = max(means.values()) - mean
    rows = []
    for label, by_setting in losses.items():
        where = max(by_setting, key=by_setting.__getitem__)
        rows.append(
            [label, f"{by_setting[where]:.1f}", where, f"{fmean(by_setting.values()):.1f}", str(len(by_setting))]
        )
    return ["points behind the best", "at worst", "where", "on average", "settings"], rows


def tabulate_methods(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each method in each setting on a real fleet, with what its tuning chose."""
    rows = []
    for setting in settings:
        if setting.card not in (*FLEETS, DEEPER):
            continue
        scores = setting.scores
        for label, score in scores.intervals.items():
            choice = dict(setting.get_choice(label))
            rates = [choice.pop(key, None) for key in ("client.lr", "strategy.server_lr", MOMENTUM)]
            other = "".join(f" (`{key.rpartition('.')[2]}: {value:g}`)" for key, value in choice.items())
            gain = "baseline" if label == scores.baseline else format_gain(scores, label)
            cells = ["–" if value is None else f"{value:g}" for value in rates]
            rows.append([setting.title, label + other, f"{score.mean:.1f}", gain, format_margin(scores, label), *cells])
    return ["setting", "method", "score", "gain", "tuning margin", "client rate", "server rate", "momentum"], rows
