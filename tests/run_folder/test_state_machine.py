"""Whatever happens to run folders and their database, all readers agree with a simple model."""

import os
import shutil
import tempfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import pandas as pd
import pytest
from hypothesis import HealthCheck, Phase, note, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

import fedsim
from fedsim.analysis.report import Report
from fedsim.cli.results.export import export
from fedsim.cli.results.report import report
from fedsim.cli.results.sync import sync
from fedsim.engine.run.run import execute_run, resume
from fedsim.run_folder.state import read_run_id
from fedsim.scenario import from_dict
from tests.run_folder.conftest import Kill
from tests.service.test_sync import empty

PATHS = ("runs/a", "runs/b", "runs/c")
DATABASE = Path("runs/fedsim.db")
STEPS = (
    *("run", "kill", "overwrite", "resume", "extend", "kill_extension", "branch", "copy", "rename"),
    *("delete_database", "restore_database"),
)


class Model(NamedTuple):
    id: str
    start: float
    rounds: int
    planned: int

    @property
    def status(self):
        return "completed" if self.rounds == self.planned else "unfinished"

    @property
    def distances(self):
        """Each round halves the distance to the optimum. A run also evaluates its last round."""
        rounds = {*range(0, self.rounds + 1, 2), self.rounds if self.status == "completed" else 0}
        return {round: self.start / 2**round for round in sorted(rounds)}


def build_scenario(start, rounds):
    settings = {"name": "toy", "rounds": rounds, "engine": "serial", "client": {"lr": 0.5, "local_steps": 1}}
    settings |= {"data": {"dataset": "quadratic", "centers": [[0.0]]}, "model": {"name": "point", "init": [start]}}
    return from_dict(settings | {"evaluate": {"every": 2}, "checkpoint": {"every": 2}})


def check_frame(frame, model):
    assert {*frame.run} == {model.id}
    assert {*frame["round"]} == {*range(model.rounds + 1)}
    rows = frame[frame.metric == "distance"]
    assert [*zip(rows["round"], rows.value, strict=True)] == [*model.distances.items()]


