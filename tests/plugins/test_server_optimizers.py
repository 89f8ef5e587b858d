"""Custom server optimizers and sinks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.api import read
from fedsim.core import ScenarioError
from fedsim.plugins.reference import load_plugin_from_reference
from fedsim.scenario import scenario_hash

CODE = """
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from fedsim.core import Correction, LinearSum, Rule
from fedsim.optimizers.server import UpdateTransform


@dataclass(frozen=True, kw_only=True)
class Part(UpdateTransform):
    by: float = 0.5

    def init(self, params):
        return 0

    def apply(self, state, update, server):
        update *= self.by
        return state + 1, update


@dataclass(frozen=True, kw_only=True)
class Half(Correction):
    def start(self, params, population):
        return None

    def step(self, state, cohort, sums, update):
        update *= 0.5
        return None, update


@dataclass(frozen=True, kw_only=True)
class Mean(Rule):
    def start(self, params, population):
        return None

    def ask(self, state, cohort):
        return {"sum": LinearSum(np.ones(len(cohort)))}

    def step(self, state, cohort, sums):
        (total,) = sums.values()
        total /= max(1, len(cohort))
        return None, total


class Counts:
    def __init__(self, run_folder):
        self.file = Path(run_folder) / "counted.txt"

    def write(self, events):
        with self.file.open("a") as stream:
            stream.writelines("." for _ in events)
"""


@pytest.fixture
def scenario(tmp_path: Path) -> dict[str, Any]:
    (tmp_path / "mine.py").write_text(CODE)
    return {
        "name": "mine",
        "rounds": 3,
        "data": {"dataset": "quadratic", "centers": [[0.0], [4.0]]},
        "model": {"name": "point", "init": [1.0]},
        "client": {"local_steps": 1, "lr": 0.5},
        "folder": str(tmp_path),
    }


def test_custom_optimizer_scales_the_update_and_custom_sink_gets_events(
    scenario: dict[str, Any], tmp_path: Path
) -> None:
    server = {"name": "fedavg", "server_optimizer": {"kind": "./mine.py:Part", "by": 0.25}}
    part = fedsim.run(
        scenario | {"strategy": server, "metrics": {"sinks": ["./mine.py:Counts"]}}, out=tmp_path / "part"
    )
    rate = fedsim.run(scenario | {"strategy": {"name": "fedavg", "server_lr": 0.25}}, out=tmp_path / "rate")
    assert part.summary["params_sha256"] == rate.summary["params_sha256"]
    assert part.summary["scenario_hash"] != rate.summary["scenario_hash"]
    assert len((tmp_path / "part" / "counted.txt").read_text()) > 3


@pytest.mark.parametrize(
    ("mine", "ours"),
    [
        ({"name": "mifa", "server_optimizer": "./mine.py:Part"}, {"name": "mifa", "server_lr": 0.5}),
        ({"name": "mifa", "correction": "./mine.py:Half"}, {"name": "mifa", "server_lr": 0.5}),
        ({"name": "./mine.py:Mean", "correction": "feddyn"}, {"name": "fedavg", "correction": "feddyn"}),
    ],
)
@pytest.mark.slow
def test_plugins_that_write_in_place_do_not_corrupt_the_state(
    mine: dict[str, Any], ours: dict[str, Any], scenario: dict[str, Any], tmp_path: Path
) -> None:
    one, other = (fedsim.run(scenario | {"strategy": it}, out=tmp_path / str(n)) for n, it in enumerate((mine, ours)))
    assert one.summary["params_sha256"] == other.summary["params_sha256"]


def test_nested_objects_equal_their_references(scenario: dict[str, Any], tmp_path: Path) -> None:
    mean, part = (
        load_plugin_from_reference(f"./mine.py:{name}", str(tmp_path), "").target for name in ("Mean", "Part")
    )
    server = {"name": "./mine.py:Mean", "server_optimizer": {"kind": "./mine.py:Part", "by": 0.25}}
    written = read(scenario, {"strategy": server})
    given = read(scenario, {"strategy": mean(server_optimizer=part(by=0.25))})
    assert given.strategy.server_optimizer.by == 0.25
    assert scenario_hash(given) == scenario_hash(written)
    changed = read(given, {"strategy__server_optimizer__by": 0.5})
    assert changed.strategy.server_optimizer.by == 0.5
    both = read(scenario, {"strategy": mean(server_optimizer=part()), "strategy__server_optimizer__by": 0.25})
    assert both.strategy == given.strategy


@pytest.mark.parametrize(
    ("given", "pattern"),
    [
        ({"kind": "./mine.py:Part", "bye": 1.0}, r"server_optimizer.bye: unknown key; did you mean 'by'\?"),
        ({"kind": "./mine.py:Counts"}, r"server_optimizer\.kind: .*Counts"),
        ({"kind": "./mine.py:Parts"}, r"did you mean 'Part'\?"),
    ],
)
def test_invalid_server_optimizer_is_rejected(given: dict[str, Any], pattern: str, scenario: dict[str, Any]) -> None:
    with pytest.raises(ScenarioError, match=pattern):
        fedsim.run(scenario | {"strategy": {"name": "fedavg", "server_optimizer": given}})
