"""A program that mypy accepted with release 0.2 is still accepted, while fedsim's own source is held to more."""

import json
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

import fedsim
from tests.compat.freeze import RELEASES
from tests.compat.surface import resolve

PLUGIN = """
from dataclasses import dataclass
from typing import Any

from fedsim import *
from fedsim.core import Order, Rule
from fedsim.core.client_half import Given, Before
from fedsim.core.uplink import Codec
from fedsim.scenario import from_dict, sources

def pulled(rule: Rule, codec: Codec, lane: Before) -> tuple[Order, Given, Work]:
    return Order(pull=rule.server_rate(1) / codec.nbytes(4) * lane.rate), Given(), Work(None)

@dataclass(frozen=True, kw_only=True)
class Same(Codec):
    def code(self, vector: Any, chance: Any) -> Any:
        return vector

    def nbytes(self, size: int) -> int:
        return 4 * size

Same().nbytes(sources(from_dict({})).__sizeof__())
compare("scenario.yaml", ["fedavg"], seeds=2, client__lr=0.1).baseline.upper()
compare("scenario.yaml", across={"client.lr": [0.1, 1]}, last=2).comparisons.keys()
Same().whole("wrong")  # type: ignore[arg-type]
scenario = from_dict({})
options: tuple[float, list[int], str] = scenario.strategy.beta, scenario.model.hidden, scenario.data.path
"""

MISSPELLED = """
from fedsim.core.strategy_traits import read_traits
from fedsim.scenario import Scenario

def read(scenario: Scenario) -> None:
    print(scenario.strategy.stores_updates, scenario.model.name, scenario.data.num_clients)
    scenario.strategy.no_such  # type: ignore[attr-defined]
    scenario.model.no_such  # type: ignore[attr-defined]
    scenario.data.no_such  # type: ignore[attr-defined]
    read_traits(scenario.strategy).no_such  # type: ignore[attr-defined]
"""


def use_every_name():
    """Yield statements that import each public name, and read the members of each exported class."""
    exported = json.loads((RELEASES / "0.2" / "exported.json").read_text())
    for number, (reference, members) in enumerate(
        json.loads((RELEASES / "0.2" / "surface.json").read_text())["python"].items()
    ):
        module, _, name = reference.partition(":")
        value = resolve(reference)
        if isinstance(value, ModuleType):
            continue
        yield f"from {module} import {name} as name{number}"
        if isinstance(value, type) and name in exported.get(module, ()):
            yield f"def read{number}(value: name{number}) -> None:\n    pass"
            yield from (f"    value.{member}" for member in members if member)


@pytest.mark.full
@pytest.mark.slow
def test_mypy_knows_the_public_names_of_0_2(tmp_path):
    (tmp_path / "plugin.py").write_text(PLUGIN)
    (tmp_path / "names.py").write_text("\n".join(use_every_name()))
    check_types(tmp_path, "plugin.py", "names.py")


@pytest.mark.full
@pytest.mark.slow
def test_the_projects_settings_reject_a_misspelled_member_of_a_section(tmp_path):
    (tmp_path / "misspelled.py").write_text(MISSPELLED)
    check_types(tmp_path, "--config-file", Path(__file__).parents[2] / "pyproject.toml", "misspelled.py")


def check_types(tmp_path, *arguments):
    # Only fedsim itself is read, which keeps this fast.
    (tmp_path / "fedsim").symlink_to(Path(fedsim.__file__).parent)
    options = ["--no-site-packages", "--follow-imports=silent", "--warn-unused-ignores", "--cache-dir=/dev/null"]
    command = [sys.executable, "-m", "mypy", *options, *arguments]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
