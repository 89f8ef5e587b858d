"""The stored files of each release, unpacked into a new folder."""

from __future__ import annotations

import lzma
import subprocess
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from fedsim.clients import mkl
from tests.compat.freeze import RELEASES
from tests.compat.lasting_worker import get_lasting_worker


@cache
def read_archive(release: str, name: str = "stored") -> bytes:
    return lzma.decompress((RELEASES / release / f"{name}.tar.xz").read_bytes())


def extract(release: str, name: str, folder: Path, *members: str) -> None:
    """Unpack a frozen archive. Python's tarfile takes longer than most tests, and a bare machine has no `xz`."""
    command = ["tar", "-xf", "-", "--no-same-owner", *members]
    subprocess.run(command, input=read_archive(release, name), cwd=folder, check=True)


@pytest.fixture
def unpack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Path]:
    """Return a function that unpacks the project of a release and makes it the working folder."""

    mkl.fix_branch()  # Even if no test has imported PyTorch yet; see `default_mkl_branch`.
    monkeypatch.setattr("fedsim.engine.run.mkl_worker.ChildProcess", get_lasting_worker)

    def unpacked(release: str) -> Path:
        extract(release, "stored", tmp_path)
        monkeypatch.chdir(tmp_path / "project")
        return tmp_path / "project"

    return unpacked
