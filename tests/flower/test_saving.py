"""A deployment is saved, continues, shows in the metrics service, and replays in the simulator."""

import json
import os
from itertools import count

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord

import fedsim
from fedsim.cli import main
from fedsim.core import addresses
from fedsim.core.errors import LockedError, NoCheckpointError, ScenarioError
from fedsim.run_folder.discovery import find_source_run
from fedsim.scenario import from_dict
from fedsim.store.database import Store
from tests.flower.superlink import CENTERS, SIZES, SuperLink, deploy, descend, read_cohorts, read_column, read_files
from tests.metrics.test_secrets import PLUGINS, SECRET
from tests.service.conftest import listening

COHORTS = [[0, 1], [1, 2], [], [0], [0, 1, 2], [2]]
WEIGHTED = {"probabilities": [0.5, 0.4, 0.7], "participation": {"kind": "full"}}
RULES = [
    ("fedavg", {"server_optimizer": {"kind": "adam"}, "server_weight_decay": 1e-5}),
    ("fedvarp", {}),
    ("fedau", {}),
    ("fedstale", WEIGHTED),
    ("fedstale", {"probabilities": 0.8, "beta": "auto", "seed": 3}),
    ("fedstale", {"probabilities": "estimated", "beta": "per_client"}),
    ("fedstale_recent", {"max_age": 2}),
    ("mifa", {}),
    ("./rule.py:Mine", {}),
    ("median", {}),
    ("median", {"over": "stored"}),
]


def follow_cohorts(out, rounds, rule="fedvarp", first=1, key="partition-id", **options):
    """Deploy from round `first` on, with new node IDs in every round."""
    changes = {r: {10 * r - client: client for client in cohort} for r, cohort in enumerate(COHORTS, 1)}
    return deploy(SuperLink(changes[first], key, descend), rule, rounds, changes, out=out, **options)


@pytest.fixture
def out(tmp_path):
    return tmp_path / "deployed"


