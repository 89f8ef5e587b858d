"""While a comparison tunes, its plan has the maps, a service gets them, and an interruption leaves its files."""

import json
import signal
from dataclasses import dataclass
from pathlib import Path

import httpx
import pandas as pd
import pytest

from fedsim.store.database import Store
from fedsim.strategies.fedavg import FedAvg
from fedsim.study.comparison import tuning_watch
from fedsim.study.comparison.compare import compare
from fedsim.study.comparison.strategy_lists import load_scenario_with_strategies
from fedsim.system.signals import Stopped
from tests.engine.matrix import full_except
from tests.service.conftest import listening

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]
SCENARIO = {
    "name": "watched",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 4},
    "model": "linear",
    "client": {"lr": 0.02},
    "engine": {"nodes": 1},
    "tune": {"budget": 5},
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tuning_watch, "MAX_SHARE", 1e9)


def run_study(on_result=None, methods=("fedavg", "fedvarp"), **changes):
    scenario = load_scenario_with_strategies(SCENARIO | changes, methods, [])
    return compare(scenario, seeds=1, out="study", parallel=1, on_result=on_result)


def read_board():
    return json.loads(Path("study/.plan.json").read_text()).get("tuning")


def test_the_plan_follows_the_trials_and_ends_with_the_choices():
    seen = []
    result = run_study(lambda run: seen.append((run.on_validation, read_board(), Path("study/tuning.csv").exists())))
    states = {(is_trial, board["state"], has_table) for is_trial, board, has_table in seen}
    assert states == {(True, "running", False), (False, "finished", True)}
    first, second = seen[0][1]["searches"]
    assert (first["done"], first["budget"], second["done"], second["best"]) == (1, 5, 0, "")
    assert sum(cell["is_leader"] for cell in first["cells"]) == 1
    assert all(cell["pending"] and not cell["score"] for cell in second["cells"])
    for search, (label, best) in zip(read_board()["searches"], result.tuning.best_settings_by_method.items()):  # noqa: B905
        (leader,) = (cell for cell in search["cells"] if cell["is_leader"])
        assert float(search["x"]["ticks"][leader["x"]]) == best.values["client.lr"]
        assert float(search["y"]["ticks"][leader["y"]]) == best.values["strategy.server_lr"]
        assert leader["runs"] == list(best.run_ids)
        assert float(search["best"]) == pytest.approx(best.mean, abs=1e-3)
        assert float(search["margin"]) == pytest.approx(result.tuning.margins[label], abs=1e-3)
        assert search["done"] == search["budget"] == sum(len(cell["runs"]) for cell in search["cells"])
    run_study(tune=None)
    assert read_board() is None


def test_a_fixed_grid_has_its_leader_before_all_seeds_have_run():
    leaders = []
    tune = {"grid": {"client.lr": [0.001, 0.3, 0.01]}, "seeds": 2}
    run_study(lambda _: leaders.append(read_board()["searches"][0]), ["fedavg"], tune=tune)
    assert [search["leader"] for search in leaders[:6]] == ["client.lr=0.001", *["client.lr=0.3"] * 5]
    # The mean of one seed is not divided by two.
    assert float(leaders[1]["best"]) == pytest.approx(float(leaders[-1]["best"]), abs=0.15)


@dataclass(frozen=True)
class Fragile(FedAvg):
    def ask(self, state, cohort):
        if self.server_lr < 1 and cohort.round == 3:
            raise RuntimeError("too small")
        return super().ask(state, cohort)


@pytest.mark.parametrize(
    "tune", full_except([{}, {"budget": 4}, {"budget": 4, "search": "pattern"}], 1), ids=["grid", "climb", "pattern"]
)
def test_a_first_trial_that_fails_is_shown_as_failed(tune):
    seen = []
    tune = tune | {"grid": {"strategy.server_lr": [0.5, 1]}}
    run_study(lambda _: seen.append(read_board()["searches"][0]), [Fragile()], tune=tune)
    assert (seen[0]["failed"], seen[0]["best"]) == (1, "")
    shown = seen[-1 if "search" in tune else 0]
    assert any(cell["has_failed"] for cell in shown["cells"])
    assert seen[-1]["best"]


def test_an_interrupted_tuning_leaves_its_files_and_continues():
    ended = []

    def interrupt(run):
        ended.append(run)
        if len(ended) == 3:
            raise Stopped(signal.SIGINT)

    with pytest.raises(Stopped):
        run_study(interrupt)
    trials = pd.read_csv("study/tuning.csv")
    assert len(trials) == 3
    assert not trials["picked"].any()
    assert Path("study/tuning.png").exists()
    assert read_board()["state"] == "interrupted"
    assert len(run_study().tuning.frame) == len(pd.read_csv("study/tuning.csv")) == 10


@pytest.mark.parametrize("key", full_except(["service", "store"], "service"))
def test_a_lab_sees_the_maps_live_and_counts_no_trial_as_a_result(key, tmp_path):
    seen = []

    def look(_):
        for study in httpx.get(f"{address}/api/tuning").json():
            seen.append(httpx.get(f"{address}/api/tuning/{study['id']}").json())

    database = tmp_path / "lab" / "lab.db"
    with Store(database, busy_s=10.0) as store, listening(store) as address:
        run_study(look, metrics={key: address if key == "service" else str(database)})
        assert (seen[0]["study"], seen[0]["state"], seen[0]["done"]) == ("study", "running", 1)
        assert (seen[-1]["state"], seen[-1]["done"]) == ("finished", 10)
        trial = seen[-1]["searches"][0]["cells"][0]["runs"][0]
        assert httpx.get(f"{address}/api/runs/{trial}").status_code == 200
        assert httpx.get(f"{address}/api/groups").json()["num_runs"] == 2


@dataclass(frozen=True)
class Waited(FedAvg):
    pass


def test_a_class_is_shown_by_its_name_and_keeps_its_label(monkeypatch):
    # As in a notebook, the class has no file.
    monkeypatch.setattr(Waited, "__module__", "__main__")
    result = run_study(methods=["fedavg", Waited()], tune={"budget": 2})
    tuning = result.tuning
    assert "object:Waited" in tuning.choices
    assert "object:Waited" in {*tuning.frame["strategy"]}
    titles = " ".join(axes.get_title("left") for axes in tuning.plot().axes)
    shown = [
        str(result),
        result._repr_html_(),
        repr(tuning),
        tuning._repr_html_(),
        titles,
        read_board()["searches"][1]["name"],
    ]
    assert all("Waited" in text and "object:" not in text for text in shown)
    assert len(repr(tuning).splitlines()) < 10
