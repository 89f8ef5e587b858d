from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml
from jsonschema import Draft7Validator

from fedsim.core import ScenarioError
from fedsim.scenario import dump_json_schema, json_schema, load
from fedsim.scenario.checks.triggers import list_checks

SCENARIOS = Path(__file__).parents[2] / "scenarios"
SHIPPED = sorted(SCENARIOS.rglob("*.yaml"))
CHECKS_WITHOUT_FILES = tuple(check for check in list_checks() if check.function.__name__ != "check_data_files")
VALIDATOR = Draft7Validator(json_schema())
CORPUS = Path(__file__).parent / "corpus"


@pytest.mark.slow
def test_the_schema_is_valid_json_schema() -> None:
    Draft7Validator.check_schema(json_schema())


def test_schema_file_is_up_to_date() -> None:
    # Regenerate the file with `./check --write`.
    assert json.loads((SCENARIOS / "schema.json").read_text()) == json.loads(dump_json_schema())


@pytest.mark.parametrize("path", SHIPPED, ids=lambda path: path.stem)
@pytest.mark.slow
def test_shipped_scenarios_reference_and_satisfy_schema(path: Path) -> None:
    text = path.read_text()
    _, _, schema = text.splitlines()[0].partition("# yaml-language-server: $schema=")
    assert (path.parent / schema).resolve() == SCENARIOS / "schema.json"
    VALIDATOR.validate(yaml.safe_load(text))


@pytest.mark.parametrize("path", SHIPPED, ids=lambda path: path.stem)
def test_shipped_scenarios_load_without_data_files(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.scenario.checks.consistency.list_checks", lambda: CHECKS_WITHOUT_FILES)
    monkeypatch.setattr("fedsim.participation.processes.schedule.Schedule._read_schedule_file", lambda *_: (None, None))
    monkeypatch.setattr("fedsim.participation.processes.trace.Trace.find_problems_in", lambda *_: ())
    assert load(path).rounds >= 1


def test_schema_allows_partial_sections_with_extends() -> None:
    schema = VALIDATOR
    assert schema.is_valid({"extends": "base.yaml", "data": {"clients": 3}, "strategy": "mifa"})
    assert not schema.is_valid({"extends": "base.yaml", "client": "mifa"})
    assert not schema.is_valid({"extends": "base.yaml", "dada": {"clients": 3}})
    assert not schema.is_valid({"extends": "base.yaml", "seed": "x"})


def test_schema_describes_every_key_and_rejects_unknown_keys() -> None:
    schema = json_schema()
    for definition in schema["definitions"].values():
        assert definition["additionalProperties"] is False
        assert definition["description"]
    silent = [key for key, value in schema["else"]["properties"].items() if not value.get("description")]
    assert not silent


def test_tags_are_constants_and_required() -> None:
    fedstale = json_schema()["definitions"]["fedsim.strategies.fedstale.FedStale"]
    assert fedstale["properties"]["name"]["const"] == "fedstale"
    assert fedstale["required"] == ["name"]
    assert fedstale["properties"]["beta"]["default"] == 0.5


@pytest.mark.parametrize(
    "name", ["unknown_key", "unknown_strategy", "missing_rounds", "negative_rate", "quoted_number"]
)
def test_schema_rejects_structural_errors(name: str) -> None:
    assert not VALIDATOR.is_valid(yaml.safe_load((CORPUS / f"{name}.yaml").read_text()))
    with pytest.raises(ScenarioError):
        load(CORPUS / f"{name}.yaml")
