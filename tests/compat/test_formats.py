"""Every stored format has a version, and survives the changes that a later release will make."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from shutil import copytree, ignore_patterns
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.analysis.cards.files import CARD_FORMAT, read_card_json
from fedsim.cli import main
from fedsim.core.file_formats import NewerFormatError, VersionedFormat
from fedsim.core.releases import RUN_FORMAT
from fedsim.core.state_serialization import OUTLINE, pack_state, restore_state
from fedsim.engine.checkpoint.storage import CHECKPOINT_FORMAT
from fedsim.metrics.spool import UndeliveredEventFile
from fedsim.run_folder.metadata import RunMetadata

Unpack = Callable[[str], Path]


def test_migrations_run_in_order_from_the_stored_version() -> None:
    steps = VersionedFormat("list", (lambda old: {"seen": [*old["seen"], 2]}, lambda old: {"seen": [*old["seen"], 3]}))
    assert steps.upgrade({"seen": []}, "f") == {"format": 3, "seen": [2, 3]}
    assert steps.upgrade({"format": 2, "seen": []}, "f") == {"format": 3, "seen": [3]}
    for damaged in (0, "1", True, None):
        with pytest.raises(ValueError, match="format"):
            steps.upgrade({"format": damaged}, "f")


@pytest.mark.parametrize("release", ["0.1", "0.2"])
def test_a_resumed_run_is_written_in_the_current_formats(release: str, unpack: Unpack) -> None:
    unpack(release)
    folder = fedsim.resume("runs/exact", rounds=6).folder
    assert json.loads((folder / ".run.json").read_text())["format"] == RUN_FORMAT.version
    assert RunMetadata.read(folder).first_format == 1
    saved = folder / "checkpoints/round-00000006"
    assert json.loads((saved / "manifest.json").read_text())["format"] == CHECKPOINT_FORMAT.version
    with np.load(saved / "state.npz") as arrays:
        assert b"fedsim" not in arrays[OUTLINE].tobytes()


def test_a_card_result_of_an_earlier_release_opens(unpack: Unpack) -> None:
    unpack("0.2")
    found = read_card_json(Path("runs/card"))
    assert (found["format"], found["title"]) == (CARD_FORMAT.version, "A small card")


def contents() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path("runs").rglob("*") if path.suffix in (".json", ".csv", ".npz")}


RESUME, COMPARE = "resume runs/exact --rounds 6", "compare compare.yaml --seeds 2 --parallel 1 --out {}"


@pytest.mark.parametrize(
    ("file", "command"),
    [
        ("runs/exact/.run.json", RESUME),
        ("runs/exact/.run.json", "verify runs/exact"),
        ("runs/exact/.run.json", "run runs/exact/scenario.yaml"),
        ("runs/exact/.run.json", "branch runs/exact --set rounds=6"),
        ("runs/exact/checkpoints/round-00000004/manifest.json", RESUME),
        ("runs/exact/checkpoints/round-00000004/manifest.json", "verify runs/exact"),
        ("runs/compare-*/.study.json", COMPARE),
        ("runs/compare-*/fedavg-seed3-*/.run.json", COMPARE),
        ("runs/card/card.json", "reproduce card.yaml --out runs/card"),
    ],
)
def test_a_newer_file_is_rejected_and_left_alone(
    file: str, command: str, unpack: Unpack, capsys: pytest.CaptureFixture[str]
) -> None:
    unpack("0.2")
    (folder,) = Path().glob(os.path.dirname(file))
    path = folder / os.path.basename(file)
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | {"format": 99}))
    before = contents()
    assert main(command.format(*Path("runs").glob("compare-*")).split()) == 2
    assert "format 99" in capsys.readouterr().err
    assert contents() == before


def test_a_newer_store_schedule_or_spool_is_rejected(unpack: Unpack, capsys: pytest.CaptureFixture[str]) -> None:
    unpack("0.2")
    with closing(sqlite3.connect("runs/fedsim.db")) as store, store:
        store.execute("UPDATE fedsim_schema SET version = 99")
    assert main(["runs"]) == 2
    assert "version 99" in capsys.readouterr().err

    with np.load("schedule.npz") as file:
        arrays: dict[str, Any] = dict(file)
    np.savez("schedule.npz", **arrays, format=99)
    assert main(["validate", "schedule.yaml"]) == 2
    assert "format 99" in "".join(capsys.readouterr())

    spool = Path("spool.jsonl")
    content = spool.read_bytes().replace(b'"spool":1', b'"spool":99')
    spool.write_bytes(content)
    with pytest.raises(NewerFormatError):
        UndeliveredEventFile(spool).deliver_buffered_events(lambda events: None)
    assert spool.read_bytes() == content


@dataclass(frozen=True)
class Renamed:
    only_here: int
    added: int = 7


def test_a_stored_dataclass_may_be_renamed_or_gain_a_field() -> None:
    @dataclass(frozen=True)
    class Original:
        only_here: int

    assert restore_state(Renamed(0), pack_state(Original(1))) == Renamed(1, 7)
    assert restore_state((), pack_state((Original(1),)), [__name__]) == (Renamed(1, 7),)


NEXT_RELEASE = """
import fedsim
from fedsim.core import Cohort
from fedsim.scenario import load
from fedsim.study.inspection.verify import verify

assert Cohort.__module__ == "fedsim.core.moved" and load("sweep.yaml").client.new_key == 1
assert all(point.outcome.was_reused for point in fedsim.sweep("sweep.yaml", out="runs/current", parallel=1).points)
for run in ("runs/plugin", "runs/current-plugin"):
    assert verify(run).differences == ()
    assert fedsim.resume(run, rounds=6).status == "completed"
"""


@pytest.mark.slow
def test_runs_and_studies_survive_a_new_key_and_a_moved_state_class(unpack: Unpack, tmp_path: Path) -> None:
    """Edit a copy of the source, and use it on the files of release 0.2 and of this version."""
    unpack("0.2")
    fedsim.sweep("sweep.yaml", out="runs/current", parallel=1)
    fedsim.run("plugin.yaml", out="runs/current-plugin")  # Its state holds instances of `Cohort`.
    package = copytree(Path(fedsim.__file__).parent, tmp_path / "next/fedsim", ignore=ignore_patterns("__pycache__"))

    work = package / "core/local_training.py"
    line = "    drop_last: bool ="
    work.write_text(work.read_text().replace(line, f"    new_key: int = 1\n{line}"))
    history = package / "core/config/key_history.py"
    history.write_text(history.read_text().replace(" drop_last ", " drop_last new_key "))
    contracts = package / "core/contracts.py"
    source = contracts.read_text()
    start = source.index("@dataclass(frozen=True)\nclass Cohort:")
    end = source.index("\n\n\n", start)
    header = "from __future__ import annotations\nfrom dataclasses import dataclass, field\n"
    header += "from fedsim.core.server_context import NO_SERVER\n"
    (package / "core/moved.py").write_text(header + source[start:end])
    contracts.write_text(f"{source[:start]}from fedsim.core.moved import Cohort{source[end:]}")

    environment = os.environ | {"PYTHONPATH": str(package.parent)}
    command = [sys.executable, "-c", NEXT_RELEASE]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