class Folders(RuleBasedStateMachine):
    def __init__(self, home, service, reports, taken):
        super().__init__()
        os.chdir(tempfile.mkdtemp(dir=home))
        self.store, self.url = service
        empty(self.store)
        self.reports, self.taken = reports, taken
        self.folders, self.served, self.backups, self.steps = {}, {}, [], []

    @initialize(random=st.randoms(use_true_random=True))
    def begin(self, random):
        self.random = random
        self.run(None, PATHS[0])

    @rule()
    def step(self):
        # Drawing without replacement lets even a short test take each kind of step.
        self.steps = self.steps or self.random.sample(STEPS, len(STEPS))
        name = self.steps.pop()
        unfinished = [path for path, model in self.folders.items() if model.status == "unfinished"]
        path = self.random.choice((name == "resume" and unfinished) or sorted(self.folders))
        other = self.random.choice([one for one in PATHS if one != path])
        note(f"{name} {path} {other}")
        if DATABASE.exists():
            self.backups.append(DATABASE.read_bytes())
        getattr(self, name)(path, other)
        self.taken[name] += 1

    def remove(self, path):
        shutil.rmtree(path, ignore_errors=True)

    def run(self, _, path):
        self.remove(path)
        self.overwrite(path, None)

    def overwrite(self, path, _):
        start, rounds = 1.0 + len(self.served), self.random.choice([3, 4])
        run = execute_run(build_scenario(start, rounds), out=path, overwrite=True)
        self.folders[path] = Model(run.id, start, rounds, rounds)

    def kill(self, _, path):
        start, rounds = 1.0 + len(self.served), self.random.choice([2, 3])
        with Kill(path, rounds) as kill:
            execute_run(build_scenario(start, 5), out=path, overwrite=True, on_phase=kill.on_phase)
        self.folders[path] = Model(read_run_id(Path(path)), start, rounds, 5)

    def resume(self, path, _):
        resume(path)
        self.note_training(path, self.folders[path].planned, self.folders[path].planned)

    def extend(self, path, _):
        rounds = self.folders[path].planned + 1
        resume(path, rounds=rounds)
        self.note_training(path, rounds, rounds)

    def kill_extension(self, path, _):
        rounds = self.folders[path].planned + 1
        with Kill(path, rounds) as kill:
            resume(path, rounds=rounds + 1, on_phase=kill.on_phase)
        self.note_training(path, rounds, rounds + 1)

    def note_training(self, path, rounds, planned):
        model, run = self.folders[path], read_run_id(Path(path))
        # Only a folder that shares its id may become a new run.
        if run != model.id:
            assert run not in self.served
            assert [one.id for one in self.folders.values()].count(model.id) > 1
        self.folders[path] = Model(run, model.start, rounds, planned)

    def branch(self, path, other):
        parent = self.folders[path]
        rounds = parent.planned + 1
        run = fedsim.branch(path, rounds=rounds, out=other, overwrite=True)
        assert run.id not in self.served
        self.folders[other] = Model(run.id, parent.start, rounds, rounds)

    def copy(self, path, other):
        self.remove(other)
        shutil.copytree(path, other)
        self.folders[other] = self.folders[path]

    def rename(self, path, other):
        for old, new in ((other, "swapped"), (path, other), ("swapped", path)):
            if old in self.folders:
                os.rename(old, new)
                self.folders[new] = self.folders.pop(old)

    def delete_database(self, *_):
        DATABASE.unlink(missing_ok=True)

    def restore_database(self, *_):
        DATABASE.write_bytes(self.random.choice(self.backups))

    @invariant()
    def each_path_gives_its_own_run(self):
        for path, model in self.folders.items():
            run = fedsim.open_run(path)
            assert (run.id, run.status, run.summary["rounds"]) == (model.id, model.status, model.rounds)
            export([path], Path("out.parquet"))
            for frame in (run.rounds, fedsim.load(path), pd.read_parquet("out.parquet")):
                check_frame(frame, model)
            report([path], Path("out.html"))
            assert self.reports.pop() == {model.id: (model.status, model.rounds, model.distances)}
            cell = fedsim.table(path, metric="distance", last=2)["distance"].iloc[0]
            if model.status == "completed":
                assert cell["mean"] == sum([*model.distances.values()][-2:]) / 2
            else:
                assert "unfinished" in cell["note"]

    @invariant()
    def several_paths_give_the_longest_history(self):
        longest = {model.id: model for model in sorted(self.folders.values(), key=lambda model: model.rounds)}
        report([*self.folders], Path("out.html"))
        assert self.reports.pop() == {run: (one.status, one.rounds, one.distances) for run, one in longest.items()}
        frame = fedsim.load("runs")
        sync(["runs"], self.url)
        for run, model in longest.items():
            check_frame(frame[frame.run == run], model)
            self.served[run] = max(model, self.served.get(run, model), key=lambda model: model.rounds)
        for row in self.store.runs():
            model = self.served[row.run]
            assert (row.status.replace("running", "unfinished"), row.round) == (model.status, model.rounds)
            assert read_distances(self.store, row.run) == model.distances
        assert len(self.store.runs()) == len(self.served)


def read_distances(store, run):
    return {round: value for _, round, _, value in store.values([run], ["distance"])}


@pytest.mark.slow
@pytest.mark.parametrize("examples", [1, pytest.param(6, marks=pytest.mark.full)])
def test_all_readers_agree_with_the_model(examples, service, tmp_path, monkeypatch):
    reports, taken = [], Counter()

    def note_content(report):
        reports.append({row.run: (row.status, row.round, read_distances(report.store, row.run)) for row in report.rows})
        return ""

    # Drawing the page would take most of the time.
    monkeypatch.setattr(Report, "to_html", note_content)
    options = settings(max_examples=examples, stateful_step_count=23, deadline=None, database=None)
    options = settings(options, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    run_state_machine_as_test(seed(1)(lambda: Folders(tmp_path, service, reports, taken)), settings=options)
    assert taken.keys() == {*STEPS}
