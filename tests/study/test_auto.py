"""`tune: auto`, `tune.until` and `tune.momentum` in a real study."""

import json
from dataclasses import replace

import pytest

import fedsim
from benchmarks.auto_replay import ACCURACY, AUTO, load_momentum_lattices, replay
from benchmarks.lattice import train_trials
from benchmarks.tuning import COMMON, SCENARIOS, train
from benchmarks.tuning_replay import ORDERS
from fedsim.analysis.tuning import MOMENTUM
from fedsim.core import ScenarioError
from fedsim.optimizers.server.muon import Muon
from fedsim.scenario import from_dict, override, scenario_hash
from fedsim.scenario.tuning import Tuning
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.tuning.searches.closing import Closing
from fedsim.study.tuning.searches.space import Axis, Space
from fedsim.study.tuning.tuning_options import RATES, read_tuning_request
from tests.study.lattice_rule import START, build_scenario

TINY = {"name": "tiny", "rounds": 2, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}


def plan(tune, entries=("fedavg",)):
    scenario = from_dict(TINY | {"compare": list(entries), "tune": tune})
    return plan_comparison(scenario, (0,), None, None, read_tuning_request(scenario)).parts[0].grid


def test_auto_is_short_for_a_budget_that_follows_from_the_keys():
    assert from_dict(TINY | {"tune": "auto"}).tune == Tuning(budget="auto")
    assert override(from_dict(TINY | {"tune": "auto"}), ["tune.until=0.005"]).tune == Tuning(budget="auto", until=0.005)
    entries = ["fedavg", {"name": "fedvarp", "server_lr": 2, "label": "one"}, "fedstale"]
    grid = plan({"budget": "auto", "seeds": 2, "entries": {"fedstale": {"beta": [0.5]}}}, entries)
    assert [grid.count_trials(label) for label in grid.searches] == [36, 12, 60]
    assert (grid.budget, grid.search, grid.searches["fedavg"].keys) == (120, Closing("auto"), [*RATES])


@pytest.mark.parametrize(
    ("tune", "until", "budget"),
    [
        ({"until": 0.02}, 0.02, 36),
        ({"until": "auto", "budget": 90}, "auto", 90),
        ({"until": 0.02, "budget": 9}, 0.02, 9),
        ({"momentum": True, "budget": 9}, None, 9),
    ],
)
def test_the_budget_stays_the_cap(tune, until, budget):
    grid = plan(tune)
    assert (grid.search, grid.budget) == (Closing(until), budget)


@pytest.mark.parametrize(
    ("tune", "key"),
    [
        ("automatic", "tune.budget"),
        ({"until": 0}, "tune.until"),
        ({"budget": "auto", "search": "pattern"}, "tune.search"),
    ],
)
def test_a_bad_section_is_refused(tune, key):
    with pytest.raises(ScenarioError, match=key):
        plan(tune)


def test_momentum_is_tuned_for_every_entry_that_leaves_it_open():
    starts = {"fedavg": 0, "fedavgm": 0.9, "fedvarp": 0, "fedstale_recent": 0}
    kept = {
        "plain": {"name": "fedau", "server_optimizer": None},
        "written": {"name": "mifa", "server_optimizer": {"momentum": 0.9}},
        "adam": {"name": "fedadam"},
        "refuses": {"name": "fedawe", "output": "mean"},
        "gossip": {"name": "gossip"},
    }
    variants = [{"name": label, "strategy": strategy} for label, strategy in kept.items()]
    for entries in kept.values(), variants:
        grid = plan({"momentum": True}, [*starts, *entries])
        assert {label: one.grid[MOMENTUM][0] for label, one in grid.searches.items() if MOMENTUM in one.keys} == starts
        assert sum(key == MOMENTUM for _, key in grid.skip_reasons) == len(kept)


def test_a_skipped_momentum_names_the_section_that_the_entry_sets():
    (reason,) = plan(
        {"momentum": True}, [{"name": "fedavg", "server_optimizer": None}, "fedavgm"]
    ).skip_reasons.values()
    assert "strategy.server_optimizer " in reason


def test_the_momentum_of_muon_is_tuned_unless_the_entry_sets_it():
    muon = {"kind": "muon", "shrink": 0.1}
    free = [{"name": "fedavg_muon"}, {"name": "fedstale_recent", "server_optimizer": muon}]
    kept = [{"name": "mifa", "server_optimizer": muon | {"momentum": momentum}} for momentum in (0.8, 0.5)]
    variants = [{"name": f"entry {k}", "strategy": strategy} for k, strategy in enumerate(free + kept)]
    for entries in free + kept, variants:
        searches = [*plan({"momentum": True}, entries).searches.values()]
        assert [search.grid.get(MOMENTUM) for search in searches] == [(0.8,), (0.8,), None, None]
        for search, shrink in zip(searches, (0.15, 0.1), strict=False):
            optimizer = search.build_candidate((0.1, 1, 0.0)).comparison_scenario.strategy.server_optimizer
            assert optimizer == Muon(momentum=0.0, shrink=shrink)


