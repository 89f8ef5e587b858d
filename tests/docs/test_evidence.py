"""The README's evidence and the recommended strategy follow from the recorded runs, without the pages' generators."""

import json
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from PIL import Image
from scipy.stats import ttest_rel

from fedsim.analysis.cards.records import read_records
from fedsim.study.tuning.searches.careful import Careful
from fedsim.study.tuning.searches.climb import Climb
from fedsim.study.tuning.searches.closing import Closing
from fedsim.study.tuning.searches.space import Axis, Scale, Space

ROOT = Path(__file__).parents[2]
RECENT = "FedStale-recent"
MOMENTUM_METHODS = ("FedAvgM", RECENT)
MUON = ("FedAvg with Muon", f"{RECENT} with Muon")
SENSORS = "fleet-extrasensory"
AUGMENTED = "fleet-augmented"
TEXT = "fleet-text"
FLEETS = {"fleet-phones": 2, "fleet-skype": 2, AUGMENTED: 2, "fleet-letter": 4, SENSORS: 1, TEXT: 1}
"""Each card's number of settings."""
DEEPER = "muon-transformer"
DRAWN = [card for card in FLEETS if card != TEXT]
FURTHER = {
    "fleet-phones": ("FedAvg", "FedVARP", "FedStale", "FedAU", "Gossip with balance", *MUON),
    "fleet-skype": ("FedAvg", *MUON),
    AUGMENTED: ("FedAvg", "FedAdam", *MUON),
    "fleet-letter": ("FedAvg", *MUON),
    SENSORS: ("FedAvg", *MUON),
    TEXT: ("FedAdam", *MUON),
}
MOMENTUM = "strategy.server_optimizer.momentum"
AXES = {
    "client.lr": Axis((1,)),
    "strategy.server_lr": Axis((1,)),
    MOMENTUM: Axis((0,), "momentum"),
    "strategy.server_optimizer.tau": Axis((0.001,), "number", step=10),
    "strategy.beta": Axis((0.5,), "number", high=1),
    "strategy.cutoff": Axis((50,), "integer", low=1),
}


@cache
def read_card(card):
    """Return the runs by setting and entry, in the order of their seeds."""
    runs = defaultdict(lambda: defaultdict(list))
    for run in sorted(
        read_records(ROOT / f"scenarios/cards/results/{card}.jsonl.xz").values(), key=lambda run: run.seed
    ):
        runs[run.setting][run.entry].append(run)
    return runs


def read_curve(run):
    """Return the rounds and values of the tuned metric. Only ExtraSensory has a macro F1."""
    return run.curves.get("test_f1_macro") or run.curves["test_accuracy"]


def read_late(run):
    if run.exit_code:
        return [np.nan]
    last = 3 if "test_f1_macro" in run.curves or run.summary["name"].startswith(DEEPER) else 5
    return read_curve(run)[1][-last:]


def score(run):
    return 100 * np.mean(read_late(run))


def list_scores(runs):
    return [score(run) for run in runs if run.trial is None]


def compute_gain(card, setting, label, baseline="FedAvg"):
    """Return the interval of a gain, with Bonferroni's correction for all of the card's methods."""
    entries = read_card(card)[setting]
    methods = max(map(len, read_card(card).values()))
    test = ttest_rel(list_scores(entries[label]), list_scores(entries[baseline]))
    return test.confidence_interval(1 - 0.05 / (methods - 1))


def compute_margin(card, setting, label):
    trials = [run for run in read_card(card)[setting][label] if run.trial is not None]
    keys = [key for key in AXES if key in trials[0].trial]
    climb = Careful() if card in (AUGMENTED, TEXT, DEEPER) else Climb()
    search = Closing(climb=climb) if card in (*FLEETS, DEEPER) else climb
    scale = Scale(untrained=read_curve(trials[0])[1][0], perfect=1)
    scores = defaultdict(list)
    for run in trials:
        scores[tuple(run.trial[key] for key in keys)].append(search.score(read_late(run), scale))
    # The test of the shipped results checks that the recorded trials lead to this choice.
    saved = read_saved(card)
    tried = (saved["settings"][setting] if setting else saved["comparison"])["tuning"]["tried"]
    (choice,) = (trial["values"] for trial in tried if trial["picked"] and trial["label"] == label)
    start = ({"FedAvgM": 0.9} | dict.fromkeys(MUON, 0.8)).get(label, 0)
    axes = AXES | {MOMENTUM: Axis((start,), "momentum")}
    space = Space([axes[key] for key in keys])
    return 100 * search.measure_margin(space, scores, tuple(choice[key] for key in keys), scale)


@cache
def read_saved(card):
    return json.loads((ROOT / f"docs/cards/{card}.json").read_text())


