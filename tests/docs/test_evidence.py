"""The README's evidence and the recommended strategy follow from the recorded runs, without the pages' generators."""

import json
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from scipy.stats import ttest_rel

from fedsim.analysis.cards.records import read_records
from fedsim.analysis.results.tuning_margin import estimate_margin
from fedsim.study.tuning.searches.space import Axis, Space

ROOT = Path(__file__).parents[2]
RECENT = "FedStale-recent"
LABELS = {"`fedavgm`": "FedAvgM", "`fedstale_recent`": RECENT, "Gossip (`rare`)": "Gossip with balance"}
AXES = {
    "client.lr": Axis((1,)),
    "strategy.server_lr": Axis((1,)),
    "strategy.beta": Axis((0.5,), "number", high=1),
    "strategy.cutoff": Axis((50,), "integer", low=1),
}


@cache
def read_card(card):
    """Return the runs by setting and entry, in the order of their seeds."""
    runs = defaultdict(lambda: defaultdict(list))
    for run in sorted(read_records(ROOT / f"scenarios/cards/results/{card}.jsonl").values(), key=lambda run: run.seed):
        runs[run.setting][run.entry].append(run)
    return runs


def score(run):
    return np.nan if run.exit_code else 100 * np.mean(run.curves["test_accuracy"][1][-5:])


def list_scores(runs):
    return [score(run) for run in runs if run.trial is None]


def compute_gain(entries, label):
    """Return the interval of a gain over FedAvg, with Bonferroni's correction."""
    test = ttest_rel(list_scores(entries[label]), list_scores(entries["FedAvg"]))
    return test.confidence_interval(1 - 0.05 / (len(entries) - 1))


def compute_margin(card, setting, label):
    trials = [run for run in read_card(card)[setting][label] if run.trial is not None]
    keys = [key for key in AXES if key in trials[0].trial]
    scores = defaultdict(list)
    for run in trials:
        scores[tuple(run.trial[key] for key in keys)].append(score(run))
    # The test of the shipped results checks that the recorded trials lead to this choice.
    saved = read_saved(card)
    tried = (saved["settings"][setting] if setting else saved["comparison"])["tuning"]["tried"]
    (choice,) = (trial["values"] for trial in tried if trial["picked"] and trial["label"] == label)
    return estimate_margin(scores, tuple(choice[key] for key in keys), Space([AXES[key] for key in keys]).list_near)


@cache
def read_saved(card):
    return json.loads((ROOT / f"docs/cards/{card}.json").read_text())


def derive_mark(card, setting, label):
    if label == "FedAvg":
        return ""
    low, high = compute_gain(read_card(card)[setting], label)
    if low > 0:
        return "▲" if low > compute_margin(card, setting, "FedAvg") else "△"
    if high < 0:
        return "▼" if -high > compute_margin(card, setting, label) else "▽"
    return ""


def read_table(page, block):
    text = (ROOT / page).read_text("utf-8").partition(f"<!-- {block} -->")[2].partition("<!-- end -->")[0]
    header, _, *rows = (re.split(r" *\| *", line.strip("| ")) for line in text.strip().splitlines())
    return header, rows


@pytest.mark.parametrize(("row", "card", "setting"), [(0, "real-fleet", ""), (1, "rare-clients", "unequal")])
def test_each_cell_of_the_readme_has_the_mean_verdict_and_margin_of_the_records(row, card, setting):
    header, rows = read_table("README.md", "headline table")
    assert (len(header), len(rows)) == (9, 2)
    for name, cell in zip(header[1:], rows[row][1:], strict=True):
        label = LABELS.get(name, name)
        source = card if label in read_card(card)[setting] else "rare-clients-focus"
        mean = np.mean(list_scores(read_card(source)[setting][label]))
        assert cell == f"{mean:.1f}{derive_mark(source, setting, label)} ({compute_margin(source, setting, label):.1f})"


def test_a_large_margin_on_the_phones_is_called_undertuned():
    _, rows = read_table("docs/explanation/rare-clients.md", "fleet")
    expected = {label: compute_margin("real-fleet", "", label) > 1.5 for label in read_card("real-fleet")[""]}
    assert {row[0]: "undertuned" in row[3] for row in rows} == expected


def test_fedstale_recent_loses_less_than_a_point_to_fedavg_in_all_seven_settings():
    settings = [
        entries
        for card in ("real-fleet", "rare-clients", "rare-clients-fashion")
        for entries in read_card(card).values()
    ]
    assert len(settings) == 7
    assert min(compute_gain(entries, RECENT).low for entries in settings) > -1


def test_the_recommended_start_has_the_smallest_worst_loss_on_cifar():
    settings = [entries for card in ("real-fleet", "rare-clients") for entries in read_card(card).values()]
    means = pd.DataFrame({label: np.mean(list_scores(runs)) for label, runs in entries.items()} for entries in settings)
    worst = means.rsub(means.max(axis=1), axis=0).dropna(axis=1).max()
    assert worst.idxmin() == "FedAvgM"
    assert worst[["FedAvgM", RECENT]].round(1).tolist() == [2.7, 3.4]
    for page in ("README.md", "docs/explanation/choosing-a-strategy.md"):
        assert "**Start with `fedavgm`" in (ROOT / page).read_text("utf-8")


@pytest.mark.parametrize("label", ["FedAvg", "FedVARP"])
def test_the_explanation_of_the_phones_starts_from_the_recorded_runs(label):
    runs = pd.read_csv(ROOT / "docs/cards/real-fleet-explanation.csv")
    actual = runs[(runs.method == label) & (runs.schedule == "actual")].sort_values("seed")
    assert [*100 * actual.score] == pytest.approx(list_scores(read_card("real-fleet")[""][label]), abs=1e-9)


def test_the_card_of_focus_takes_its_rivals_from_the_benchmark():
    for setting, entries in read_card("rare-clients-focus").items():
        assert {label: len(runs) for label, runs in entries.items()} == dict.fromkeys(("FedAvg", RECENT, "FOCUS"), 34)
        for label in ("FedAvg", RECENT):
            own, original = (
                {run.key: run for run in runs[label]} for runs in (entries, read_card("rare-clients")[setting])
            )
            assert own == original
    assert {*read_card("rare-clients-focus")} == {"unequal", "long absences"}
