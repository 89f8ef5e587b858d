"""The tables of the benchmark on real fleets, and the README's figure, for `papers.py`."""

from __future__ import annotations

import csv
import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from string import ascii_lowercase

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from rare_clients import RECENT, UNDERTUNED, Result, format_margin, mark, pair

from fedsim.analysis.render.layout import STYLE
from fedsim.analysis.render.palette import COLORS, GRID_COLOR, TEXT_COLOR
from fedsim.analysis.results.decisions import Paired

SHIFTS = Path(__file__).parents[1] / "scenarios" / "cards" / "results" / "label-shifts.csv"
FLEETS = ("fleet-phones", "fleet-skype", "fleet-letter", "fleet-extrasensory")
SIMULATED = "rare-clients"
CANDIDATES = ("FedAvg", "FedAvgM", RECENT)
"""The methods that run on all fleets."""
PANELS = {
    "Images, phones": ("fleet-phones", ""),
    "Images, Skype": ("fleet-skype", ""),
    "Images, simulated absences": (SIMULATED, ""),
    "Letters, phones": ("fleet-letter", "phones, "),
    "Letters, Skype": ("fleet-letter", "Skype, "),
    "Sensors, phones": ("fleet-extrasensory", ""),
}
"""Each task and fleet, with its card and the start of its settings' names."""
LEGEND = {
    "FedAvgM": ("FedAvgM", "o", -0.004),
    RECENT: (RECENT, "s", 0.004),
    "FedAU": ("FedAU", "D", -0.012),
    "FedStale": ("FedStale", "P", 0.012),
    "FedVARP": ("FedVARP", "X", -0.004),
    "Gossip with balance": ("Gossip", "*", 0.004),
}
"""Each label's name and marker, and the offset that keeps its bar clear of the others."""
SPREAD = {"unequal": -0.018, "daily": 0.018}
"""Offsets for the simulated patterns that have the shift of `long absences`."""
MOMENTUM = "strategy.server_optimizer.momentum"


@dataclass(frozen=True)
class Setting:
    """One setting of a card, without the methods that have no runs."""

    panel: str
    card: str
    name: str
    shift: float
    comparison: Result

    @property
    def title(self) -> str:
        return ", ".join(filter(None, [self.panel, self.name.removeprefix(PANELS[self.panel][1])]))

    @property
    def metric(self) -> str:
        return str(self.comparison["tuning"]["metric"])

    @property
    def scores(self) -> Paired:
        return pair(self.comparison, self.metric)

    def get_choice(self, label: str) -> Mapping[str, float]:
        (values,) = (
            one["values"] for one in self.comparison["tuning"]["tried"] if one["picked"] and one["label"] == label
        )
        return dict(values)


def read_settings(results: Mapping[str, Result]) -> list[Setting]:
    """Return the settings in the order of the panels. A label shift is the mean over the seeds."""
    shifts = defaultdict(list)
    with SHIFTS.open(newline="") as file:
        for row in csv.DictReader(file):
            shifts[row["card"], row["setting"]].append(float(row["label_shift"]))
    settings = []
    for panel, (card, start) in PANELS.items():
        comparisons = results[card].get("settings") or {"": results[card]["comparison"]}
        for name, comparison in comparisons.items():
            if name.startswith(start):
                missing = results[card]["not_run"]
                entries = [entry for entry in comparison["strategies"] if f"{entry['label']}, {name}" not in missing]
                shift = fmean(shifts[card, name])
                settings.append(Setting(panel, card, name, shift, {**comparison, "strategies": entries}))
    return settings


def _format_gain(scores: Paired, label: str) -> str:
    gain = scores.differences[label]
    return f"{gain.mean:+.1f} ± {gain.high - gain.mean:.1f}{mark(scores, label)}"


