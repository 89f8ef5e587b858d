"""A run of release 0.7 keeps a wrong reading of its logits or its table, and says so."""

import json
from pathlib import Path

import pytest

import fedsim
from fedsim.core.behaviors import FORMATS
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.engine.experiment.warnings import list_stored_run_warnings
from fedsim.scenario.numerical_fixes import describe_numerical_fixes
from fedsim.study.inspection.verify import verify
from tests.sequences.helpers import build, counting, npz, own, scenario

OLD = FORMATS["0.7"]
KEYS = {"client": {"local_steps": 1, "kernel": "torch"}, "checkpoint": {"every": 1}}


def square():
    return npz(x=counting(13)[:, :-1], y=counting(13)[:, 1:])


def table(end=";"):
    Path("log.csv").write_text("y,a,b\n" + "".join(f"{k % 2},{k / 50},{k % 4 / 8}{end}\n" for k in range(40)))
    return {"dataset": "table", "path": "log.csv", "label": "y", "clients": 2}


def backdate(folder):
    path = Path(folder, ".run.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"first_format": OLD}))


@pytest.mark.parametrize(("model", "warns"), [("ClassesFirst", True), ("FixedLength", True), ("Tokens", False)])
def test_only_logits_that_may_have_their_classes_first_get_a_warning(model, warns):
    assert not list_stored_run_warnings(build(square(), own(model), **KEYS))
    with loading_saved_scenario(first_format=OLD):
        experiment = build(square(), own(model), **KEYS)
    assert bool(list_stored_run_warnings(experiment)) == warns


@pytest.mark.parametrize(
    ("end", "keys", "warns"),
    [(";", {}, True), (";", {"label": "b"}, True), (";", {"features": ["a"]}, False), ("", {}, False)],
)
def test_only_a_semicolon_in_a_used_column_gets_a_warning(end, keys, warns):
    assert bool(describe_numerical_fixes(scenario(table(end) | keys), OLD)) == warns


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "model", "word"), [(square, own("ClassesFirst"), "class_axis"), (table, "linear", "semicolon")]
)
def test_the_run_verifies_and_resumes_with_a_warning(make, model, word, caplog):
    with loading_saved_scenario(first_format=OLD):
        fedsim.run(scenario(make(), model, **KEYS), out="old")
    backdate("old")
    found = verify("old")
    # Backdating alters that file.
    assert [line.partition(":")[0] for line in found.differences] == [".run.json"]
    assert word in found.remark
    caplog.clear()
    fedsim.resume("old", rounds=3)
    assert word in caplog.text
