"""What the commands do with a run of an earlier release, and what they leave alone."""

import json
import os
import re
import shutil
import signal
import tomllib
from contextlib import nullcontext
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.cli import main
from fedsim.clients import mkl
from fedsim.core import ScenarioError
from fedsim.core.errors import InputsChangedError
from fedsim.core.releases import FORMATS, RELEASES, RUN_FORMAT, THIS_RELEASE
from fedsim.core.state_serialization import OUTLINE
from fedsim.run_folder.metadata import RunMetadata
from fedsim.scenario import load
from fedsim.scenario.migrations import steps
from fedsim.scenario.migrations.stored_run import StoredRun
from fedsim.study.inspection.verify import verify
from tests.compat.test_stored_runs import VERSIONS, read_files
from tests.compat.write_files import BASE, MORE_ROUNDS, ROUNDS, TOY
from tests.engine.matrix import full_except
from tests.fork_servers import call_in_process

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
RUN = Path("runs/exact")


def test_the_last_release_is_the_current_one():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert max(RELEASES.items()) == (RUN_FORMAT.version, version.rpartition(".")[0])


def test_only_the_run_folder_knows_when_a_run_began():
    paths = [path for package in ("fedsim", "clients", "strategies") for path in (ROOT / package).rglob("*.py")]
    knowing = {
        path.relative_to(ROOT) for path in paths if re.search(r"first_format|\.began_before\(", path.read_text())
    }
    assert {path for path in knowing if "migrations" not in path.parts} == {Path("fedsim/run_folder/metadata.py")}


@pytest.fixture
def in_this_process(monkeypatch):
    """On an Intel processor, a worker with the stored run's branch of MKL would do the work, and miss the patches."""
    monkeypatch.setattr(mkl, "needs_other_process", lambda branch: False)


def double_the_bound(scenario, stored):
    """A step that changes the hash, and must not be taken twice."""
    scenario["client"]["clip_update"] = 2 * (scenario["client"].get("clip_update") or 1e6)


def add_step(step):
    return {**steps.SCENARIO_STEPS, 11: [*steps.SCENARIO_STEPS[11], step]}


@pytest.mark.usefixtures("in_this_process")
def test_a_migrated_run_keeps_its_hash_and_is_migrated_once(unpack, monkeypatch):
    unpack("0.12")
    monkeypatch.setattr(steps, "SCENARIO_STEPS", add_step(double_the_bound))
    stored = fedsim.open_run(RUN).summary["scenario_hash"]
    assert fedsim.run(RUN / "scenario.yaml", out="again").summary["scenario_hash"] != stored
    for rounds in (6, 8):
        run = fedsim.resume(RUN, rounds=rounds)
        assert run.summary["scenario_hash"] == stored
        assert run.summary["trained_by"] == [
            {"release": "0.12", "first_round": 1},
            {"release": THIS_RELEASE, "first_round": ROUNDS + 1},
        ]
        assert load(RUN / "scenario.yaml").client.clip_update == 2e6
        assert RunMetadata.read(RUN).scenario["client"]["clip_update"] == 2e6
    assert RunMetadata.read(RUN).results_version == 0
    assert verify(RUN).differences == ()


def fail(scenario, stored):
    scenario["client"].clear()
    raise KeyError("client")


@pytest.mark.parametrize("command", ["resume {} --rounds 6", "branch {} --set rounds=6", "run {}/scenario.yaml"])
@pytest.mark.usefixtures("in_this_process")
def test_a_failed_migration_leaves_the_folder_as_it_was(command, unpack, monkeypatch, capsys):
    unpack("0.12")
    before = read_files(RUN)
    monkeypatch.setattr(steps, "SCENARIO_STEPS", add_step(fail))
    assert main(command.format(RUN).split()) == 2
    assert "migrated" in capsys.readouterr().err
    assert read_files(RUN) == before


def die(*arguments):
    os.kill(os.getpid(), signal.SIGKILL)


