"""The default search and its verdicts in real studies."""

import json
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.core import Rule
from fedsim.study.tuning.adaptive import TAU
from fedsim.study.tuning.planning import TUNING_SEED_OFFSET
from tests.study.lattice_rule import build_scenario
from tests.study.test_auto import plan

pytestmark = pytest.mark.usefixtures("quick_studies")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_homes(**options):
    rng = np.random.default_rng(0)
    area, year = rng.uniform(40, 250, 300).round(1), rng.integers(1950, 2020, 300)
    price = 50_000 + 2500 * area + 600 * (year - 1950) + rng.normal(0, 20_000, 300)
    pd.DataFrame({"city": np.arange(300) % 3, "area": area, "year": year, "price": price.round(2)}).to_csv(
        "homes.csv", index=False
    )
    return {
        "name": "homes",
        "rounds": 10,
        "engine": {"kind": "serial", "nodes": 1},
        "data": {"dataset": "table", "path": "homes.csv", "label": "price", "client": "city", **options},
        "model": "linear-regression",
    }


@pytest.mark.slow
def test_unscaled_features_get_a_small_client_rate_and_no_vanishing_server_rate():
    scenario = write_homes()
    by_hand = fedsim.run(scenario, client__lr=1e-7, out="by-hand").final["test_mae"]
    trials = fedsim.compare(scenario, "fedavg", 1, tune="auto", parallel=1, out="study").tuning.frame
    assert trials[trials.picked].value.mean() < 1.5 * by_hand
    assert trials["strategy.server_lr"].min() >= 1 / 16


@pytest.mark.slow
def test_an_adaptive_method_raises_the_server_rate_first_and_a_tiny_gain_is_no_learning():
    scenario = write_homes(normalise="channel")
    tuning = fedsim.compare(scenario, "fedadam", 1, tune={"budget": 6}, parallel=1, out="study").tuning
    assert tuning.frame["client.lr"].nunique() == 1
    assert tuning.choices["fedadam"]["strategy.server_lr"] == 0.01 * 4**4
    assert (tuning.get_verdict("fedadam"), tuning.margins["fedadam"]) == ("did not learn", None)


def test_auto_tunes_tau_unless_the_user_has_changed_it():
    entries = {
        "adam": "fedadam",
        "yogi": {"name": "fedvarp", "server_optimizer": "yogi"},
        "written": {"name": "fedadam", "server_optimizer": {"tau": 0.1}},
        "no tau": {"name": "fedavg", "server_optimizer": "lamb"},
        "plain": "fedavgm",
    }
    variants = [{"name": label, "strategy": strategy} for label, strategy in entries.items()]
    grid = plan("auto", variants)
    assert [label for label, search in grid.searches.items() if TAU in search.keys] == ["adam", "yogi"]
    assert grid.tuned_axes[TAU] == (0.001,)
    space = grid.searches["adam"].space
    assert {point[2] for point in space.list_near(space.grid[0])} == {0.0001, 0.001, 0.01}
    for tune in ({"budget": 12}, {"budget": "auto", "search": "climb"}):
        assert TAU not in plan(tune, variants).tuned_axes


@dataclass(frozen=True, kw_only=True)
class Falling(Rule):
    """Its parameter, which is its accuracy, is `level` after one round, and `end` on the first final seed after two."""

    level: float = 0.9
    end: float = 0.9

    def start(self, params, population):
        level = self.level + 0.001 * (population.seed % TUNING_SEED_OFFSET) ** 0.5 * self.level
        level -= 0.001 * abs(np.log2(self.server_lr))
        end = level if population.seed or self.end == self.level else (self.end or 1e300)
        return np.array([level - params[0], end - level]) / self.server_lr

    def ask(self, state, cohort):
        return {}

    def step(self, state, cohort, sums):
        return state, state[cohort.round - 1 : cohort.round]


@pytest.mark.slow
@pytest.mark.parametrize(("end", "limit"), [(0.55, "collapsed"), (0, "lost seed")], ids=["collapses", "diverges"])
def test_a_choice_that_fails_on_a_final_seed_has_no_margin_and_is_not_beaten(end, limit, tmp_path):
    levels = {"lead": (0.95, 0.95), "falls": (0.7, end), "trails": (0.6, 0.6)}
    entries = [
        {"name": name, "strategy": {"name": f"{__name__}:Falling", "level": level, "end": last}, "client.lr": 0.1}
        for name, (level, last) in levels.items()
    ]
    scenario = build_scenario(tmp_path, {}, 3) | {"compare": entries, "rounds": 2, "seeds": 4, "evaluate": {"every": 1}}
    study = fedsim.compare(scenario, parallel=1, out="study")

    saved = json.loads(Path("study/comparison.json").read_text())
    decisions = {one["label"]: one["measures"]["test_accuracy"].get("decision") for one in saved["strategies"]}
    assert (decisions["falls"]["outcome"], decisions["trails"]["outcome"]) == ("undecided", "worse")
    assert limit in decisions["falls"]["limits"]
    assert saved["tuning"]["margins"]["falls"] is None is not saved["tuning"]["margins"]["trails"]
    assert study.tuning.get_verdict("falls") == "collapsed"
    assert study.tuning.choices["falls"] == {"strategy.server_lr": 1}
    assert "strategy.server_lr=0.5" in " ".join(str(study).split())
    marked = [row.split()[0] for row in fedsim.table("study", format="text").splitlines() if row.endswith("▽")]
    assert marked == ["trails"]