@pytest.mark.parametrize(("rule", "options"), RULES)
@pytest.mark.slow
def test_resumed_deployment_equals_an_unbroken_one_and_its_replay(rule, options, out, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rule.py").write_text("from fedsim.strategies.fedau import FedAU\nclass Mine(FedAU): ...\n")
    follow_cohorts(out, 3, rule, **options)
    x = follow_cohorts(out, 6, rule, first=4, **options)
    assert np.array_equal(x, follow_cohorts(None, 6, rule, **options))
    scenario = {
        "extends": "deployed/replay.yaml",
        "data": {"dataset": "quadratic", "centers": CENTERS.tolist()},
        "model": {"name": "point", "init": [0.0] * 3},
        "client": {"lr": 0.25},
    }
    (tmp_path / "replay.yaml").write_text(json.dumps(scenario))
    run = fedsim.run(tmp_path / "replay.yaml", out=tmp_path / "replay")
    (simulated,) = run.client_params(0).values()
    assert x == pytest.approx(simulated, abs=1e-6)
    assert json.loads((out / "summary.json").read_text())["schedule_hash"] == run.summary["schedule_hash"]
    ages = ["memory_age_mean", "memory_age_max"] if rule in ("fedvarp", "fedstale_recent") else []
    for name in ["cohort_size", "update_variance", *ages]:
        assert read_column(out, name) == pytest.approx(read_column(run.folder, name), abs=1e-5)
    assert "`probe`" in json.loads((out / "summary.json").read_text())["sampling_variance"]["missing"]
    assert "sampling_variance" not in (out / "rounds.csv").read_text()


def test_no_file_keeps_the_secret_of_an_option_and_the_replay_finds_it(out, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rule.py").write_text(PLUGINS)
    url = f"https://me:{SECRET}@example.invalid/a"
    options = {"source": url, "start": {"train_config": ConfigRecord({"data": url})}}
    follow_cohorts(out, 1, "./rule.py:Mine", **options)
    follow_cohorts(out, 2, "./rule.py:Mine", first=2, **options)
    assert [file for file in tmp_path.rglob("*") if file.is_file() and SECRET.encode() in file.read_bytes()] == []
    scenario = {
        "extends": "deployed/replay.yaml",
        "data": {"dataset": "quadratic", "centers": CENTERS.tolist()},
        "model": {"name": "point", "init": [0.0] * 3},
    }
    (tmp_path / "mine.yaml").write_text(json.dumps(scenario))
    assert fedsim.scenario.load("mine.yaml").strategy.source == url
    monkeypatch.setattr(addresses, "_given", {})
    assert fedsim.scenario.load("mine.yaml").strategy.source == url.replace(SECRET, "***")
    monkeypatch.setenv("MY_SOURCE", url)
    assert fedsim.scenario.load("mine.yaml").strategy.source == url


def test_names_keep_their_places_after_a_resume(out):
    follow_cohorts(out, 3, key="site")
    assert follow_cohorts(out, 6, first=4, key="site") == pytest.approx(follow_cohorts(None, 6))


def test_finished_deployment_returns_its_model_without_nodes(out):
    x = follow_cohorts(out, 2)
    assert np.array_equal(deploy(SuperLink({}), "fedvarp", 2, out=out), x)
    assert json.loads((out / "summary.json").read_text())["final"]["round"] == 2


@pytest.mark.slow
def test_crash_at_any_write_loses_no_finished_round(tmp_path, monkeypatch):
    def train(out):
        return deploy(SuperLink({7: 1}, "partition-id", descend), "fedvarp", 2, out=out)

    expected, rename = train(tmp_path / "whole"), os.replace
    for limit in count():
        out, calls = tmp_path / str(limit), count(-limit)

        def rename_until_crash(*paths, calls=calls):
            if next(calls) >= 0:
                raise KeyboardInterrupt
            rename(*paths)

        with monkeypatch.context() as patch:
            patch.setattr(os, "replace", rename_until_crash)
            try:
                train(out)
                break
            except KeyboardInterrupt:
                pass
        assert np.array_equal(train(out), expected)
        for name in ("rounds.csv", "schedule.npz", "params.npz"):
            assert (out / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()
    assert limit > 10


def test_only_changed_updates_are_written(out):
    def list_updates():
        return {(file.name, file.stat().st_mtime_ns) for file in out.glob("checkpoints/update-*")}

    follow_cohorts(out, 3)
    before = list_updates()
    follow_cohorts(out, 4, first=4)
    assert (len(list_updates()), len(list_updates() - before)) == (3, 1)


@pytest.mark.parametrize(
    ("key", "change"),
    [
        ("strategy.name", {"rule": "fedau"}),
        ("strategy.server_lr", {"server_lr": 0.5}),
        ("seed", {"seed": 1}),
        ("num_clients", {"num_clients": 4}),
        ("num_examples", {"num_examples": SIZES}),
        ("participation", {"probabilities": 0.5}),
        ("num_rounds", {"rounds": 1}),
        ("train_config.lr", {"start": {"train_config": ConfigRecord({"lr": 1})}}),
        ("model.x", {"start": {"initial_arrays": ArrayRecord({"x": Array(np.zeros((3, 1), np.float32))})}}),
    ],
)
def test_other_settings_are_rejected_and_the_folder_is_kept(key, change, out):
    follow_cohorts(out, 2)
    before = read_files(out)
    with pytest.raises(ScenarioError, match=key):
        follow_cohorts(out, **{"rounds": 3, **change})
    assert read_files(out) == before


@pytest.mark.parametrize("name", ["deployment.json", "checkpoints/state.npz", "checkpoints/update-0-1.npz"])
def test_damaged_file_is_named(name, out):
    follow_cohorts(out, 1)
    (out / name).write_bytes((out / name).read_bytes()[:-30])
    before = read_files(out)
    with pytest.raises(NoCheckpointError, match=name):
        follow_cohorts(out, 2)
    assert read_files(out) == before


def test_lost_rows_do_not_stop_a_resume(out, logged):
    follow_cohorts(out, 1)
    (out / "rounds.csv").unlink()
    follow_cohorts(out, 2, first=2)
    assert read_column(out, "cohort_size") == [None, 2]
    assert logged("rounds.csv")


def test_folder_in_use_is_rejected(out):
    with pytest.raises(LockedError):
        deploy(SuperLink({5: 0}), "fedvarp", 1, {1: lambda: follow_cohorts(out, 1)}, out=out)
    with pytest.raises(ScenarioError, match=r"^out:"):
        follow_cohorts(out.parent, 1)


def test_database_has_each_round_while_the_deployment_runs(out, tmp_path):
    seen, store = [], tmp_path / "lab.db"
    changes = {4: lambda: seen.append(fedsim.load(store))}
    deploy(SuperLink({5: 0, 6: 1}), "fedvarp", 3, changes, out=out, metrics={"store": str(store)})
    assert seen[0].query("metric == 'update_variance'")["value"].tolist() == [0.5, 0.5]
    assert {"client.loss", "test_loss", "memory_age_max"} <= set(seen[0]["metric"])


@pytest.mark.slow
def test_participation_describes_the_record(out, tmp_path):
    follow_cohorts(out, 6, "fedstale", weights="examples", num_examples=SIZES, **WEIGHTED)
    assert read_cohorts(out) == COHORTS
    with np.load(out / "schedule.npz") as record:
        assert record["probabilities"].tolist() == WEIGHTED["probabilities"]
        assert record["weights"].tolist() == [0.01, 0.09, 0.9]
    assert main(["participation", str(out), "--rounds", "4", "--out", str(tmp_path / "plots")]) == 0
    assert json.loads((tmp_path / "plots" / "participation.json").read_text())["frequencies"] == [0.5, 0.5, 0.25]
    assert main(["participation", str(out / "params.npz")]) == 2


@pytest.mark.slow
def test_service_gets_a_resumed_deployment_as_one_run(out, tmp_path):
    with Store(tmp_path / "lab.db") as store, listening(store) as address:
        follow_cohorts(out, 3, metrics={"service": address})
        follow_cohorts(out, 6, first=4, metrics={"service": address})
        assert [run.status for run in store.runs()] == ["completed"]
        assert [value for _, _, name, value in store.values() if name == "cohort_size"] == list(map(len, COHORTS))


def test_only_the_trained_model_of_a_deployment_is_a_warm_start(out):
    follow_cohorts(out, 1)
    for name, source in {"initial.safetensors": None, "params.npz": out}.items():
        model = {"name": "linear", "init": {"file": str(out / name)}}
        scenario = from_dict({"name": "s", "rounds": 1, "data": {"dataset": "digits", "clients": 3}, "model": model})
        assert find_source_run(scenario.model, ".") == source