def test_a_method_without_momentum_is_the_plain_method():
    tuned, plain = (plan(tune, ["fedvarp"]).searches["fedvarp"] for tune in ({"momentum": True}, "auto"))
    for scenario in "tuning_scenario", "comparison_scenario":
        none, some = (getattr(tuned.build_candidate((0.1, 1, momentum)), scenario) for momentum in (0.0, 0.5))
        expected = getattr(plain.build_candidate((0.1, 1)), scenario)
        assert scenario_hash(replace(none, name=expected.name)) == scenario_hash(expected)
        assert some.strategy.server_optimizer.momentum == 0.5


def test_a_lattice_trains_with_momentum_as_a_run_does():
    scenario = from_dict(
        COMMON | SCENARIOS["MLP, unequal"][0] | {"strategy": {"name": "fedstale_recent", "max_age": 3}}
    )
    trial = override(scenario, [("client.lr", 0.125), ("validation", 0.2), (MOMENTUM, 0.75)])
    found = train_trials(scenario, [(0.125, 1, 0.0), (0.125, 1, 0.75)])[0, 1, 1]
    # Rounding may change one of about 280 predictions.
    assert found == pytest.approx(train(trial, trial.load_data()), abs=0.004)


def list_trials(study):
    return study.tuning.frame.drop(columns=["picked", "edge"]).to_dict("records")


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_real_study_makes_the_choice_of_the_replay_in_parts_and_says_how_it_ended(tmp_path):
    scenario = build_scenario(tmp_path, {"mine": {"method": "helps"}}, "auto") | {"seeds": 2}

    def compare(**tune):
        return fedsim.compare(scenario, tune={"momentum": True, **tune}, parallel=1, out=tmp_path / "study")

    capped = compare(budget=11, until=0.01)
    assert capped.tuning.endings == {"mine": "cap"}
    assert "cap" in str(capped.tuning)
    assert "11 (the cap)" in (capped.folder / "table.md").read_text()
    first_runs = {*(capped.folder / "tuning").glob("*/summary.json")}
    study = compare()
    space = Space([Axis((1.0,)), Axis((1.0,)), Axis((0.0,), "momentum")])
    expected = replay(load_momentum_lattices()["helps"], AUTO, space, ACCURACY, ORDERS[0])
    client, server, momentum = study.tuning.choices["mine"].values()
    assert (client / START, server, momentum) == expected.choice
    assert momentum > 0
    runs = {*(study.folder / "tuning").glob("*/summary.json")}
    assert first_runs < runs
    assert len(runs) == len(study.tuning.frame) == expected.runs
    assert json.loads((study.folder / "comparison.json").read_text())["tuning"]["endings"] == {"mine": expected.ending}
    assert "server momentum" in str(study)
    assert MOMENTUM in (study.folder / "table.md").read_text().replace("\\", "")


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.usefixtures("quick_studies")
def test_the_trials_depend_neither_on_the_cores_nor_on_an_interruption(tmp_path):
    entries = {"a": {"method": "helps"}, "b": {"method": "harms"}}
    scenario = build_scenario(tmp_path, entries, "auto") | {"seeds": 2, "tune": {"momentum": True}}
    whole = fedsim.compare(scenario, parallel=1, out=tmp_path / "whole")
    # A run that was killed has no summary, and the later ones have no folder.
    stopped = fedsim.compare(scenario, tune={"momentum": True, "budget": 14}, parallel=2, out=tmp_path / "parts")
    max((stopped.folder / "tuning").glob("*/summary.json"), key=lambda path: path.stat().st_mtime).unlink()
    assert list_trials(fedsim.compare(scenario, parallel=2, out=tmp_path / "parts")) == list_trials(whole)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_method_whose_trials_score_alike_has_no_margin(tmp_path):
    scenario = build_scenario(tmp_path, {"flat": {"method": "flat"}, "lead": {"method": "fedvarp"}}, 6) | {"seeds": 3}
    study = fedsim.compare(scenario, parallel=1, out=tmp_path / "study")
    assert study.tuning.margins["flat"] is None is not study.tuning.margins["lead"]
    assert "given settings" in " ".join(str(study).split())


def test_the_flag_for_a_grid_says_how_to_ask_for_auto():
    with pytest.raises(ScenarioError, match="--set tune=auto"):
        read_tuning_request(from_dict(TINY), ["auto"])
