"""The files that a run writes, and the folders that it does not overwrite."""

from __future__ import annotations

import csv
import hashlib
import json
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.core import DiskError, LockedError, ScenarioError
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import load, scenario_hash
from fedsim.system.process_resources import lock_file

SMALL: dict[str, Any] = {
    "name": "Small run",
    "seed": 7,
    "rounds": 5,
    "data": {"dataset": "digits", "clients": 6},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "schedule", "cohorts": [[0, 1], [], [2, 3, 4]]},
    "evaluate": {"every": 2},
}
NUMBERS = ("startup_s", "round_s_median", "client_updates_per_s", "train_s", "ship_s", "reduce_s", "record_s")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> fedsim.Run:
    return fedsim.run(SMALL, out=tmp_path_factory.mktemp("outputs") / "run")


@pytest.fixture(scope="module")
def rows(run: fedsim.Run) -> list[dict[str, str]]:
    with (run.folder / "rounds.csv").open(newline="") as file:
        return list(csv.DictReader(file))


def test_run_folder_has_its_files_and_no_temporaries(run: fedsim.Run) -> None:
    visible = {path.name for path in run.folder.iterdir() if not path.name.startswith(".")}
    assert visible == {
        "scenario.yaml",
        "events.jsonl",
        "rounds.csv",
        "params.npz",
        "population.npz",
        "preprocessing.json",
        "examples.npz",
        "summary.json",
    }
    assert not list(run.folder.rglob("*.tmp"))
    assert not (run.folder / ".lock").exists()


def test_saved_scenario_has_defaults_hash_and_versions(run: fedsim.Run) -> None:
    text = (run.folder / "scenario.yaml").read_text()
    head = [line for line in text.splitlines() if line.startswith("# ")]
    assert head[0] == f"# scenario_hash: {run.summary['scenario_hash']}"
    assert {line.split(":")[0] for line in head} >= {"# python", "# fedsim", "# torch", "# ray", "# flwr", "# numpy"}
    assert "batch_size: 8" in text
    assert "weights: uniform" in text  # Defaults are written out.
    again = load(run.folder / "scenario.yaml")
    assert scenario_hash(again) == run.summary["scenario_hash"]
    assert (again.name, again.rounds) == ("Small run", 5)


def test_rounds_csv_has_one_row_for_each_training_round(rows: list[dict[str, str]]) -> None:
    assert next(iter(rows[0])) == "round"
    assert [int(row["round"]) for row in rows] == [1, 2, 3, 4, 5]
    assert [int(float(row["cohort_size"])) for row in rows] == [2, 0, 3, 2, 0]
    assert [int(float(row["empty_round"])) for row in rows] == [0, 1, 0, 0, 1]
    assert [row["test_accuracy"] != "" for row in rows] == [False, True, False, True, True]


def test_rounds_csv_has_loss_norms_timings_and_bytes(rows: list[dict[str, str]]) -> None:
    first = {name: float(value) for name, value in rows[0].items() if value}
    assert {"train_loss", "update_norm", "update_variance", "params_norm", "round_s", "train_s"} <= set(first)
    assert min(first["train_loss"], first["update_norm"], first["update_variance"]) > 0
    model_bytes = 4 * (64 * 10 + 10)
    assert (first["bytes_down"], first["bytes_up"]) == (2 * model_bytes, 2 * model_bytes)
    assert float(rows[1]["update_norm"]) == 0.0


def test_update_variance_matches_hand_calculation(tmp_path: Path) -> None:
    scenario = {
        "name": "spread",
        "rounds": 1,
        "data": {"dataset": "quadratic", "centers": [[0.0, 0.0], [2.0, 0.0], [4.0, 6.0]]},
        "model": {"name": "point", "init": [0.0, 0.0]},
        "client": {"local_steps": 1, "lr": 0.5},
    }
    run = fedsim.run(scenario, out=tmp_path / "run")
    deltas = np.array([[0.0, 0.0], [1.0, 0.0], [2.0, 3.0]])
    spread = ((deltas - deltas.mean(axis=0)) ** 2).sum(axis=1).mean()
    found = run.rounds.query("metric == 'update_variance'")["value"].item()
    assert found == pytest.approx(spread, rel=1e-6)


def test_params_sha256_is_hash_of_params_npz(run: fedsim.Run) -> None:
    with np.load(run.folder / "params.npz") as params:
        assert sorted(params[name].shape for name in params.files) == [(10,), (10, 64)]
        flat = np.concatenate([params[name].ravel() for name in params.files]).astype("<f4")
    assert hashlib.sha256(flat.tobytes()).hexdigest() == run.summary["params_sha256"]


