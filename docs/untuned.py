"""The tables and the README's figure of one untuned run against tuning, for `papers.py`."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from statistics import fmean

import numpy as np
import yaml
from fleets import DEEPER, RECORDS, TASKS
from matplotlib import rc_context
from matplotlib.figure import Figure
from scipy.stats import sem, t

from fedsim.analysis.cards.records import RunRecord, read_records
from fedsim.analysis.render.layout import STYLE
from fedsim.analysis.render.palette import COLORS
from fedsim.strategies.shorthands.auto import Auto

RULES = {"fedavg": "FedAvg", "fedstale_recent": "FedStale-recent"}
RULE = RULES[Auto().expand().name]
NEW_TASKS = "untuned"
RATES = "untuned-rates"
REFUSED = ("regression", "privacy noise", "pretrained")
SHORTER = "Untuned with shorter steps"
DRAWN = {
    "Photos": ("fleet-phones", "fleet-skype"),
    "Photos, cropped\nand flipped": ("fleet-augmented",),
    "Text,\ntransformer": (DEEPER,),
    "Text,\nrecurrent network": ("fleet-text",),
    "Table of\nletters": ("fleet-letter",),
}
Table = tuple[list[str], list[list[str]]]
Scores = dict[int, float]
"""Percent by seed."""


@dataclass(frozen=True)
class Contest:
    """One setting: each tuned method's scores and number of trials, and each untuned entry's scores."""

    title: str
    card: str
    tuned: dict[str, Scores]
    trials: dict[str, int]
    untuned: dict[str, Scores]

    @property
    def best(self) -> str:
        return max(self.tuned, key=lambda label: fmean(self.tuned[label].values()))

    def average_tuned(self, label: str) -> float:
        """Return a tuned method's mean on the seeds of the untuned runs."""
        return fmean(self.tuned[label][seed] for seed in self.untuned[RULE])

    def format_loss(self, rule: str) -> str:
        losses = [self.tuned[self.best][seed] - score for seed, score in self.untuned[rule].items()]
        return f"{fmean(losses):+z.1f} ± {t.ppf(0.975, len(losses) - 1) * sem(losses):.1f}"


@cache
def _read_card(card: str) -> dict[str, dict[str, list[RunRecord]]]:
    runs: dict[str, dict[str, list[RunRecord]]] = defaultdict(lambda: defaultdict(list))
    for run in read_records(RECORDS / f"{card}.jsonl.xz").values():
        runs[run.setting][run.entry].append(run)
    return runs


@cache
def _read_yaml(card: str) -> dict:
    return yaml.safe_load((RECORDS.parent / f"{card}.yaml").read_text("utf-8"))


def _read_scores(card: str, setting: str) -> dict[str, Scores]:
    """A run that diverged scores 0."""
    last = _read_yaml(card)["card"].get("last", 1)
    scores: dict[str, Scores] = defaultdict(dict)
    for label, runs in _read_card(card)[setting].items():
        for run in runs:
            if run.trial is None:
                metric = next(name for name in ("test_f1_macro", "test_accuracy", "test_r2") if name in run.curves)
                scores[label][run.seed] = 0 if run.exit_code else 100 * fmean(run.curves[metric][1][-last:])
    return scores


def _count_trials(card: str, setting: str) -> dict[str, int]:
    return {label: sum(run.trial is not None for run in runs) for label, runs in _read_card(card)[setting].items()}


def read_fleets() -> list[Contest]:
    """Return the settings of the benchmark's real fleets, and of its transformer."""
    contests = []
    for task, (card, start) in TASKS.items():
        if card.startswith("fleet-") or card == DEEPER:
            untuned = f"untuned-{card.partition('-')[2]}"
            for setting in sorted(name for name in _read_card(untuned) if name.startswith(start)):
                title = ", ".join(filter(None, [task, setting.removeprefix(start)]))
                tuned = _read_scores(card, setting)
                contests.append(
                    Contest(title, card, tuned, _count_trials(card, setting), _read_scores(untuned, setting))
                )
    return contests


def read_new_tasks() -> list[Contest]:
    """Return the six tasks of the card `untuned`."""
    contests = []
    for task in (setting["name"] for setting in _read_yaml(NEW_TASKS)["across"]["task"]):
        scores = _read_scores(NEW_TASKS, task)
        untuned = {rule: scores.pop(f"Untuned {rule}") for rule in RULES.values()} | {SHORTER: scores.pop(SHORTER)}
        title = task.capitalize() + (" (refused)" if task in REFUSED else "")
        contests.append(Contest(title, NEW_TASKS, scores, _count_trials(NEW_TASKS, task), untuned))
    return contests


def tabulate_contests(contests: Sequence[Contest]) -> Table:
    """Return a header, and for each setting the tuned scores and each untuned entry's loss."""
    entries = list(contests[0].untuned)
    entries.sort(key=[*RULES.values(), SHORTER].index)
    rows = [
        [
            one.title,
            str(len(one.untuned[RULE])),
            f"{one.average_tuned('FedAvgM'):.1f}",
            one.best,
            str(one.trials[one.best]),
            f"{one.average_tuned(one.best):.1f}",
            f"{fmean(one.untuned[RULE].values()):.1f}",
            *map(one.format_loss, entries),
        ]
        for one in contests
    ]
    losses = [f"loss of {entry}".replace(SHORTER, "FedAvg at 0.3") for entry in entries]
    return [
        "setting",
        "seeds",
        "tuned FedAvgM",
        "best tuned method",
        "its trials",
        "its score",
        "`auto`",
        *losses,
    ], rows


def tabulate_rates() -> Table:
    """Return a header, and each task's mean score at other rates."""
    entries = [entry["name"] for entry in _read_yaml(RATES)["compare"]]
    rows = []
    for task in (setting["name"] for setting in _read_yaml(RATES)["across"]["task"]):
        scores = _read_scores(RATES, task)
        rows.append([task.capitalize(), *(f"{fmean(scores[entry].values()):z.1f}" for entry in entries)])
    return ["task", *entries], rows


def draw_untuned(path: Path) -> None:
    """Draw each task's mean over its settings. The file's description holds the values, as JSON."""
    contests = read_fleets()
    tasks = [[one for one in contests if one.card in cards] for cards in DRAWN.values()]
    bars = {
        "FedAvg with momentum, tuned": [fmean(one.average_tuned("FedAvgM") for one in task) for task in tasks],
        "best method, tuned": [fmean(one.average_tuned(one.best) for one in task) for task in tasks],
        "auto, one run": [fmean(fmean(one.untuned[RULE].values()) for one in task) for task in tasks],
    }
    with rc_context(STYLE):
        figure = Figure((8, 3.2), layout="constrained")
        axes = figure.subplots()
        for shift, (label, values), color in zip((-1, 0, 1), bars.items(), ("silver", "gray", COLORS[0]), strict=True):
            drawn = axes.bar(np.arange(len(tasks)) + 0.28 * shift, values, 0.26, label=label, color=color)
            axes.bar_label(drawn, fmt="%.0f", padding=2)
        axes.set_xticks(range(len(tasks)), list(DRAWN))
        axes.set(ylabel="test accuracy (%)", ylim=(0, 100))
        figure.legend(loc="outside upper center", ncols=3)
        figure.savefig(path, dpi=130, metadata={"Description": json.dumps(bars)})