def tabulate_gains(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each setting on a real fleet, with FedAvg's score and the gains over it."""
    rows = []
    for setting in settings:
        if setting.card in FLEETS:
            scores = setting.scores
            gains = [_format_gain(scores, label) for label in CANDIDATES[1:]]
            rows.append([setting.title, f"{setting.shift:.2f}", f"{scores.intervals['FedAvg'].mean:.1f}", *gains])
    return ["setting", "label shift", "FedAvg", *(f"gain of {label}" for label in CANDIDATES[1:])], rows


def tabulate_losses(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and each candidate's worst loss in accuracy to the best candidate on a real fleet."""
    losses: dict[str, dict[str, float]] = defaultdict(dict)
    for setting in settings:
        if setting.card in FLEETS and setting.metric == "test_accuracy":
            means = {label: setting.scores.intervals[label].mean for label in CANDIDATES}
            for label, mean in means.items():
                losses[label][setting.title] = max(means.values()) - mean
    rows = []
    for label, by_setting in losses.items():
        where = max(by_setting, key=by_setting.__getitem__)
        rows.append([label, f"{by_setting[where]:.1f}", where, f"{fmean(by_setting.values()):.1f}"])
    return ["points behind the best of the three", "at worst", "where", "on average"], rows


def tabulate_methods(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each method in each setting on a real fleet, with what its tuning chose."""
    rows = []
    for setting in settings:
        if setting.card not in FLEETS:
            continue
        scores = setting.scores
        for label, score in scores.intervals.items():
            choice = dict(setting.get_choice(label))
            rates = [choice.pop(key, None) for key in ("client.lr", "strategy.server_lr", MOMENTUM)]
            other = "".join(f" (`{key.removeprefix('strategy.')}: {value:g}`)" for key, value in choice.items())
            gain = "baseline" if label == "FedAvg" else _format_gain(scores, label)
            cells = ["–" if value is None else f"{value:g}" for value in rates]
            rows.append([setting.title, label + other, f"{score.mean:.1f}", gain, format_margin(scores, label), *cells])
    return ["setting", "method", "score", "gain", "tuning margin", "client rate", "server rate", "momentum"], rows


def _list_drawn(setting: Setting) -> list[str]:
    """Return the methods in the figure. Three simulated patterns have the same shift, so only two methods fit."""
    labels = CANDIDATES if setting.card == SIMULATED else LEGEND
    return [label for label in labels if label in setting.scores.differences]


def describe_margins(settings: Sequence[Setting]) -> str:
    """Return the caption's sentence on the figure's undertuned methods."""
    panels: dict[str, dict[str, None]] = defaultdict(dict)  # By method, in the figure's order.
    for setting in settings:
        for label in ("FedAvg", *_list_drawn(setting)):
            if setting.scores.margins[label] > UNDERTUNED:
                panels[LEGEND.get(label, (label,))[0]][setting.panel] = None
    letters = dict(zip(PANELS, ascii_lowercase, strict=False))
    listed = ", ".join(f"{name} ({', '.join(letters[panel] for panel in found)})" for name, found in panels.items())
    return (
        "*Bars are 95% intervals over ten seeds. Overlapping points are moved sideways, and the rows' scales differ. "
        f"Panel {letters[next(one.panel for one in settings if one.card == SIMULATED)]} omits further methods. "
        f"More tuning might add over {UNDERTUNED} points in these panels: {listed}.*"
    )


def draw_gains(settings: Sequence[Setting], path: Path) -> None:
    """Draw the gains over FedAvg against the label shift. The file's description holds the values, as JSON."""
    values = []
    with rc_context(STYLE):
        figure = Figure((9.6, 6), layout="constrained")
        grid = figure.subplots(2, 3, sharex=True, sharey="row", height_ratios=(3, 2))
        for axes, letter, panel in zip(grid.flat, ascii_lowercase, PANELS, strict=False):
            values += _draw_panel(axes, letter, [setting for setting in settings if setting.panel == panel])
        figure.supxlabel("label shift: how far the classes that training sees are from those of all data", size=11)
        figure.supylabel("gain over FedAvg (percentage points)", size=11)
        figure.legend(
            *grid[0, 0].get_legend_handles_labels(), loc="outside upper center", ncols=len(LEGEND), fontsize=11
        )
        figure.savefig(path, dpi=130, metadata={"Description": json.dumps(values)})


def _draw_panel(axes: Axes, letter: str, settings: Sequence[Setting]) -> list[dict[str, object]]:
    values: list[dict[str, object]] = []
    for color, (label, (name, marker, offset)) in zip(COLORS, LEGEND.items(), strict=False):
        drawn = [setting for setting in settings if label in _list_drawn(setting)]
        if not drawn:
            continue
        gains = [setting.scores.differences[label] for setting in drawn]
        places = [setting.shift + offset + SPREAD.get(setting.name, 0) for setting in drawn]
        style = {"color": color, "marker": marker, "label": name, "lw": 0, "elinewidth": 1.3}
        axes.errorbar(places, [gain.mean for gain in gains], [gain.high - gain.mean for gain in gains], **style)
        for setting, gain in zip(drawn, gains, strict=True):
            point = {"card": setting.card, "setting": setting.name, "method": label, "shift": setting.shift}
            values.append(point | {"low": gain.low, "gain": gain.mean, "high": gain.high})
    axes.axhline(0, color=TEXT_COLOR, lw=1)
    axes.grid(axis="y", color=GRID_COLOR)
    unit = "" if settings[0].metric == "test_accuracy" else " (macro F1)"
    axes.set_title(f"{letter}. {settings[0].panel}{unit}", size=11)
    return values
