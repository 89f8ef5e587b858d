"""The rule of `auto`, its refusals and the advice follow from the recorded runs, without the pages' generators."""

import json
import re
from functools import cache

import numpy as np
import pandas as pd
import pytest
import yaml
from PIL import Image

import fedsim
from fedsim.scenario import from_dict
from tests.docs.test_evidence import DEEPER, FLEETS, RECENT, ROOT, read_card, read_table

RULES = {"FedAvg": "fedavg", RECENT: "fedstale_recent"}
REFUSED = ["regression", "privacy noise", "pretrained"]
IMAGES = ["fleet-phones", "fleet-skype", "fleet-augmented"]
REPORT = "scenarios/cards/untuned.md"
GUIDE = "docs/explanation/choosing-a-strategy.md"


def read_text(page):
    return " ".join((ROOT / page).read_text("utf-8").split())


@cache
def read_yaml(card):
    return yaml.safe_load((ROOT / f"scenarios/cards/{card}.yaml").read_text("utf-8"))


def read_scores(card, setting):
    """Return the final scores in percent, with a row for each seed and a column for each entry."""

    def score(run):
        curve = run.curves.get("test_f1_macro") or run.curves.get("test_accuracy") or run.curves["test_r2"]
        return 0 if run.exit_code else 100 * np.mean(curve[1][-read_yaml(card)["card"].get("last", 1) :])

    entries = read_card(card)[setting].items()
    return pd.DataFrame({label: {run.seed: score(run) for run in runs if run.trial is None} for label, runs in entries})


@cache
def compare_on_fleets():
    """Return the means of each rule, of FedAvgM and of the best tuned method on their common seeds, by setting."""
    rows = {}
    for card in (*FLEETS, DEEPER):
        untuned = f"untuned-{card.partition('-')[2]}"
        for setting in read_card(card):
            tuned, own = read_scores(card, setting), read_scores(untuned, setting)
            assert own.notna().sum().tolist() == [read_yaml(untuned)["card"]["seeds"]] * len(RULES)
            common = tuned.loc[own.index].mean()
            rows[card, setting] = {**own.mean(), "FedAvgM": common["FedAvgM"], "best": common[tuned.mean().idxmax()]}
    return pd.DataFrame(rows).T


@cache
def compare_on_new_tasks():
    means = pd.DataFrame({task: read_scores("untuned", task).mean() for task in read_card("untuned")}).T
    best = means[["FedAvgM", "FedAvg with Muon"]].max(axis=1)
    return means.rename(columns=lambda label: label.removeprefix("Untuned ")).assign(best=best)


def list_losses(means, rule=RECENT):
    return means["best"] - means[rule]


def test_auto_has_the_rule_with_the_smallest_worst_loss_and_the_tested_values():
    rule = min(RULES, key=lambda rule: list_losses(compare_on_fleets(), rule).max())
    card = read_yaml("untuned-phones")
    (entry,) = (entry for entry in card["compare"] if entry["name"] == rule)
    task = {"name": "s", "rounds": card["rounds"], "data": {"dataset": "digits", "clients": 2}, "model": "mlp"}
    steps = {key: card["client"][key] for key in ("local_steps", "batch_size")}
    tested = from_dict(task | {"strategy": entry["strategy"], "client": card["client"], "server": card["server"]})
    assert from_dict(task | {"strategy": "auto", "client": steps}) == tested


def test_the_untuned_runs_have_the_data_and_the_cohorts_of_the_tuned_ones():
    for card, setting in compare_on_fleets().index:
        tuned = {run.seed: run for run in read_card(card)[setting]["FedAvgM"] if run.trial is None}
        for run in read_card(f"untuned-{card.partition('-')[2]}")[setting][RECENT]:
            assert run.data == tuned[run.seed].data
            assert run.summary["schedule_hash"] == tuned[run.seed].summary["schedule_hash"]


@pytest.mark.parametrize(("block", "compare"), [("fleets", compare_on_fleets), ("tasks", compare_on_new_tasks)])
def test_the_tables_have_the_losses_of_the_records(block, compare):
    header, rows = read_table(REPORT, f"untuned {block}")
    for rule in RULES:
        shown = [float(row[header.index(f"loss of {rule}")].split()[0]) for row in rows]
        # The table rounds to one decimal.
        assert sorted(shown) == pytest.approx(sorted(list_losses(compare(), rule)), abs=0.05 + 1e-9)


@pytest.mark.parametrize("page", ["README.md", GUIDE, REPORT])
def test_the_pages_count_the_settings_in_which_auto_holds(page):
    losses = np.array([*list_losses(compare_on_fleets()), *list_losses(compare_on_new_tasks()).drop(REFUSED)])
    assert f"in {sum(losses <= 2)} of the {len(losses)} settings" in read_text(page).replace("**", "")
    assert np.sort(losses[losses > 2]).round().tolist() == [3, 10]


def test_auto_trailed_wherever_it_refuses():
    assert (list_losses(compare_on_new_tasks())[REFUSED] > 2).all()


def test_the_advice_under_privacy_noise_is_the_best_recorded_method():
    assert compare_on_new_tasks().loc["privacy noise"].drop("best").idxmax() == "FedAvgM"
    assert "**Under privacy noise, tune `fedavgm`.**" in read_text(GUIDE)


def test_the_readme_quotes_and_draws_the_recorded_gains():
    means = compare_on_fleets()
    gains = (means[RECENT] - means["FedAvgM"]).loc[IMAGES]
    assert re.search(rf"by {gains.min():.0f} to {gains.max():.0f} points", read_text("README.md"))
    with Image.open(ROOT / "docs/figures/untuned.png") as image:
        drawn = np.array(list(json.loads(image.text["Description"]).values())).T
    tasks = [IMAGES[:2], IMAGES[2:], [DEEPER], ["fleet-text"], ["fleet-letter"]]
    assert drawn == pytest.approx(np.array([means.loc[cards, ["FedAvgM", "best", RECENT]].mean() for cards in tasks]))


@pytest.mark.slow
def test_the_readme_is_short_and_its_scenario_reaches_its_accuracy(tmp_path):
    readme = (ROOT / "README.md").read_text("utf-8")
    assert len(readme.split()) <= 900
    (scenario,) = re.findall(r"(?s)```yaml\n(.*?)```", readme)
    (percent,) = re.findall(r"accuracy above (\d+)%", read_text("README.md"))
    assert 100 * fedsim.run(yaml.safe_load(scenario), out=tmp_path).final["test_accuracy"] > int(percent)
