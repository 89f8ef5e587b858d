"""A repeated search reuses its trials, and a card continues with the search of its records."""

from pathlib import Path

import pytest
import yaml

import fedsim
from fedsim.core import ScenarioError
from fedsim.study.cards.reproduce import reproduce

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

STUDY = {
    "name": "toy",
    "rounds": 2,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 2, "lr": 0.05},
    "engine": {"kind": "serial", "nodes": 1},
    "compare": ["fedavg"],
}
CARD = {
    "title": "Toy",
    "source": {"paper": "none"},
    "claims": [{"says": "It is finite", "metric": "distance", "of": "fedavg", "below": 100}],
    "seeds": 1,
    "hours": {"full": 1, "quick": 1},
    "quick": {"rounds": 1},
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compare(out=None, budget=8, **tune):
    return fedsim.compare(STUDY | {"tune": {"budget": budget, **tune}}, seeds=1, parallel=1, out=out)


def list_trials(study):
    return {run for point in study.tuning.grid_points for run in point.run_ids}


def test_a_larger_budget_reuses_every_trial():
    assert list_trials(compare()) < list_trials(compare(budget=12))


def test_a_fixed_grid_has_no_margin_and_a_later_budget_climbs():
    assert compare("study", budget=None, grid={"client.lr": [0.1, 0.2]}).tuning.margins == {"fedavg": None}
    assert compare("study").tuning.margins["fedavg"] >= 0


def test_a_search_that_fedsim_lacks_is_refused_with_the_choices():
    with pytest.raises(ScenarioError, match=r"tune\.search.*careful.*climb.*pattern"):
        compare(search="race")


def test_the_records_of_a_card_keep_its_search_in_another_folder(monkeypatch):
    monkeypatch.setattr("fedsim.study.cards.reproduce.write_paper_reproduction_files", lambda *_: None)
    for out, tune in {"first": {"search": "pattern"}, "second": {}}.items():
        Path("card.yaml").write_text(yaml.safe_dump(STUDY | {"card": CARD, "tune": {"budget": 8, **tune}}))
        reproduce("card.yaml", out=out, record="card.jsonl", parallel=1)
    assert not [*Path("second").rglob("params.npz")]


def test_a_rate_below_the_minimum_of_its_schedule_is_named(caplog):
    client = {"local_steps": 1, "lr": 2.0, "schedule": {"kind": "cosine", "rounds": 2, "min": 0.5}}
    tuned = fedsim.compare(STUDY | {"client": client, "tune": {"grid": {"client.lr": [0.25, 8]}}}, seeds=1, parallel=1)
    assert "client.schedule.min" in (tuned.folder / "table.md").read_text()
    for key, schedule in ("client", "schedule"), ("strategy", "server_schedule"):
        caplog.clear()
        rising = {f"{key}__{schedule}": {"kind": "linear", "rounds": 2, "min": 1.5}}
        fedsim.run(STUDY, out=key, strategy="fedavg", **rising)
        assert f"{key}.{schedule}.min" in caplog.text
