"""Repeating a study that a release stored trains nothing again."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.analysis.cards.files import read_card_json
from fedsim.cli import main
from fedsim.run_folder.metadata import RunMetadata
from tests.compat.freeze import list_releases
from tests.compat.test_stored_runs import is_bitwise
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

Unpack = Callable[[str], Path]
VERSIONS = list_releases()
each_release = pytest.mark.parametrize("release", VERSIONS)


@pytest.fixture(autouse=True)
def no_pictures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Drawing takes longer than everything else here."""
    monkeypatch.setattr("fedsim.study.comparison.compare.write_comparison_files", lambda found: None)


def run_ids() -> dict[Path, str]:
    return {path.parent: RunMetadata.read(path.parent).run for path in Path("runs").glob("*/*/.run.json")}


def compare(**options: Any) -> list[bool]:
    """Repeat the stored comparison, and return for each run whether it was recognized."""
    found = fedsim.compare("compare.yaml", **{"seeds": 2, "parallel": 1} | options)
    assert all(entry.outcome.status == "completed" for entry in found.entries)
    return [entry.outcome.was_reused for entry in found.entries]


@each_release
def test_a_repeated_study_finds_its_folder_and_its_runs(release: str, unpack: Unpack) -> None:
    unpack(release)
    before = run_ids()
    for _ in range(2):
        assert compare() == [True] * 4
        points = fedsim.sweep("sweep.yaml", parallel=1).points
        assert [point.outcome is not None and point.outcome.was_reused for point in points] == [True] * 2
    assert run_ids() == before


@each_release
def test_an_interrupted_study_continues(release: str, unpack: Unpack) -> None:
    unpack(release)
    (study,) = Path("runs").glob("compare-compare-*")
    (killed,), (not_started,) = study.glob("fedavg-seed4-*"), study.glob("fedstale-*-seed4-*")
    shutil.rmtree(not_started)
    shutil.rmtree(killed / "checkpoints/round-00000004")
    for path in (killed / "summary.json", study / "comparison.json"):
        path.unlink()
    before = run_ids()
    assert compare() == [True, True, False, False]
    assert before.items() < run_ids().items()
    assert compare() == [True] * 4


@pytest.mark.parametrize("release", full_except(VERSIONS, VERSIONS[0], VERSIONS[-1]))
def test_other_settings_are_another_study(release: str, unpack: Unpack) -> None:
    unpack(release)
    (study,) = Path("runs").glob("compare-compare-*")
    assert compare(seeds=1) == [False] * 2
    assert compare(seeds=3, out=study) == [True] * 4 + [False] * 2
    assert compare(seeds=1, out=study, client__lr=0.25) == [False] * 2
    assert compare(seeds=1, out=study, client__clip_norm=0.25) == [False] * 2  # Release 0.1 had no such key.


def test_a_study_of_networks_is_reused_although_new_runs_have_another_kernel(unpack: Unpack) -> None:
    unpack("0.4")
    before = run_ids()
    assert [entry.outcome.was_reused for entry in fedsim.compare("networks.yaml", seeds=1).entries] == [True] * 2
    assert run_ids() == before


def test_a_run_with_a_corrected_result_is_trained_again_with_a_reason(unpack: Unpack) -> None:
    unpack("0.2")
    Path("runs/study").mkdir()
    shutil.move("runs/fednova", "runs/study/seed-3-0123abcd")
    (point,) = fedsim.sweep("fednova.yaml", sweep={"seed": [3]}, out="runs/study", parallel=1).points
    assert point.outcome is not None
    assert not point.outcome.was_reused
    assert "FedNova" in point.outcome.rerun_reason


def test_the_record_of_a_tuned_card_replaces_its_runs(unpack: Unpack) -> None:
    unpack("0.5")
    shutil.rmtree("runs")
    record = Path("card.jsonl").read_bytes()
    assert main(["reproduce", "tuned-card.yaml", "--record", "card.jsonl", "--out", "again", "--parallel", "1"]) == 0
    assert list(Path("again").rglob("params.npz")) == []
    assert Path("card.jsonl").read_bytes() == record
    assert read_card_json(Path("again"))["title"] == "A small card"


@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize("release", full_except(["0.6", "0.7", "0.8", "0.9", "0.10", "0.11"], "0.6", "0.10", "0.11"))
def test_an_interrupted_tuning_continues_with_the_trials_of_its_release(release, unpack: Unpack) -> None:
    def read_runs(study, pattern, field):
        return sorted(json.loads(path.read_text())[field] for path in study.glob(pattern))

    finished = unpack(release) / "finished/tuned"
    (study,) = Path("runs").glob("compare-tuned-*")
    before = read_runs(study, "tuning/*/.run.json", "run")
    assert before
    assert not read_runs(study, "*/.run.json", "run")

    fedsim.compare("tuned.yaml", seeds=2, parallel=1)

    assert list(Path("runs").glob("compare-tuned-*")) == [study]
    assert set(before) < set(read_runs(study, "tuning/*/.run.json", "run"))
    for pattern in ("tuning/*/summary.json", "*/summary.json"):
        assert read_runs(study, pattern, "scenario_hash") == read_runs(finished, pattern, "scenario_hash")
        if is_bitwise("tuned"):
            assert read_runs(study, pattern, "params_sha256") == read_runs(finished, pattern, "params_sha256")
    for pattern in ("tuning/*/.run.json", "*/.run.json"):
        assert read_runs(study, pattern, "first_format") == read_runs(finished, pattern, "first_format")


@pytest.mark.usefixtures("quick_studies")
def test_a_study_whose_trials_were_deleted_keeps_its_tuning_and_says_so(unpack, caplog):
    study = unpack("0.6") / "finished/tuned"
    shutil.rmtree(study / "tuning")
    found = fedsim.compare("tuned.yaml", seeds=2, parallel=1, out=study)
    assert {entry.outcome.was_reused for entry in found.entries} == {True}
    assert "release 0.6" in caplog.text
