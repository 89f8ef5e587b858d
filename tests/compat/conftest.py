"""The stored files of each release, unpacked into a new folder."""

from __future__ import annotations

import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.compat.freeze import RELEASES


@pytest.fixture
def unpack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Path]:
    """Return a function that unpacks the project of a release and makes it the working folder."""

    def unpacked(release: str) -> Path:
        with tarfile.open(RELEASES / release / "stored.tar.xz") as archive:
            archive.extractall(tmp_path, filter="data")
        monkeypatch.chdir(tmp_path / "project")
        return tmp_path / "project"

    return unpacked
