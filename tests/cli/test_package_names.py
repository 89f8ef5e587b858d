"""The installed package names do not collide with a user's own folders."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest

import fedsim

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SCENARIO = """
name: own folders
rounds: 2
data: {dataset: digits, clients: 4}
model: {name: linear}
engine: {kind: KIND}
"""


def python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=500, check=False)


@pytest.fixture(params=["packages", pytest.param("plain folders", marks=pytest.mark.full)])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A project with folders `strategies` and `clients` of its own."""
    for name in ("strategies", "clients"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "mine.py").write_text(f"NAME = {name!r}\n")
        if request.param == "packages":
            (tmp_path / name / "__init__.py").write_text("OWN = True\n")
    return tmp_path


def test_user_packages_named_strategies_and_clients_stay_importable(folder: Path) -> None:
    code = "import fedsim.strategies, fedsim.clients, strategies.mine, clients.mine; print(strategies.mine.NAME)"
    done = python(folder, "-c", code)
    assert (done.returncode, done.stdout) == (0, "strategies\n"), done.stderr


@pytest.mark.parametrize(
    "command",
    ["validate s.yaml", *(pytest.param(line, marks=pytest.mark.full) for line in ("run s.yaml -q --out run", "list"))],
)
def test_commands_work_next_to_user_packages_with_the_same_names(command: str, folder: Path) -> None:
    (folder / "s.yaml").write_text(SCENARIO.replace("KIND", "serial"))
    done = python(folder, "-m", "fedsim", *command.split())
    assert done.returncode == 0, done.stderr


@pytest.mark.ray
@pytest.mark.full
def test_ray_hosts_work_next_to_user_packages_with_the_same_names(folder: Path) -> None:
    (folder / "s.yaml").write_text(SCENARIO.replace("KIND", "ray, hosts: 1"))
    done = python(folder, "-m", "fedsim", "run", "s.yaml", "--quiet", "--out", "run")
    assert (done.returncode, done.stderr) == (0, "")


def test_distribution_is_named_fedsim_lab() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["name"] == "fedsim-lab"
    assert metadata.version("fedsim-lab") == project["version"] == fedsim.__version__


def test_no_file_says_to_install_the_unrelated_pypi_package() -> None:
    matches = subprocess.run(
        ["git", "grep", "-nE", r"pip install '?\"?fedsim(\[|['\" ]|$)"], cwd=ROOT, capture_output=True
    )
    hits = [line for line in matches.stdout.decode().splitlines() if Path(__file__).name not in line.partition(":")[0]]
    assert not hits
