"""A study reuses a run only if its data, and the user's code that its plugins import, are unchanged."""

import shutil
import sys
import tracemalloc
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import fedsim
from fedsim.core import Examples, ScenarioError
from fedsim.core.errors import InputsChangedError
from fedsim.engine.run import outputs
from fedsim.engine.run.data_hash import DataHasher
from fedsim.plugins.outside_imports import find_outside_imports
from fedsim.scenario import from_dict

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

CODE = """
import numpy as np
import torch

def load():
    rows = np.load("rows.npy")
    return rows[:, :2], rows[:, 2].astype(int)

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.x, self.targets = load()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index], self.targets[index]

def read_lazily():
    return Rows()
"""
MODEL = """
import torch
from lab_common import layers

def build():
    return torch.nn.Sequential(torch.nn.Linear(2, 2), layers.LAST())
"""
SCENARIO = {
    "name": "s",
    "rounds": 3,
    "data": {"dataset": "./mine.py:load", "clients": 2},
    "model": "linear",
    "client": {"local_steps": 5, "lr": 0.5},
    "engine": {"kind": "serial", "nodes": 1},
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("mine.py").write_text(CODE)
    write_rows(1)
    yield
    forget_modules()


@pytest.fixture(autouse=True)
def studies_train_their_own_runs():
    """Let studies copy runs, as they do outside the tests."""


def forget_modules():
    for name in [name for name in sys.modules if name.startswith("lab_common")]:
        del sys.modules[name]


def write_rows(sign):
    x = np.random.default_rng(0).normal(size=(100, 2))
    np.save("rows.npy", np.c_[sign * x, x[:, 0] > 0].astype("float32"))


def compare(out="runs/study", **changes):
    (entry,) = fedsim.compare(SCENARIO | changes, ["fedavg"], 1, out=out, parallel=1).entries
    assert entry.outcome.status == "completed", entry.outcome.error
    return entry.outcome


@pytest.mark.parametrize("data", [{}, {"dataset": "./mine.py:read_lazily", "lazy": True}], ids=["arrays", "lazy"])
def test_other_data_train_again_and_the_outdated_run_stays(data):
    data = SCENARIO["data"] | data
    first = compare(data=data)
    assert compare(data=data).was_reused
    write_rows(-1)
    second = compare(data=data)
    assert not second.was_reused
    assert "data" in second.rerun_reason
    assert second.summary["params_sha256"] != first.summary["params_sha256"]
    assert fedsim.open_run(first.folder).id == first.summary["run"]
    assert {*fedsim.load("runs/study").run} == {second.summary["run"]}
    write_rows(1)
    assert compare(data=data).summary["run"] == first.summary["run"]


def test_another_study_copies_a_run_only_if_all_its_data_were_compared():
    lazy = SCENARIO["data"] | {"dataset": "./mine.py:read_lazily", "lazy": True}
    for data in (SCENARIO["data"], lazy):
        compare(data=data)
        assert "copied_from" in compare("runs/other", data=data).summary
    write_rows(-1)
    assert "copied_from" not in compare("runs/third", data=lazy).summary


def test_an_interrupted_run_does_not_continue_on_other_data():
    first = compare(checkpoint={"every": 1})
    (first.folder / "summary.json").unlink()
    write_rows(-1)
    assert compare(checkpoint={"every": 1}).folder != first.folder


def test_a_change_in_code_from_a_sibling_folder_trains_again(monkeypatch):
    package = Path("../common/lab_common").absolute()
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "layers.py").write_text("from .choice import LAST")
    (package / "choice.py").write_text("from torch.nn import Identity as LAST")
    monkeypatch.syspath_prepend(package.parent)
    Path("net.py").write_text(MODEL)
    first = compare(model="./net.py:build")
    assert compare(model="./net.py:build").was_reused
    (package / "choice.py").write_text("from torch.nn import Tanh as LAST")
    with pytest.raises(ScenarioError, match=r"choice\.py"):
        compare(model="./net.py:build")
    forget_modules()
    # fedsim imports the plugins of another folder anew, as a new process would.
    shutil.copytree(".", "../copy")
    monkeypatch.chdir("../copy")
    assert not compare("runs/other", model="./net.py:build").was_reused
    shutil.rmtree("runs/other")
    second = compare(model="./net.py:build")
    assert "choice.py" in second.rerun_reason
    assert second.summary["params_sha256"] != first.summary["params_sha256"]


def test_an_imported_package_may_give_its_location_as_a_path(tmp_path, monkeypatch):
    package = tmp_path / "elsewhere/located"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("SIZE = 1")
    Path("plugin.py").write_text("import located")
    spec = ModuleSpec("located", None)
    spec.submodule_search_locations = [package]
    monkeypatch.setitem(sys.modules, "located", SimpleNamespace(__spec__=spec))
    assert find_outside_imports([Path("plugin.py")]) == {"located": str(package / "__init__.py")}


