"""Stored runs keep the readings that fedsim guessed for them, as keys."""

import pytest

from fedsim.engine.experiment import build_experiment
from fedsim.scenario import load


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
