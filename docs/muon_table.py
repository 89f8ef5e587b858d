"""The table that compares Muon on the server with momentum and Adam, for `papers.py`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache

import numpy as np
from fleets import MUON, RECORDS, Setting, format_gain

from fedsim.analysis.cards.records import RunRecord, read_records

BASELINE = "FedAvgM"
RIVALS = ("FedAdam", *MUON)


def tabulate_muon(settings: Sequence[Setting]) -> tuple[list[str], list[list[str]]]:
    """Return a header, and a row for each setting with Muon: the gains over FedAvgM, and the rounds to its score."""
    rows = []
    for setting in settings:
        if MUON[0] in setting.scores.values:
            scores = replace(setting.scores, baseline=BASELINE)
            final = scores.intervals[BASELINE].mean
            gains = [format_gain(scores, label) for label in RIVALS]
            rounds = [_find_round(setting, label, final) for label in (MUON[0], BASELINE)]
            rows.append([setting.title, f"{final:.1f}", *gains, " / ".join(rounds)])
    return ["setting", BASELINE, *(f"gain of {label}" for label in RIVALS), "rounds"], rows


def _find_round(setting: Setting, label: str, percent: float) -> str:
    """Return the first evaluation at which the mean over the seeds reaches a score."""
    runs = [run for run in _read_final_runs(setting.card) if (run.setting, run.entry) == (setting.name, label)]
    rounds, scores = np.mean([run.curves[setting.metric] for run in runs], axis=0)
    reached = rounds[100 * scores >= percent]
    return f"{reached[0]:,.0f}" if len(reached) else "never"


@cache
def _read_final_runs(card: str) -> list[RunRecord]:
    return [run for run in read_records(RECORDS / f"{card}.jsonl").values() if run.trial is None]
