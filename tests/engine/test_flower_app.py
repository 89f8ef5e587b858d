"""An unmodified Flower app runs on this engine: twice with the same result, on any number of hosts."""

from __future__ import annotations

import subprocess
from pathlib import Path

import numpy as np
import pytest

from tests.commands import fedsim

pytestmark = pytest.mark.slow

APP = Path(__file__).with_name("app")


def _run(out: Path, *options: str, app: Path = APP) -> subprocess.CompletedProcess[str]:
    return fedsim("flower-app", app, "--nodes", "6", *options, "--run-config", f'out="{out}"')


def _result(out: Path, *options: str) -> tuple[list[float], list[float]]:
    done = _run(out, *options)
    assert done.returncode == 0, done.stderr
    with np.load(out) as found:
        return found["model"].tolist(), found["losses"].tolist()


def test_app_learns_and_is_reproducible(tmp_path: Path) -> None:
    first, again = (_result(tmp_path / f"{k}.npz") for k in "ab")
    assert first == again
    assert len(first[1]) == 3
    assert np.any(first[0])


@pytest.mark.ray
@pytest.mark.full
def test_app_on_two_hosts_equals_single_process(tmp_path: Path) -> None:
    assert _result(tmp_path / "hosts.npz", "--hosts", "2") == _result(tmp_path / "one.npz")


def test_a_folder_without_an_app_is_rejected(tmp_path: Path) -> None:
    done = _run(tmp_path / "out.npz", app=tmp_path)
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"{tmp_path}: ")
    assert "pyproject.toml" in line
