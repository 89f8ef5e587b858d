"""A full disk, a read-only folder or a file size limit gives exit code 8, and earlier checkpoints stay usable."""

from __future__ import annotations

import json
import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fedsim.api import read
from fedsim.cli import main
from fedsim.core import DiskError
from fedsim.engine.run.run import execute_run, resume
from tests.engine.matrix import full_except
from tests.faults.helpers import assert_as_undisturbed, build_scenario, undisturbed

pytestmark = pytest.mark.faults


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of its own, of two megabytes."""
    place = tmp_path / "disk"
    place.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(place)], check=True)
    yield place
    subprocess.run(["umount", str(place)], check=True)


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    "point", full_except(["record", "checkpoint.open", "checkpoint.nodes", "checkpoint.manifest"], 0, 2)
)
def test_full_disk_exits_with_code_8_and_run_resumes(point: str, disk: Path) -> None:
    filler = disk / "filler"

    def fill(here: str, round: int) -> None:
        if (here, round) == (point, 6):
            subprocess.run(["dd", "if=/dev/zero", f"of={filler}", "bs=4k"], check=False, capture_output=True)

    with pytest.raises(DiskError) as full:
        execute_run(read(build_scenario("fedstale"), {}), out=disk / "run", on_phase=fill)
    assert full.value.exit_code == 8
    assert re.search(r"No space left on device.*\d+ bytes", str(full.value))
    assert not list(disk.rglob("*.tmp"))
    filler.unlink()
    with sqlite3.connect(disk / "fedsim.db") as store:
        assert store.execute("PRAGMA integrity_check").fetchone() == ("ok",)
    store.close()
    assert_as_undisturbed(resume(disk / "run"), undisturbed("fedstale"))


@pytest.mark.needs("root")
def test_read_only_folder_is_rejected_before_start(disk: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = disk.parent / "s.yaml"
    file.write_text(json.dumps(build_scenario("fedstale")))
    subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)
    assert main(["run", str(file), "--out", str(disk / "run"), "--quiet"]) == 8
    message = capsys.readouterr().err
    assert message.startswith(f"{disk / 'run'}: ")
    assert "Read-only file system" in message
    assert len(message.splitlines()) == 1


LIMITED = """
import resource, signal, sys
from fedsim.api import read
from fedsim.cli import main
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[1]), resource.RLIM_INFINITY))
sys.exit(main(["run", sys.argv[2], "--out", sys.argv[3], "--quiet"]))
"""


@pytest.mark.full
def test_file_size_limit_is_reported_like_full_disk(tmp_path: Path) -> None:
    file, folder = tmp_path / "s.yaml", tmp_path / "run"
    file.write_text(json.dumps(build_scenario("fedstale")))
    # The limit leaves room for the metadata, without which there is no run to resume.
    command = [sys.executable, "-c", LIMITED, "6000", str(file), str(folder)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 8, ended.stderr
    assert "File too large" in ended.stderr
    assert "Traceback" not in ended.stderr
    assert_as_undisturbed(resume(folder), undisturbed("fedstale"))