def test_summary_has_documented_keys(run: fedsim.Run) -> None:
    summary = json.loads((run.folder / "summary.json").read_text())
    assert summary == run.summary
    assert (summary["status"], summary["rounds"], summary["seed"]) == ("completed", 5, 7)
    assert all(len(summary[key]) == 64 for key in ("scenario_hash", "schedule_hash", "params_sha256"))
    assert {"round", "test_loss", "test_accuracy"} <= set(summary["final"])
    assert summary["final"]["round"] == 5
    assert all(isinstance(summary["timing"][name], float) for name in NUMBERS)
    assert summary["timing"]["client_updates_per_s"] >= 0
    assert summary["peak_rss_bytes"] > 10_000_000


def test_schedule_hash_is_hash_of_packed_schedule(run: fedsim.Run) -> None:
    there = np.zeros((5, 6), bool)
    for round, cohort in enumerate([[0, 1], [], [2, 3, 4], [0, 1], []]):
        there[round, cohort] = True
    assert run.summary["schedule_hash"] == hashlib.sha256(np.packbits(there, axis=1).tobytes()).hexdigest()


@pytest.mark.parametrize(
    "change",
    [{"name": "another"}, {"evaluate__every": 5}, {"rounds": 6}, {"engine__kind": "ray"}, {"checkpoint__every": 2}],
)
def test_keys_without_effect_on_results_keep_scenario_hash(run: fedsim.Run, change: dict[str, Any]) -> None:
    from fedsim.api import read

    assert scenario_hash(read(SMALL, change)) == run.summary["scenario_hash"]


@pytest.mark.parametrize(
    "change", [{"seed": 8}, {"engine": {"kind": "serial", "nodes": 2}}, {"client__lr": 0.2}, {"client__lane": 2}]
)
def test_keys_that_affect_results_change_scenario_hash(run: fedsim.Run, change: dict[str, Any]) -> None:
    from fedsim.api import read

    assert scenario_hash(read(SMALL, change)) != run.summary["scenario_hash"]


def test_non_empty_folder_needs_overwrite(tmp_path: Path) -> None:
    first = fedsim.run(SMALL, out=tmp_path / "run")
    before = {path.name: path.read_bytes() for path in first.folder.iterdir() if path.is_file()}
    with pytest.raises(ScenarioError, match=r"--out .* --overwrite"):
        fedsim.run(SMALL, out=tmp_path / "run", seed=8)
    assert {path.name: path.read_bytes() for path in first.folder.iterdir() if path.is_file()} == before
    second = fedsim.run(SMALL, out=tmp_path / "run", overwrite=True, seed=8)
    assert json.loads((first.folder / "summary.json").read_text())["seed"] == second.summary["seed"] == 8


def test_overwrite_rejects_folder_without_run(tmp_path: Path) -> None:
    (tmp_path / "precious.txt").write_text("thesis")
    with pytest.raises(ScenarioError, match=r"--out .*--overwrite"):
        fedsim.run(SMALL, out=tmp_path, overwrite=True)
    assert [path.name for path in tmp_path.iterdir()] == ["precious.txt"]


def test_overwrite_keeps_user_files(tmp_path: Path) -> None:
    run = fedsim.run(SMALL, out=tmp_path / "run")
    (run.folder / "notes.txt").write_text("seen")
    fedsim.run(SMALL, out=tmp_path / "run", overwrite=True)
    assert (run.folder / "notes.txt").read_text() == "seen"


def test_lock_released_during_acquisition_goes_to_next_owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = [RunFolder(tmp_path)]

    def late(file: int) -> None:
        if before:
            before.pop().release()
        lock_file(file)

    monkeypatch.setattr("fedsim.run_folder.writer.lock_file", late)
    held = RunFolder(tmp_path)
    held.check_lock_held()
    with pytest.raises(LockedError, match=rf"\b{os.getpid()}\b") as caught:
        RunFolder(tmp_path)
    assert caught.value.exit_code == 10
    held.release()
    assert not list(tmp_path.iterdir())


def test_file_as_output_folder_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "run").write_text("")
    with pytest.raises(ScenarioError, match=r"--out .*/run: "):
        fedsim.run(SMALL, out=tmp_path / "run")


def test_unwritable_output_folder_exits_with_code_8(tmp_path: Path) -> None:
    (tmp_path / "unmounted").symlink_to(tmp_path / "missing")
    with pytest.raises(DiskError, match="unmounted") as caught:
        fedsim.run(SMALL, out=tmp_path / "unmounted" / "run")
    assert caught.value.exit_code == 8


def test_default_folders_are_numbered_and_named_by_slug_and_hash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    runs = [fedsim.run(SMALL) for _ in range(3)]
    stem = f"small-run-{runs[0].summary['scenario_hash'][:8]}"
    assert [run.folder for run in runs] == [tmp_path / "runs" / f"{stem}{end}" for end in ("", "-2", "-3")]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["runs"]
    assert (tmp_path / "runs" / "fedsim.db").exists()