def resume_and_die(folder, is_between_files):
    steps.SCENARIO_STEPS = add_step(double_the_bound if is_between_files else die)
    fedsim.engine.run.outputs.write_run_metadata = die
    mkl.needs_other_process = lambda branch: False
    fedsim.resume(folder, rounds=MORE_ROUNDS)


@pytest.mark.parametrize("is_between_files", [False, True])
@pytest.mark.usefixtures("in_this_process")
def test_a_killed_migration_loses_nothing(is_between_files, unpack, monkeypatch):
    unpack("0.12")
    before = read_files(RUN)
    assert call_in_process(resume_and_die, RUN.absolute(), is_between_files) == -signal.SIGKILL
    # The lock of a dead process is void.
    (RUN / ".lock").unlink()
    if is_between_files:
        assert (RUN / "scenario.yaml").read_bytes() != before[RUN / "scenario.yaml"]
    else:
        assert read_files(RUN) == before
    monkeypatch.setattr(steps, "SCENARIO_STEPS", add_step(double_the_bound))
    assert fedsim.resume(RUN, rounds=MORE_ROUNDS).status == "completed"
    assert load(RUN / "scenario.yaml").client.clip_update == 2e6


@pytest.mark.parametrize("release", full_except(VERSIONS, VERSIONS[0]))
def test_a_stored_run_verifies_and_branches_as_it_resumes(release, unpack, caplog):
    unpack(release)
    assert verify(RUN).differences == ()
    child = fedsim.branch(RUN, rounds=MORE_ROUNDS, out="child")
    resumed = fedsim.resume(RUN, rounds=MORE_ROUNDS)
    for key in ("params_sha256", "trained_by"):
        assert child.summary[key] == resumed.summary[key]
    assert caplog.text.count(f"fedsim {release} trained rounds 1 to {ROUNDS}") == 2
    assert verify("child").differences == verify(RUN).differences == ()


def test_a_run_on_a_log_verifies_without_its_guessed_variance(unpack):
    folder = unpack("0.12") / "runs/minutes"
    assert fedsim.open_run(folder).summary["sampling_variance"]["unreliable"]
    assert verify(folder).differences == ()


@pytest.mark.usefixtures("in_this_process")
def test_verify_names_the_release_as_a_possible_cause(unpack):
    unpack("0.2")
    found = verify("runs/fednova")
    assert found.differences
    assert "fedsim 0.2 " in found.remark


def test_without_a_checkpoint_the_stored_results_stay(unpack):
    unpack("0.12")
    folder = next(Path("finished/tuned/tuning").glob("*/rounds.csv")).parent
    before = read_files(folder)
    for command in (fedsim.resume, fedsim.branch):
        with pytest.raises(ScenarioError, match=r"fedsim 0\.12.*model\.init"):
            command(folder, rounds=100)
    assert read_files(folder) == before


def test_branch_and_verify_name_the_release_that_reads_the_data_as_the_run_did(unpack):
    unpack("0.8")
    with pytest.raises(ScenarioError, match=r"scales.*fedsim 0\.12"):
        fedsim.branch("runs/filled-windows", rounds=MORE_ROUNDS, out="child")
    assert not Path("child").exists()
    assert "fedsim 0.12" in str(verify("runs/filled-windows"))


def test_a_model_opens_without_the_files_of_its_strategy(unpack):
    unpack("0.2")
    Path("edges.txt").write_text("0 1\n1 2\n2 3\n")
    assert fedsim.open_run("runs/edges").load_model().state_dict()
    with pytest.raises(InputsChangedError):
        fedsim.resume("runs/edges", rounds=MORE_ROUNDS)


def replace_arrays(file, arrays):
    np.savez_compressed(file, **arrays)
    manifest = json.loads(file.with_name("manifest.json").read_text())
    manifest["files"][file.name] = [sha256(file.read_bytes()).hexdigest(), file.stat().st_size]
    file.with_name("manifest.json").write_text(json.dumps(manifest))


