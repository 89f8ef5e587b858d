"""fedsim detects files that are damaged after a run has ended, and files that are removed while it trains."""

from __future__ import annotations

import logging
import random
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import fedsim
from benchmarks.damage import SCENARIO, damaged
from fedsim.api import read
from fedsim.cli import main
from fedsim.core import DiskError, LockedError, ScenarioError
from fedsim.engine.run.run import execute_run
from fedsim.run_folder.checksums import find_damaged_files
from fedsim.store.database import Store

pytestmark = pytest.mark.faults

Damage = Callable[[Path], object]


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder of a finished run; its store lies beside it."""
    return fedsim.run(SCENARIO, out=tmp_path_factory.mktemp("whole") / "run").folder


@pytest.fixture
def folder(whole: Path, tmp_path: Path) -> Path:
    """Return a copy of the finished run's folder, which the test may damage."""
    return shutil.copytree(whole, tmp_path / "run")


def damage_after_round_2(folder: Path, damage: Damage) -> Callable[[str, int], None]:
    """Return an `on_phase` hook that applies `damage` to the run folder in round 2, after the model update."""

    def at(point: str, round: int) -> None:
        if (point, round) == ("record", 2):
            damage(folder)

    return at


def test_intact_folder_passes_verify(folder: Path) -> None:
    assert main(["verify", str(folder)]) == 0


def test_random_damage_is_always_detected(whole: Path, tmp_path: Path) -> None:
    source = random.Random(11)
    silent = []
    for number in range(60):
        copy, kind, file = damaged(whole, tmp_path / str(number), source)
        silent += [] if find_damaged_files(copy) else [(kind, file)]
    assert silent == []


def test_stale_lock_does_not_hide_damage(folder: Path) -> None:
    (folder / ".lock").touch()
    assert main(["verify", str(folder)]) == 0
    summary = folder / "summary.json"
    summary.write_text(summary.read_text().replace('"peak_rss_bytes": ', '"peak_rss_bytes": 1'))
    assert main(["verify", str(folder)]) == 1


def test_verify_does_not_claim_equal_files_without_checksums(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "summary.json").unlink()
    (folder / ".lock").touch()
    assert main(["verify", str(folder)]) == 0
    assert "files" not in capsys.readouterr().out


@pytest.mark.parametrize("name", [".run.json", "scenario.yaml", "rounds.csv", "params.npz", "summary.json"])
def test_verify_names_missing_file(folder: Path, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / name).unlink()
    assert main(["verify", str(folder)]) == 1
    assert f"{name}: is missing" in capsys.readouterr().out


@pytest.mark.parametrize("content", [b"", b"{", b"\xff\xfe", b"[]", b'{"rounds": "x"}', b"[" * 100_000])
def test_resume_rejects_damaged_summary(folder: Path, content: bytes, capsys: pytest.CaptureFixture[str]) -> None:
    (folder / "summary.json").write_bytes(content)
    assert main(["resume", str(folder)]) == 2
    assert "damaged" in capsys.readouterr().err


def test_resume_without_rounds_csv_changes_no_file(folder: Path) -> None:
    (folder / "rounds.csv").unlink()
    before = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    assert main(["resume", str(folder), "--rounds", "8"]) == 7
    assert {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()} == before


@pytest.mark.parametrize("round", [1, 4])
def test_corrupt_cell_is_detected_and_round_is_retrained(folder: Path, round: int) -> None:
    rows = folder / "rounds.csv"
    before = rows.read_text().splitlines(keepends=True)
    rows.write_text("".join([*before[:round], before[round].replace(".", "\x19", 1), *before[round + 1 :]]))
    assert main(["verify", str(folder)]) == 1
    if round == 4:
        assert main(["resume", str(folder), "--rounds", "6", "--quiet"]) == 0
        assert len(rows.read_text().splitlines()) == 7


@pytest.mark.parametrize("value", ["Infinity", "1e400", "[" * 100_000, '"x"'])
def test_invalid_manifest_falls_back_to_previous_checkpoint(folder: Path, value: str) -> None:
    manifest = folder / "checkpoints" / "round-00000004" / "manifest.json"
    manifest.write_text(manifest.read_text().replace('"round": 4', f'"round": {value}'))
    assert main(["resume", str(folder), "--rounds", "6", "--quiet"]) == 0


@pytest.mark.parametrize("path", ["a\0b", "x" * 300])
def test_invalid_checkpoint_path_is_rejected(tmp_path: Path, path: str) -> None:
    with pytest.raises(ScenarioError, match=r"checkpoint\.path: "):
        execute_run(read({**SCENARIO, "checkpoint": {"every": 2, "path": path}}, {}), out=tmp_path / "run")


def test_resume_refills_deleted_database(whole: Path, caplog: pytest.LogCaptureFixture) -> None:
    with Store(whole.parent / "fedsim.db", create=False) as store:
        rows = [row for row in store.values() if row[1] > 0]
    for path in whole.parent.glob("fedsim.db*"):
        path.unlink()
    with caplog.at_level(logging.WARNING):
        assert main(["resume", str(whole)]) == 0
    assert "had lost 4 rounds" in caplog.text
    with Store(whole.parent / "fedsim.db", create=False) as store:
        assert [row for row in store.values() if row[1] > 0] == rows
        assert [(row.status, row.round) for row in store.runs()] == [("completed", 4)]


@pytest.mark.parametrize("names", ["fedsim.db*", "fedsim.db", "fedsim.db-wal"])
def test_database_deleted_during_run_is_refilled(tmp_path: Path, names: str) -> None:
    folder = tmp_path / "run"

    def damage(_: Path) -> None:
        for path in tmp_path.glob(names):
            path.unlink()

    run = execute_run(read(SCENARIO, {}), out=folder, on_phase=damage_after_round_2(folder, damage))
    with Store(run.store, create=False) as store:
        assert {row[1] for row in store.values([run.id], ["cohort_size"])} == {1, 2, 3, 4}
        assert [(row.status, row.round) for row in store.runs()] == [("completed", 4)]


def test_rounds_csv_deleted_during_run_is_rewritten(tmp_path: Path, whole: Path) -> None:
    folder = tmp_path / "run"
    run = execute_run(
        read(SCENARIO, {}),
        out=folder,
        on_phase=damage_after_round_2(folder, lambda _: (folder / "rounds.csv").unlink()),
    )
    assert [line.split(",")[0] for line in (folder / "rounds.csv").read_text().splitlines()[1:]] == list("1234")
    with Store(run.store, create=False) as store:
        assert [notice["kind"] for notice in store.notices(run.id)] == ["folder"]


@pytest.mark.parametrize(
    ("damage", "error"), [(lambda f: (f / ".lock").unlink(), LockedError), (shutil.rmtree, DiskError)]
)
def test_deleting_lock_or_folder_stops_run(tmp_path: Path, damage: Damage, error: type[Exception]) -> None:
    folder = tmp_path / "run"
    with pytest.raises(error, match="was removed"):
        execute_run(
            read({**SCENARIO, "checkpoint": None}, {}), out=folder, on_phase=damage_after_round_2(folder, damage)
        )


def test_resume_warns_about_altered_rounds_csv(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows = folder / "rounds.csv"
    lines = rows.read_text().splitlines(keepends=True)
    lines[1] = lines[1].replace(".", ".5", 1)
    rows.write_text("".join(lines))
    assert main(["resume", str(folder), "--rounds", "14"]) == 0
    assert re.search(r"rounds\.csv .*altered", "".join(capsys.readouterr()))
