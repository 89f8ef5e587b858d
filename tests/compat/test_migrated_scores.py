"""Stored runs keep the readings that fedsim guessed for them, as keys."""

import json

import pytest

from fedsim.engine.experiment import build_experiment
from fedsim.scenario import load
from fedsim.scenario.migrations.client_files import keep_names_in_groups
from fedsim.scenario.migrations.scores import keep_former_task
from fedsim.scenario.migrations.stored_run import StoredRun


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [("named-labels", "positive", "legit"), ("named-labels", "score", "accuracy"), ("prices", "loss", "cross_entropy")],
)
def test_a_stored_scenario_runs_again_with_its_former_choices(unpack, name, key, value):
    project = unpack("0.12")
    scenario = load(project / "runs" / name / "scenario.yaml", [f"folder={project}"])
    written = getattr(scenario.task, key)
    assert getattr(written, "kind", written) == value
    assert scenario.data.missing_values == ()
    assert build_experiment(scenario).data.num_classes >= 2


@pytest.mark.parametrize(
    ("model", "loss", "recorded", "scale"),
    [
        ("./net.py:build", "bce", {"meaning": "labels", "scale": "logits", "num_classes": 2}, "logits"),
        ("mlp", "./net.py:poisson", {"meaning": "numbers", "scale": "linear", "num_classes": 0}, "linear"),
        ("mlp", "bce", {"meaning": "labels", "scale": "logits", "num_classes": 2}, None),
    ],
)
def test_outputs_keep_their_former_scale(model, loss, recorded, scale, tmp_path):
    (tmp_path / "preprocessing.json").write_text(json.dumps({"model": recorded | {"target_shape": []}}))
    scenario = {"data": {"dataset": "table"}, "model": {"name": model}, "task": {"loss": {"kind": loss}}}
    keep_former_task(scenario, StoredRun(tmp_path, {}))
    assert scenario["task"].get("output_scale") == scale


def test_numbers_keep_their_former_meaning(tmp_path):
    (tmp_path / "preprocessing.json").write_text(json.dumps({"classes": [1, 2], "clients": ["1", "2", "3"]}))
    groups = {"named": {"clients": [1]}, "counted": {"clients": [0]}}
    scenario = {"model": {"name": "mlp"}, "task": {"metrics": ["recall"]}, "groups": groups}
    for step in keep_former_task, keep_names_in_groups:
        step(scenario, StoredRun(tmp_path, {}))
    assert scenario["task"]["positive"] == 2
    assert [group.get("client_ids") for group in groups.values()] == ["names", None]