def test_a_study_that_was_killed_in_its_first_write_continues():
    Path("runs/study").mkdir(parents=True)
    Path("runs/study/..study.json.4242.tmp").write_text("{")
    compare()
    assert not [*Path("runs/study").glob(".*.tmp")]


def test_every_example_of_the_users_own_client_data_counts():
    def digest(changed):
        def read(clients, positions):
            is_changed = 1000 * clients[:, None] + positions == changed
            return Examples(np.float32(is_changed[..., None]), positions % 2)

        data = SimpleNamespace(num_clients=4, num_examples=np.array([150, 0, 2, 2]), rows=read, test=None)
        return DataHasher().digest(from_dict(SCENARIO), data)["data"]

    assert digest(-1) == digest(1000)
    assert len({digest(changed) for changed in (-1, 0, 63, 64, 149, 2001, 3000)}) == 7


LAZY = {"data": {"dataset": "./mine.py:read_lazily", "clients": 2, "lazy": True}}
COUNTED = """
import numpy as np, torch

class Images(torch.utils.data.Dataset):
    def __init__(self, count):
        self.targets = np.arange(count) % 2

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        if index == 7:
            with open("reads.txt", "a") as file:
                file.write("7")
        return np.full((3, 32, 32), index, np.float32), self.targets[index]

def load(count: int):
    return Images(count), Images(2)
"""


def count_reads(count):
    Path("counted.py").write_text(COUNTED)
    return {"data": {"dataset": "./counted.py:load", "count": count, "clients": 2, "lazy": True}}


def draw_rows(count=1000):
    rows = np.random.default_rng(0).normal(size=(count, 3)).astype("float32")
    rows[:, 2] = rows[:, 0] > 0
    np.save("rows.npy", rows)
    return rows


def test_one_corrected_example_of_lazy_data_repeats_the_study():
    rows = draw_rows()
    compare(**LAZY)
    assert compare(**LAZY).was_reused
    rows[1, 1] += 1
    np.save("rows.npy", rows)
    assert "have changed" in compare(**LAZY).rerun_reason


def test_unknown_data_never_reuse_a_run(monkeypatch):
    monkeypatch.setattr(DataHasher, "digest", lambda *_: {})
    compare()
    assert "cannot tell" in compare().rerun_reason


@pytest.mark.parametrize("parallel", [1, pytest.param(2, marks=pytest.mark.full)])
def test_a_study_reads_lazy_data_once_for_all_seeds_and_methods(parallel):
    short = {"rounds": 1, "client": {"local_steps": 1, "batch_size": 1}}
    fedsim.compare(SCENARIO | short | count_reads(900), ["fedavg", "fedau"], 2, parallel=parallel, out="runs/s")
    assert Path("reads.txt").read_text() == "7"


@pytest.mark.parametrize("count", [3_000, pytest.param(50_000, marks=pytest.mark.full)])
def test_a_digest_takes_one_pass_and_keeps_no_example(count):
    scenario = from_dict(SCENARIO | count_reads(count))
    data = scenario.load_data()
    Path("reads.txt").write_text("")
    tracemalloc.start()
    try:
        DataHasher().digest(scenario, data)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert Path("reads.txt").read_text() == "7"
    assert peak < 1e6


def test_a_warm_start_on_lazy_data_needs_the_same_examples_or_the_key(monkeypatch):
    def start(source, **keys):
        model = {"name": "linear", "init": source}
        return fedsim.run(SCENARIO | LAZY, model=model, out="warm", overwrite=True, **keys).summary["warm_start"]

    draw_rows(100)
    fedsim.run(SCENARIO | LAZY, out="source")
    assert "unchecked" not in start("source", seed=1, data__clients=3)
    with monkeypatch.context() as patch:
        patch.setattr(outputs, "SHORT_PASS", 10)
        fedsim.run(SCENARIO | LAZY, out="unknown", client__batch_size=1)
    with pytest.raises(fedsim.ScenarioError, match=r"model\.init"):
        start("unknown")
    draw_rows(110)
    with pytest.raises(fedsim.ScenarioError, match=r"model\.init"):
        start("source")
    assert start("source", evaluate__on_training_examples=True)["unchecked"]


def test_a_run_does_not_go_on_with_other_data():
    rows = draw_rows(100)
    first = fedsim.run(SCENARIO, out="run", checkpoint__every=1).summary["data_sha256"]
    assert fedsim.resume("run", rounds=4).summary["data_sha256"] == first is not None
    assert fedsim.branch("run", rounds=5, out="branch").summary["data_sha256"] == first
    np.save("rows.npy", rows[::-1])
    for go_on in (fedsim.resume, fedsim.branch):
        with pytest.raises(InputsChangedError, match="other examples"):
            go_on("run", rounds=6)
    assert fedsim.open_run("run").summary["rounds"] == 4
