"""mypy lets a user's program read any option of a section, while fedsim's own source is held to more."""

import subprocess
import sys
from pathlib import Path

import pytest

import fedsim

PLUGIN = """
from fedsim import *
from fedsim.scenario import from_dict

compare("scenario.yaml", ["fedavg"], seeds=2, client__lr=0.1).baseline.upper()
compare("scenario.yaml", across={"client.lr": [0.1, 1]}, last=2).comparisons.keys()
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


@pytest.mark.full
@pytest.mark.slow
def test_mypy_accepts_a_users_program(tmp_path):
    (tmp_path / "plugin.py").write_text(PLUGIN)
    check_types(tmp_path, "plugin.py")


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
