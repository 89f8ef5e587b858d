"""`fedsim demo`: the quickstart scenario wherever fedsim is installed."""

from __future__ import annotations

import json
from importlib.resources import files
from pathlib import Path

import pytest

from fedsim.cli import main
from fedsim.cli.run.demo import QUICKSTART_FILE

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def test_packaged_scenario_equals_the_quickstart_file() -> None:
    assert (files("fedsim.cli.run") / QUICKSTART_FILE).read_bytes() == (
        ROOT / "scenarios" / "quickstart.yaml"
    ).read_bytes()


def test_packaged_scenario_is_declared_as_package_data() -> None:
    import tomllib

    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    assert QUICKSTART_FILE in settings["package-data"]["fedsim.cli.run"]


def test_the_demo_runs_in_one_process_and_ends_with_its_accuracy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["demo", "--quiet", "--out", "here"]) == 0
    summary = json.loads((tmp_path / "here" / "summary.json").read_text())
    accuracy = summary["final"]["test_accuracy"]
    assert summary["engine"]["kind"] == "serial"
    assert (summary["status"], summary["rounds"]) == ("completed", 300)
    assert accuracy > 0.95
    assert capsys.readouterr().out.startswith(f"demo: test accuracy {accuracy:.4f} after 300 rounds; ")