def derive_mark(card, setting, label, baseline="FedAvg"):
    if label == baseline:
        return ""
    low, high = compute_gain(card, setting, label, baseline)
    if low > 0:
        return "▲" if low > compute_margin(card, setting, baseline) else "△"
    if high < 0:
        return "▼" if -high > compute_margin(card, setting, label) else "▽"
    return ""


def read_block(page, block):
    return (ROOT / page).read_text("utf-8").partition(f"<!-- {block} -->")[2].partition("<!-- end -->")[0].strip()


def read_table(page, block):
    header, _, *rows = (re.split(r" *\| *", line.strip("| ")) for line in read_block(page, block).splitlines())
    return header, rows


def read_figure():
    with Image.open(ROOT / "docs/figures/gain-by-label-shift.png") as image:
        points = json.loads(image.info["Description"])
    return {(point["card"], point["setting"], point["method"]): point for point in points}


def read_shifts():
    table = pd.read_csv(ROOT / "scenarios/cards/results/label-shifts.csv", keep_default_na=False)
    return table.set_index(["card", "setting", "seed"]).label_shift


def test_each_row_of_the_phones_has_the_mean_verdict_and_margin_of_the_records():
    _, rows = read_table("scenarios/cards/benchmark.md", "fleet")
    entries = read_card("real-fleet")[""]
    assert {row[0] for row in rows} == {*entries}
    for label, average, _, margin, *_ in rows:
        assert average == f"{np.mean(list_scores(entries[label])):.1f}{derive_mark('real-fleet', '', label)}"
        expected = compute_margin("real-fleet", "", label)
        assert margin == f"{expected:.1f}" + (", undertuned" if expected > 1.5 else "")


@pytest.mark.parametrize(("card", "settings"), FLEETS.items())
def test_each_setting_has_all_its_methods_and_ten_fresh_seeds(card, settings):
    first = 61 if card in (AUGMENTED, TEXT) else 31
    assert len(read_card(card)) == settings
    assert not read_saved(card)["not_run"]
    for entries in read_card(card).values():
        assert entries.keys() == {*MOMENTUM_METHODS, *FURTHER[card]}
        for runs in entries.values():
            assert [run.seed for run in runs if run.trial is None] == [*range(first, first + 10)]


def test_the_deeper_network_has_three_methods_and_five_fresh_seeds():
    assert not read_saved(DEEPER)["not_run"]
    seeds = {label: [run.seed for run in runs if run.trial is None] for label, runs in read_card(DEEPER)[""].items()}
    assert seeds == {label: [*range(61, 66)] for label in ("FedAvgM", "FedAdam", MUON[0])}


def test_the_figure_has_the_gains_and_shifts_of_the_records():
    shifts = read_shifts().groupby(["card", "setting"]).mean()
    expected = {}
    for card in (*DRAWN, "rare-clients"):
        for setting, entries in read_card(card).items():
            for label in entries.keys() - {"FedAvg"} if card in FLEETS else MOMENTUM_METHODS:
                low, high = compute_gain(card, setting, label)
                expected[card, setting, label] = pytest.approx([shifts[card, setting], low, (low + high) / 2, high])
    drawn = {key: [point[name] for name in ("shift", "low", "gain", "high")] for key, point in read_figure().items()}
    assert drawn == expected


def test_each_run_of_fedavg_has_its_label_shift_beside_the_records():
    shifts = read_shifts()
    for card in (*DRAWN, "rare-clients"):
        runs = [run for entries in read_card(card).values() for run in entries["FedAvg"] if run.trial is None]
        assert sorted(shifts[card].index) == sorted((run.setting, run.seed) for run in runs)
        # The records of `rare-clients` have no shift of their own.
        for run in runs if card in FLEETS else ():
            assert shifts[card, run.setting, run.seed] == pytest.approx(run.summary["label_shift"]["value"], abs=1e-6)


def test_each_row_of_the_fleets_has_the_score_verdict_and_margin_of_the_records():
    _, rows = read_table("scenarios/cards/benchmark.md", "methods")
    shown = [
        (label.partition(" (")[0], mean, re.sub("[^▲△▼▽]", "", gain), margin)
        for _, label, mean, gain, margin, *_ in rows
    ]
    expected = [
        (
            label,
            f"{np.mean(list_scores(runs)):.1f}",
            derive_mark(card, setting, label, "FedAvgM" if card in (TEXT, DEEPER) else "FedAvg"),
            f"{compute_margin(card, setting, label):.1f}",
        )
        for card in (*FLEETS, DEEPER)
        for setting, entries in read_card(card).items()
        for label, runs in entries.items()
    ]
    assert sorted(shown) == sorted(expected)


