"""A rule's limit on the age of stored updates frees them, and changes no result."""

import re

import numpy as np
import pytest

import fedsim
from fedsim.cli import main
from fedsim.clients.memory import Memory
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.memory_capacity import estimate_client_state_size
from fedsim.plugins.errors import PluginError
from fedsim.scenario import from_dict
from fedsim.study.inspection.verify import verify

COHORTS = [[0, 1], [2, 3], [4, 5], [], [0, 6], [5, 7], [1, 6], [3]]
SCENARIO = {
    "name": "ages",
    "rounds": 8,
    "data": {"dataset": "digits", "clients": 8},
    "model": {"name": "linear"},
    "client": {"local_steps": 1, "lr": 0.1, "lr_decay": 0.9},
    "participation": {"kind": "schedule", "cohorts": COHORTS},
    "strategy": {"name": "fedstale_recent", "max_age": 2},
    "checkpoint": {"every": 2, "keep": 4},
    "engine": {"kind": "serial", "nodes": 2},
}
ROW_BYTES = 4 * 650
PROBE = {"probe": {"every": 4, "draws": 2}}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def list_saved(run, round):
    files = (run.folder / f"checkpoints/round-{round:08}").glob("node-?.ids.npy")
    return sorted(client for file in files for client in np.load(file).tolist())


def hash_model(run):
    return run.summary["params_sha256"]


def test_checkpoints_hold_only_recent_updates_and_resume_to_equal_bits():
    whole = fedsim.run(SCENARIO, out="whole")
    assert [list_saved(whole, round) for round in (2, 4, 6, 8)] == [[0, 1, 2, 3], [4, 5], [0, 5, 6, 7], [1, 3, 6]]
    assert fedsim.load(whole.folder, metrics=["memory_age_max"])["value"].max() == 1
    resumed = fedsim.resume(fedsim.run(SCENARIO, rounds=6, out="part").folder, rounds=8)
    assert hash_model(resumed) == hash_model(whole)
    assert verify(resumed.folder).differences == ()


def test_beta_zero_stores_nothing():
    run = fedsim.run(SCENARIO, strategy__beta=0)
    assert [file.name for file in run.folder.glob("checkpoints/*8/*.np?")] == ["state.npz"]


@pytest.mark.parametrize("reader", [PROBE, {"uplink": {"codec": "sign", "feedback": "ef21"}}])
def test_updates_stay_for_another_reader(reader):
    assert list_saved(fedsim.run(SCENARIO | reader), 8) == list(range(8))


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"memory": {"tier": "disk", "dtype": "int8"}},
        {"evaluate": {"held_out": 0.25, "clients": "all"}},
        {"strategy": {"name": "ifca", "clusters": 2, "inner": SCENARIO["strategy"]}},
        {
            "server": {"kind": "buffered", "buffer": 3},
            "devices": {"steps_per_s": [1, 1, 1, 2, 2, 2, 3, 9]},
            "participation": {"kind": "full"},
        },
    ],
)
def test_freeing_changes_no_bit(changes, monkeypatch):
    freed = fedsim.run(SCENARIO | changes, out="freed")
    monkeypatch.setattr(Memory, "_forget_before", lambda self, round: None)
    kept = fedsim.run(SCENARIO | changes, out="kept")
    assert hash_model(freed) == hash_model(kept)
    assert list_saved(freed, 8) != list_saved(kept, 8)


def test_a_sum_reads_only_the_stored_updates_that_have_a_coefficient(monkeypatch):
    find = Memory._find_slots
    clients = []

    def record(self, asked):
        if self._round == 7:
            clients.extend(asked.tolist())
        return find(self, asked)

    monkeypatch.setattr(Memory, "_find_slots", record)
    fedsim.run(SCENARIO | PROBE)
    assert sorted(clients) == [0, 1, 5, 6, 7]


