"""A study reuses a run only if its data, and the user's code that its plugins import, are unchanged."""

import shutil
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import fedsim
from fedsim.core import Examples, ScenarioError
from fedsim.engine.run.data_hash import hash_loaded_data
from fedsim.plugins.outside_imports import find_outside_imports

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
    for data, is_copied in ((SCENARIO["data"], True), (lazy, False)):
        compare(data=data)
        assert ("copied_from" in compare("runs/other", data=data).summary) == is_copied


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


def test_the_users_own_client_data_are_compared_by_a_sample():
    def build(shift):
        def read(clients, positions):
            return Examples(np.float32(positions[..., None] + shift), positions % 2)

        return SimpleNamespace(num_clients=3, num_examples=np.array([9, 0, 2]), rows=read, test=None)

    assert hash_loaded_data(build(0)) == hash_loaded_data(build(0)) != hash_loaded_data(build(1))