def test_the_caption_names_the_undertuned_methods_of_the_figure():
    drawn = {(card, setting, label) for card, setting, method in read_figure() for label in ("FedAvg", method)}
    undertuned = {label.removesuffix(" with balance") for *where, label in drawn if compute_margin(*where, label) > 1.5}
    assert {
        *re.findall(r"Fed[\w-]+(?: with Muon)?|Gossip", read_block("docs/explanation/rare-clients.md", "undertuned"))
    } == undertuned


def test_fedstale_recent_loses_less_than_a_point_to_fedavg_in_all_seven_settings():
    cards = ("real-fleet", "rare-clients", "rare-clients-fashion")
    settings = [(card, setting) for card in cards for setting in read_card(card)]
    assert len(settings) == 7
    assert min(compute_gain(*where, RECENT).low for where in settings) > -1


def compute_losses():
    """Return each candidate's loss in accuracy to the best in each setting of a fleet, and NaN where it has not run."""
    settings = [entries for card in FLEETS if card != SENSORS for entries in read_card(card).values()]
    means = pd.DataFrame({label: np.mean(list_scores(runs)) for label, runs in entries.items()} for entries in settings)
    means = means[["FedAvg", *MOMENTUM_METHODS, *MUON]]
    return means.rsub(means.max(axis=1), axis=0)


def test_the_worst_losses_are_those_of_the_records():
    _, rows = read_table("docs/explanation/rare-clients.md", "losses")
    assert {label: (worst, mean, int(count)) for label, worst, _, mean, count in rows} == {
        label: (f"{losses.max():.1f}", f"{losses.mean():.1f}", losses.count())
        for label, losses in compute_losses().items()
    }


def test_each_row_of_muon_has_the_gains_verdicts_and_rounds_of_the_records():
    def describe_gain(card, setting, label):
        if label not in read_card(card)[setting]:
            return "–"
        low, high = compute_gain(card, setting, label, "FedAvgM")
        return f"{(low + high) / 2:+.1f} ± {(high - low) / 2:.1f}{derive_mark(card, setting, label, 'FedAvgM')}"

    def find_round(runs, target):
        curves = pd.DataFrame(dict(zip(*read_curve(run), strict=True)) for run in runs if run.trial is None)
        return next((f"{round:,}" for round, mean in curves.mean().items() if 100 * mean >= target), "never")

    expected = []
    for card in (*FLEETS, DEEPER):
        for setting, entries in read_card(card).items():
            final = np.mean(list_scores(entries["FedAvgM"]))
            gains = [describe_gain(card, setting, label) for label in ("FedAdam", *MUON)]
            rounds = [find_round(entries[one], final) if one in entries else "–" for one in ("FedAvgM", *MUON)]
            expected.append([f"{final:.1f}", *gains, " / ".join(rounds)])
    _, rows = read_table("docs/explanation/rare-clients.md", "muon")
    assert sorted(row[1:] for row in rows) == sorted(expected)


def test_the_gaps_of_the_starting_values_are_those_of_the_records():
    def list_gaps(card, setting, label):
        tried = (read_saved(card)["settings"][setting] if setting else read_saved(card)["comparison"])["tuning"][
            "tried"
        ]
        choices = {trial["label"]: (*trial["values"].values(),) for trial in tried if trial["picked"]}
        trials = [run for run in read_card(card)[setting][label] if run.trial]
        scores = {(*run.trial.values(),): score(run) for run in trials if run.seed == trials[0].seed}
        for share in (0.25, 0.5, 1):
            points = [(share * np.prod(choices["FedAvg"]) / rate, rate, 0.8) for rate in (4, 2)]
            yield next((f"{scores[choices[label]] - scores[point]:z.1f}" for point in points if point in scores), "–")

    expected = [
        [" / ".join(list_gaps(card, one, label)) for label in MUON] for card in DRAWN for one in read_card(card)
    ]
    _, rows = read_table("scenarios/cards/benchmark.md", "starting values")
    assert sorted(row[1:] for row in rows) == sorted(expected)


def test_the_recommended_tuned_method_has_the_smallest_worst_loss():
    card = yaml.safe_load((ROOT / f"scenarios/cards/{AUGMENTED}.yaml").read_text("utf-8"))
    strategies = {entry["name"]: entry["strategy"] for entry in card["compare"]}
    best = strategies[compute_losses().max().idxmin()]
    guide = (ROOT / "docs/explanation/choosing-a-strategy.md").read_text("utf-8")
    optimizer = " with Muon" if best.get("server_optimizer") == {"kind": "muon"} else ""
    assert re.findall(r"\*\*After tuning, `(\w+)`( with Muon)?", guide) == [(best["name"], optimizer)]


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
