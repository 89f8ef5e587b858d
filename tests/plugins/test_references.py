from __future__ import annotations

import importlib
import json
import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from jsonschema import Draft7Validator

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.plugins.entry_points import find_entry_points
from fedsim.plugins.reference import load_plugin_from_reference
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario import dump, from_dict, json_schema, load, scenario_hash, to_mapping
from fedsim.study.inspection.verify import verify

pytestmark = pytest.mark.slow


def test_file_references_and_objects_give_identical_runs(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = list(sys.path)
    assert main(["run", "s.yaml", "--out", "files", "--quiet"]) == 0
    assert sys.path == path
    monkeypatch.syspath_prepend(project)
    for name in ("data", "split", "net", "who", "rule", "helpers"):  # other tests may have left modules so called
        sys.modules.pop(name, None)
    modules = {name: importlib.import_module(name) for name in ("data", "split", "net", "who", "rule")}
    run = fedsim.run(
        {
            "name": "own",
            "rounds": 4,
            "data": {
                "dataset": modules["data"].load,
                "noise": 0.4,
                "clients": 6,
                "partition": {"kind": modules["split"].striped, "width": 2},
            },
            "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
            "participation": {"kind": modules["who"].InTurn, "every": 3},
            "model": {"name": modules["net"].Net, "hidden": 12},
            "evaluate": {"every": 2},
        },
        strategy=modules["rule"].Fading(fade=0.05),
        out="objects",
    )
    for name in ("data", "split", "net", "who", "rule", "helpers"):
        sys.modules.pop(name)
    before = read_summary("files")
    assert run.summary["params_sha256"] == before["params_sha256"]
    assert run.summary["scenario_hash"] == before["scenario_hash"]


def test_resume_and_verify_name_a_changed_plugin_file(project: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = scenario_hash(load("s.yaml"))
    assert main(["run", "s.yaml", "--out", "r", "--quiet"]) == 0
    assert main(["verify", "r"]) == 0
    helpers = project / "helpers.py"
    helpers.write_text(helpers.read_text().replace("float(", "2 * float("))
    assert scenario_hash(load("s.yaml")) != before
    capsys.readouterr()
    assert main(["resume", "r", "--rounds", "6", "--quiet"]) == 2
    assert f"strategy.name: {helpers}: sha256 was" in capsys.readouterr().err
    assert main(["verify", "r"]) == 1
    assert str(helpers) in capsys.readouterr().out


def test_plugin_options_round_trip_and_are_validated(project: Path) -> None:
    scenario = load("s.yaml")
    assert from_dict(to_mapping(scenario), folder=scenario.folder) == scenario
    assert load("s.yaml", ["strategy.fade=0.5"]).strategy.fade == 0.5
    changed = load("s.yaml", ["strategy.name=fedstale", "model.name=linear"])
    assert (changed.strategy.name, changed.model.name) == ("fedstale", "linear")
    with pytest.raises(ScenarioError, match=r"strategy.fad: unknown key; did you mean 'fade'\?"):
        load("s.yaml", ["strategy={name: ./rule.py:Fading, fad: 1}"])


def test_an_infinite_default_is_written_and_read_again(project: Path) -> None:
    (project / "rule.py").write_text((project / "rule.py").read_text().replace("= 0.01", '= float("inf")'))
    text = dump(load("s.yaml", ["strategy={name: ./rule.py:Fading}"]))
    for found in (text, text.replace(".inf", "!!float inf")):  # as earlier versions wrote it
        (project / "again.yaml").write_text(found)
        assert load("again.yaml").strategy.fade == float("inf")


def test_module_is_imported_once_and_equal_file_names_do_not_collide(project: Path) -> None:
    (project / "other").mkdir()
    (project / "other" / "helpers.py").write_text("def share(population, cohort):\n    return 1.0\n")
    (project / "other" / "rule.py").write_text((project / "rule.py").read_text())
    folder = str(project)
    one, again = (
        load_plugin_from_reference("./rule.py:Fading", folder, ""),
        load_plugin_from_reference("./other/../rule.py:share", folder, ""),
    )
    other = load_plugin_from_reference("./other/rule.py:Fading", folder, "")
    assert sys.modules[one.target.__module__].share is again.target
    assert sys.modules[other.target.__module__].share(None, None) == 1.0
    assert one.target is not other.target
    assert "helpers" not in sys.modules


@pytest.mark.usefixtures("quick_studies")
def test_compare_takes_references_with_options(project: Path, capsys: pytest.CaptureFixture[str]) -> None:
    chosen = "fedavg,./rule.py:Fading:fade=0.2,./rule.py:Fading"
    assert main(["compare", "s.yaml", "--strategies", chosen, "--seeds", "1", "--out", "c", "--quiet"]) == 0
    assert "Fading (fade = 0.2)" in capsys.readouterr().out
    (project / "rule.py").write_text((project / "rule.py").read_text().replace("1 + self", "2 + self"))
    assert main(["compare", "s.yaml", "--strategies", chosen, "--seeds", "1", "--out", "c", "--quiet"]) == 0
    assert f": strategy.name: {project / 'rule.py'}" in capsys.readouterr().err


def test_list_and_schema_include_the_plugins_of_a_scenario(project: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "--with", "s.yaml"]) == 0
    shown = capsys.readouterr().out
    assert f"./rule.py:Fading    Average, with steps that fade. ({project / 'rule.py'}:10)" in shown
    assert "./who.py:InTurn" in shown
    assert main(["schema", "--with", "s.yaml"]) == 0
    schema = Draft7Validator(json.loads(capsys.readouterr().out))
    mapping = yaml.safe_load((project / "s.yaml").read_text())
    assert schema.is_valid(mapping)
    assert Draft7Validator(json_schema()).is_valid(mapping)
    mapping["strategy"]["fade"] = -1
    assert not schema.is_valid(mapping)


def test_package_registers_plugins_by_entry_points(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installed = project / "site-packages"
    (installed / "steps-1.0.dist-info").mkdir(parents=True)
    (installed / "steps-1.0.dist-info" / "METADATA").write_text("Name: steps\nVersion: 1.0\n")
    (installed / "steps-1.0.dist-info" / "RECORD").write_text("steps/__init__.py,,\nsteps-1.0.dist-info/METADATA,,\n")
    entries = "[fedsim.strategies]\nsteps = steps:Fading\n"
    (installed / "steps-1.0.dist-info" / "entry_points.txt").write_text(entries)
    (installed / "steps").mkdir()
    (installed / "steps" / "share.py").write_text((project / "helpers.py").read_text())
    rule = (project / "rule.py").read_text().replace("from helpers", "from steps.share")
    (installed / "steps" / "__init__.py").write_text(rule)
    monkeypatch.syspath_prepend(installed)
    one = load("s.yaml", ["strategy={name: steps, fade: 0.05}"])
    assert one.strategy.name == "steps"
    before = scenario_hash(one)
    (installed / "steps-1.0.dist-info" / "METADATA").write_text("Name: steps\nVersion: 1.1\n")
    assert scenario_hash(load("s.yaml", ["strategy={name: steps, fade: 0.05}"])) != before
    for name in ("steps", "steps.share"):
        sys.modules.pop(name)


def test_file_edited_between_loading_and_running_is_rejected(project: Path) -> None:
    scenario = load("s.yaml")
    (project / "net.py").write_text((project / "net.py").read_text().replace("relu", "tanh"))
    with pytest.raises(ScenarioError, match=r"model\.name: .*net\.py: "):
        build_experiment(scenario)
    assert build_experiment(load("s.yaml")).scenario.model != scenario.model


@pytest.mark.full
def test_pickled_plugins_load_without_their_files(project: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    sent = pickle.dumps((load("s.yaml").model, load("s.yaml").strategy))
    for file in project.glob("*.py"):
        file.unlink()
    script = (
        "import pickle, sys\nmodel, rule = pickle.load(sys.stdin.buffer)\n"
        "print(model.build_module((5,), 3).one.weight.shape[0], rule.fade, len(sys.path))"
    )
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    done = subprocess.run([sys.executable, "-c", script], input=sent, capture_output=True, cwd=elsewhere, check=True)
    assert done.stdout.decode().split()[:2] == ["12", "0.05"]


def test_plugins_give_the_serial_results_on_two_hosts(project: Path, two_hosts: dict[str, Any]) -> None:
    assert main(["run", "s.yaml", "--out", "one", "--quiet"]) == 0
    assert main(["run", "s.yaml", "--out", "two", "--quiet", "--set", f"engine={json.dumps(two_hosts)}"]) == 0
    assert read_summary("one")["params_sha256"] == read_summary("two")["params_sha256"]


def test_annotations_imported_only_for_type_checking_become_any(project: Path) -> None:
    checked = "from __future__ import annotations\nfrom typing import TYPE_CHECKING\n"
    checked += "if TYPE_CHECKING:\n    from collections.abc import Mapping\n    from torch import Tensor\n"
    net = (project / "net.py").read_text()
    (project / "net.py").write_text(checked + net.replace("hidden: int = 16", "hidden: int = 16, first: Tensor = None"))
    rule = (project / "rule.py").read_text()
    (project / "rule.py").write_text(
        checked + rule.replace("    def start", "    table: Mapping | None = None\n\n    def start")
    )
    scenario = load(project / "s.yaml", [("strategy.table", {"a": 1})])
    assert to_mapping(scenario)["strategy"]["table"] == {"a": 1}
    with pytest.raises(ScenarioError, match=r"model\.hidden: .*'x'"):
        load(project / "s.yaml", ["model.hidden=x"])


LOOSE = """
from math import prod

import numpy as np
from torch import nn
from torch.nn.functional import cross_entropy

from fedsim import LocalTrainingResult


def net(input_shape, num_classes, width=16, **more):
    assert more == {"depth": 3}, more
    return nn.Sequential(nn.Flatten(), nn.Linear(prod(input_shape), num_classes))


def load(**more):
    assert more == {"rows": 90}, more
    return {"x": np.random.default_rng(7).random((90, 5), np.float32), "y": np.arange(90) % 3}


def split(labels, clients, seed, **more):
    assert more == {"by": 2}, more
    return np.arange(len(labels)) % clients


def loss(output, y, **more):
    assert more == {"eps": 0.2}, more
    return cross_entropy(output, y, reduction="none")


def right(output, y, **more):
    assert more == {"top": 1}, more
    return (output.argmax(1) == y).float()


class Idle:
    def __init__(self, **more):
        assert more == {"mu": 0.1}, more

    def train(self, module, batches, start, round, rng, state):
        return LocalTrainingResult(module)


class Same:
    def __init__(self, world, **more):
        assert more == {"every": 2}, more

    def cohort(self, round):
        return [0, 1]
"""


def test_kwargs_receive_the_unknown_keys_of_the_section(tmp_path: Path) -> None:
    (tmp_path / "any.py").write_text(LOOSE)
    scenario = {
        "name": "any-key",
        "folder": str(tmp_path),
        "rounds": 1,
        "data": {
            "dataset": "./any.py:load",
            "rows": 90,
            "clients": 4,
            "partition": {"kind": "./any.py:split", "by": 2},
        },
        "model": {"name": "./any.py:net", "depth": 3, "init": "torch"},
        "task": {"loss": {"kind": "./any.py:loss", "eps": 0.2}, "metrics": [{"kind": "./any.py:right", "top": 1}]},
        "client": {"work": {"name": "./any.py:Idle", "mu": 0.1}},
        "participation": {"kind": "./any.py:Same", "every": 2},
        "strategy": {"name": "fedavg"},
    }
    assert "test_right" in fedsim.run(scenario, out=tmp_path / "run").final
    assert not verify(tmp_path / "run").differences


def test_package_installed_after_startup_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    os.utime(tmp_path, (0, 0))  # whatever the clock's grain, the folder changes later
    monkeypatch.syspath_prepend(tmp_path)
    assert "late" not in find_entry_points("fedsim.strategies")
    (tmp_path / "late-1.0.dist-info").mkdir()
    (tmp_path / "late-1.0.dist-info" / "entry_points.txt").write_text("[fedsim.strategies]\nlate = late:Rule\n")
    assert "late" in find_entry_points("fedsim.strategies")