def test_freed_rows_are_used_again_also_after_a_retry_and_a_snapshot():
    memory = Memory(2**19, max_age=2)
    for round in range(1, 20):
        for _ in range(2):
            memory.begin_round(round)
            memory.write(np.array([round]), np.full((1, 2**19), round, np.float32))
        memory.load_snapshot(memory.snapshot())
        assert memory.read(np.arange(20))[1][:, 0].tolist() == list(range(max(1, round - 2), round))
    assert memory.nbytes == 8 * 2**21


def test_a_branch_may_lower_the_age_but_not_raise_it():
    parent = fedsim.run(SCENARIO, rounds=6, out="parent").folder
    with pytest.raises(ScenarioError, match=r"strategy\.max_age"):
        fedsim.branch(parent, rounds=8, strategy__max_age=3)
    assert list_saved(fedsim.branch(parent, rounds=8, strategy__max_age=1), 8) == [3]
    assert hash_model(fedsim.branch(parent, rounds=8, out="same")) == hash_model(fedsim.run(SCENARIO))


@pytest.mark.parametrize(
    ("changes", "rows"),
    [({}, 6), (PROBE, 8), ({"strategy": SCENARIO["strategy"] | {"correction": {"name": "scaffold"}}}, 6 + 8)],
)
def test_the_check_of_capacity_counts_the_kept_rounds_and_the_current_one(changes, rows, tmp_path):
    experiment = build_experiment(from_dict(SCENARIO | changes))
    assert estimate_client_state_size(experiment, tmp_path).total_bytes == rows * ROW_BYTES


@pytest.mark.parametrize(("age", "error"), [(2, PluginError), (0, ScenarioError), (1.5, ScenarioError)])
def test_a_rule_that_declares_a_wrong_age_is_stopped(age, error, tmp_path):
    rule = f"class Mine(FedAR):\n    def get_max_update_age(self):\n        return {age}\n"
    (tmp_path / "mine.py").write_text("from fedsim.strategies.fedar import FedAR\n" + rule)
    with pytest.raises(error, match="get_max_update_age"):
        fedsim.run(SCENARIO | {"strategy": {"name": "./mine.py:Mine"}})


@pytest.mark.parametrize("decorator", ["", "@property"])
@pytest.mark.parametrize("section", ["strategy: ./mine.py:Mine", "compare: [fedavg, ./mine.py:Mine]"])
def test_validate_rejects_an_invalid_age_with_its_line(decorator, section, tmp_path, capsys):
    rule = f"class Mine(FedAR):\n    {decorator}\n    def get_max_update_age(self):\n        return 0\n"
    (tmp_path / "mine.py").write_text("from fedsim.strategies.fedar import FedAR\n" + rule)
    (tmp_path / "a.yaml").write_text(f"{section}\nname: a\nrounds: 2\ndata: {{dataset: digits}}\nmodel: linear\n")
    assert main(["validate", "a.yaml"]) == 2
    assert re.search(r"a\.yaml:1.*get_max_update_age", capsys.readouterr().err)


@pytest.mark.parametrize(("declared", "code"), [(9, 1), (10, 0)])
def test_check_finds_an_age_that_is_one_round_too_low(declared, code, tmp_path, capsys):
    rule = f"class Mine(FedStaleRecent):\n    def get_max_update_age(self):\n        return {declared}\n"
    (tmp_path / "mine.py").write_text("from fedsim.strategies.fedstale_recent import FedStaleRecent\n" + rule)
    assert main(["check", "./mine.py:Mine"]) == code
    assert ("get_max_update_age" in capsys.readouterr().out) == bool(code)


@pytest.mark.parametrize(("before", "after"), [(0, 0.5), (0.5, 0)])
def test_a_branch_cannot_start_or_stop_storing_updates(before, after):
    parent = fedsim.run(SCENARIO, rounds=2, strategy__beta=before).folder
    with pytest.raises(ScenarioError, match=r"strategy\.beta.*stores updates"):
        fedsim.branch(parent, rounds=4, strategy__beta=after)