@pytest.mark.usefixtures("in_this_process")
def test_verify_finds_a_changed_array_in_an_old_checkpoint(unpack):
    unpack("0.1")
    file = RUN / "checkpoints/round-00000004/state.npz"
    arrays = dict(np.load(file))
    name = "progress.server.params"
    replace_arrays(file, arrays | {name: arrays[name] + 1})
    assert f"state.npz of the checkpoint: {name} differs" in verify(RUN).differences


@pytest.mark.parametrize("is_changed", [False, True])
def test_verify_compares_an_archive_by_its_arrays(is_changed, unpack):
    unpack("0.6")
    file = fedsim.run("asynchronous-gossip.yaml", out="new").folder / "checkpoints/round-00000004/node-0.inbox.npz"
    replace_arrays(file, {name: array + is_changed for name, array in dict(np.load(file)).items()})
    assert any("in the repeated run" in line for line in verify("new").differences) == is_changed


def test_a_state_with_rows_for_held_out_clients_continues_without_them(tmp_path):
    """Release 0.3 saved these rows, but froze no such run."""
    scenario = {
        "name": "held-out",
        "data": {"dataset": "digits", "clients": 8},
        "model": "linear",
        "participation": {"kind": "bernoulli", "probabilities": 0.5},
        "strategy": "fedau",
        "evaluate": {"every": 2, "clients": "all", "held_out": 0.25},
        "checkpoint": {"every": 2},
    }
    longer = fedsim.run(scenario | {"rounds": 6}, out=tmp_path / "longer")
    run = fedsim.run(scenario | {"rounds": 4}, out=tmp_path / "run")
    file = run.folder / "checkpoints/round-00000004/state.npz"
    arrays = dict(np.load(file))
    names = [name for name in arrays if name.startswith("progress.server.rule.")]
    assert names
    assert OUTLINE in arrays
    for name in names:
        rows = np.full(8, 99, arrays[name].dtype)
        rows[~run.clients.held_out.to_numpy(bool)] = arrays[name]
        arrays[name] = rows
    replace_arrays(file, arrays)
    manifest = file.with_name("manifest.json")
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"format": 2}))
    assert fedsim.resume(run.folder, rounds=6).summary["params_sha256"] == longer.summary["params_sha256"]


def test_a_buffered_server_with_other_jobs_is_refused(unpack):
    unpack("0.12")
    summary = Path("runs/buffered/summary.json")
    summary.write_text(json.dumps(json.loads(summary.read_text()) | {"schedule_hash": "of other message sizes"}))
    with pytest.raises(ScenarioError, match=r"jobs.*fedsim 0\.12"):
        fedsim.resume("runs/buffered", rounds=MORE_ROUNDS)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_run_whose_log_now_gives_other_cohorts_is_refused(is_killed, unpack):
    unpack("0.10")
    for name in ("minutes", "ready", "recent") if is_killed else ():
        Path("runs", name, "summary.json").unlink()
    before = read_files("runs/minutes")
    for command in (fedsim.resume, fedsim.branch):
        with pytest.raises(ScenarioError, match=r"participation.*fedsim 0\.12"):
            command("runs/minutes", rounds=MORE_ROUNDS)
    assert read_files("runs/minutes") == before
    for name in ("ready", "recent"):
        assert fedsim.resume(f"runs/{name}", rounds=MORE_ROUNDS).status == "completed"


@pytest.mark.parametrize(
    ("release", "steps", "is_refused"),
    [("0.5", 60, True), ("0.6", 60, False), pytest.param("0.5", 2, False, marks=pytest.mark.full)],
)
def test_a_run_that_planned_less_noise_than_today_is_refused(release, steps, is_refused, tmp_path):
    """At this delta, `pld` is exact for 100 steps. Beyond them, release 0.5 still planned with it."""
    privacy = {"kind": "dp_sgd", "clip": 1, "noise": "auto", "budget": 2, "delta": 1e-10, "accountant": "pld"}
    scenario = BASE | {"name": "private", "rounds": 2, "participation": {"kind": "full"}, "privacy": privacy}
    folder = fedsim.run(scenario, data__clients=2, client__local_steps=steps, out=tmp_path / "run").folder
    record = json.loads((folder / ".run.json").read_text())
    (folder / ".run.json").write_text(json.dumps(record | {"first_format": FORMATS[release]}))
    with pytest.raises(ScenarioError, match=r"noise.*fedsim 0\.12") if is_refused else nullcontext():
        assert fedsim.resume(folder, rounds=3).summary["privacy"]["epsilon"] <= 2


