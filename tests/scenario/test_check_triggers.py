"""Checks name their triggers in strings. A misspelled trigger would disable its check without any error."""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path

import pytest

from fedsim.core import ScenarioError
from fedsim.scenario import Scenario, from_dict
from fedsim.scenario.checks.triggers import list_checks
from fedsim.scenario.config_types import get_config_keys, get_values_allowed_by_annotation


def has_attribute(section: str, name: str) -> bool:
    classes = get_values_allowed_by_annotation(get_config_keys(Scenario)[section].annotation).config_classes or {}
    return any(hasattr(cls, name) or name in {field.name for field in fields(cls)} for cls in classes.values())


def test_every_trigger_names_an_existing_attribute() -> None:
    triggers = {trigger for check in list_checks() for trigger in check.triggers}
    assert {trigger.section for trigger in triggers} <= set(get_config_keys(Scenario))
    unknown = {(t.section, t.key) for t in triggers if t.key and not has_attribute(t.section, t.key)}
    assert unknown == set()


RULE = """
from dataclasses import dataclass
from fedsim.strategies.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Limit:
    value: int = 1

    def find_problems(self):
        if self.value < 0:
            yield "value", "is negative"

@dataclass(frozen=True, kw_only=True)
class Limited(FedAvg):
    limit: Limit = Limit()

    def find_problems_in(self, world):
        if self.limit.value > world.num_clients:
            yield "limit", "is too large"
"""


@pytest.mark.parametrize(("value", "key"), [(-1, "strategy.limit.value"), (5, "strategy.limit")])
def test_optional_plugin_checks_run(value: int, key: str, tmp_path: Path) -> None:
    (tmp_path / "rule.py").write_text(RULE)
    settings = {"name": "x", "rounds": 1, "data": {"dataset": "digits", "clients": 4}, "model": "linear"}
    strategy = {"name": "./rule.py:Limited", "limit": {"value": value}}
    with pytest.raises(ScenarioError) as error:
        from_dict(settings | {"strategy": strategy}, folder=str(tmp_path))
    assert [problem.key for problem in error.value.problems] == [key]
