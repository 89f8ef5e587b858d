"""The tables of Muon on the server, against its rivals and at its starting values, for `papers.py`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache

import numpy as np
from fleets import MOMENTUM, MUON, RECORDS, Setting, format_gain

from fedsim.analysis.cards.records import RunRecord, read_records
from fedsim.optimizers.server.muon import Muon

BASELINE = "FedAvgM"
RIVALS = ("FedAdam", *MUON)
SHARES = {"¼": 0.25, "½": 0.5, "1": 1}
"""Products of the two rates, as shares of FedAvg's."""


def tabulate_muon(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each setting with Muon: the gains over FedAvgM, and the rounds to its score."""
    rows = []
    for setting in settings:
        if MUON[0] in setting.scores.values:
            scores = replace(setting.scores, baseline=BASELINE)
            final = scores.intervals[BASELINE].mean
            gains = [format_gain(scores, label) for label in RIVALS]
            rounds = [_find_round(setting, label, final) for label in (BASELINE, *MUON)]
            rows.append([setting.title, f"{final:.1f}", *gains, " / ".join(rounds)])
    return ["setting", BASELINE, *(f"gain of {label}" for label in RIVALS), "rounds"], rows


def tabulate_starts(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and for each setting how far each method's trials at the starting values trail its choice."""
    rows = [
        [setting.title, *(" / ".join(_find_gap(setting, label, share) for share in SHARES.values()) for label in MUON)]
        for setting in settings
        if setting.has_fedavg and MUON[0] in setting.scores.values
    ]
    return ["setting", *(f"{label}, at {' / '.join(SHARES)}" for label in MUON)], rows


def _find_gap(setting: Setting, label: str, share: float) -> str:
    plain = setting.get_choice("FedAvg")
    product = share * plain["client.lr"] * plain["strategy.server_lr"]
    tried = [trial for trial in setting.comparison["tuning"]["tried"] if trial["label"] == label]
    (chosen,) = (trial["results"][0] for trial in tried if trial["picked"])
    for rate in (4, 2):
        for trial in tried:
            if trial["values"] == {"client.lr": product / rate, "strategy.server_lr": rate, MOMENTUM: Muon().momentum}:
                return f"{100 * (chosen - trial['results'][0]):z.1f}"
    return "–"


def _find_round(setting: Setting, label: str, percent: float) -> str:
    """Return the first evaluation at which the mean over the seeds reaches a score."""
    if label not in setting.scores.values:
        return "–"
    runs = [run for run in _read_final_runs(setting.card) if (run.setting, run.entry) == (setting.name, label)]
    rounds, scores = np.mean([run.curves[setting.metric] for run in runs], axis=0)
    reached = rounds[100 * scores >= percent]
    return f"{reached[0]:,.0f}" if len(reached) else "never"


@cache
def _read_final_runs(card: str) -> list[RunRecord]:
    return [run for run in read_records(RECORDS / f"{card}.jsonl.xz").values() if run.trial is None]