def test_a_run_with_an_absolute_input_path_can_be_moved_twice(unpack, monkeypatch):
    project = unpack("0.2")
    fedsim.run("schedule.yaml", out="runs/new", participation__file=str(project / "schedule.npz"))
    monkeypatch.chdir(project.parent)
    for more in (6, 8):
        project = Path(shutil.move(project, f"place-{more}"))
        assert fedsim.resume(project / "runs/new", rounds=more).summary["rounds"] == more
    assert verify(project / "runs/new").differences == ()


def test_a_run_without_hashes_says_so_once_and_then_has_them(unpack):
    unpack("0.1")
    events = Path("runs/schedule/events.jsonl")
    for rounds in (5, 6):
        fedsim.resume("runs/schedule", rounds=rounds)
        assert events.read_text().count("not hashed") == 1
    with np.load("schedule.npz") as arrays:
        changed = dict(arrays, note=np.zeros(1))
    np.savez("schedule.npz", **changed)
    with pytest.raises(InputsChangedError, match=r"schedule\.npz"):
        fedsim.resume("runs/schedule")


def test_a_run_continues_from_its_last_round_although_no_evaluation_was_due_there(tmp_path):
    scenario = TOY | {"name": "short", "evaluate": {"every": 3}, "checkpoint": {"every": ROUNDS}}
    folder = fedsim.run(scenario, out=tmp_path / "short").folder
    record = json.loads((folder / ".run.json").read_text())
    (folder / ".run.json").write_text(json.dumps(record | {"first_format": 11}))
    stored = (folder / "rounds.csv").read_text()
    run = fedsim.resume(folder, rounds=MORE_ROUNDS)
    whole = fedsim.run(scenario, out=tmp_path / "whole", rounds=MORE_ROUNDS)
    assert run.summary["params_sha256"] == whole.summary["params_sha256"]
    assert (folder / "rounds.csv").read_text().startswith(stored)


def test_a_stored_run_keeps_its_positive_class_and_gains_its_classes_by_resuming(unpack):
    unpack("0.11")
    stored = fedsim.open_run("runs/named-labels")
    assert stored.classes.empty
    names = [name for name in stored.predict("data/patients.csv").columns if name.startswith("probability_")]
    run = fedsim.resume(stored.folder, rounds=stored.summary["rounds"] + 1)
    assert names == sorted(names) == [f"probability_{name}" for name in run.classes.index]
    positive = run.classes.iloc[1]
    f1 = 2 * positive.recall * positive.precision / (positive.recall + positive.precision)
    assert run.final["test_f1_binary"] == pytest.approx(f1)


def test_a_run_of_0_3_keeps_its_class_folders_and_the_positions_in_its_files(unpack):
    folder = unpack("0.3") / "runs/exact"
    for name in ("a/Cat", "b/cat", "b/dog"):
        Path("images", name).mkdir(parents=True)
    record = json.loads((folder / ".run.json").read_text())
    record["scenario"]["data"] = {"dataset": "image_folder", "path": "images"}
    record["scenario"]["participation"] = {"kind": "groups", "groups": [{"of": {"kind": "schedule", "file": "m.csv"}}]}
    record["inputs"] = [{"key": ["data", "path"], "path": os.path.abspath("images")}]
    stored = StoredRun(folder, record)
    migrated = steps.migrate_scenario(record["scenario"], record["format"], stored)
    assert (migrated["data"]["masks"], migrated["data"]["rename_labels"]) == (False, {"Cat": "Cat", "cat": "cat"})
    assert migrated["participation"]["groups"][0]["of"]["client_ids"] == "positions"
