"""Every run, study and database that a release wrote opens whole, predicts as recorded, and continues."""

import json
import lzma
import shutil
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.cli import main
from fedsim.clients import mkl
from fedsim.core import ScenarioError
from fedsim.core.releases import THIS_RELEASE
from fedsim.metrics import METRICS
from fedsim.metrics.spool import UndeliveredEventFile
from fedsim.store.database import Store
from tests.compat import predictions
from tests.compat.conftest import extract
from tests.compat.freeze import RELEASES, list_releases
from tests.compat.lasting_worker import get_lasting_worker
from tests.compat.write_files import MORE_ROUNDS, RUNS, TOKEN
from tests.service.conftest import AccessRules, listening

pytestmark = pytest.mark.slow

VERSIONS = list_releases()
DATABASES = "databases"
EXACT = ("exact", "schedule", "plugin", "stop", "slower")
"""These runs round no sum, so they continue to their release's bits on every machine."""

REFUSED = {
    "numbered-classes": ("0.3", "classes"),
    "filled-windows": ("0.8", "scales"),
    "invited-groups": ("0.7", "cohorts"),  # Groups invited too few clients.
    "dated-log": ("0.9", "cohorts"),  # Copies of a device were shifted by days instead of weeks.
    "dated-gossip": ("0.9", "cohorts"),
    "minutes": ("0.10", "cohorts"),  # The unit of the log's durations was missed.
    "held-out-scaling": ("0.11", "scales"),
    "held-out-users": ("0.11", "scales"),
    "unknown-labels": ("0.11", "clients"),
}
"""The runs whose inputs read differently today, with the last release that is affected and what has changed."""

CORRECTED = {
    "fednova": "0.2",  # It ignored momentum.
    "invited": "0.7",  # The lower ID won a tie.
    "own-transformer": "0.10",  # Dropout drew other masks.
    "log-probabilities": "0.11",  # The local objective took them for logits.
}
"""The runs that continue to another model than their release's, with the last release that is affected."""


@cache
def read_predictions(release, archive):
    return json.loads(lzma.decompress((RELEASES / release / f"{archive}-predictions.json.xz").read_bytes()))


def find_entry(run):
    """Return the study that a run belongs to, or else the run."""
    folder = Path(run)
    if len(folder.parts) == 2:
        return run
    return str(folder.parent.parent if folder.parent.name == "tuning" else folder.parent)


@cache
def list_entries(release, archive):
    return sorted({*map(find_entry, read_predictions(release, archive))})


def list_cases():
    """The gate takes the runs that each release added, and one study and the databases of the oldest and the newest."""
    for release in VERSIONS:
        for archive in (path.name.removesuffix(".tar.xz") for path in sorted((RELEASES / release).glob("*.tar.xz"))):
            for entry in (*list_entries(release, archive), DATABASES):
                name = Path(entry).name
                is_sample = release in (VERSIONS[0], VERSIONS[-1]) and name.startswith((DATABASES, "compare-compare"))
                is_in_gate = archive == "added" or name in RUNS[release] or is_sample
                marks = () if is_in_gate else pytest.mark.full
                yield pytest.param(release, archive, entry, marks=marks, id=f"{release}-{archive}-{entry}")


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    @cache
    def unpack(release, archive):
        folder = tmp_path_factory.mktemp("release")
        extract(release, archive, folder)
        return folder / "project"

    return unpack


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    database = tmp_path_factory.mktemp("service") / "fedsim.db"
    with Store(str(database)) as store, listening(store, AccessRules(TOKEN)) as url:
        yield url, database


@pytest.mark.parametrize(("release", "archive", "entry"), list(list_cases()))
def test_what_a_release_stored_opens_predicts_and_continues(
    release, archive, entry, originals, service, tmp_path, monkeypatch
):
    mkl.fix_branch()
    monkeypatch.setattr("fedsim.engine.run.mkl_worker.ChildProcess", get_lasting_worker)
    monkeypatch.setenv("FEDSIM_TOKEN", TOKEN)
    original = originals(release, archive)
    others = {original / name for name in (*list_entries(release, archive), "expected") if name != entry}
    unneeded = lambda folder, names: [name for name in names if Path(folder, name) in others]  # noqa: E731
    monkeypatch.chdir(shutil.copytree(original, tmp_path / "project", ignore=None if entry == DATABASES else unneeded))
    if entry == DATABASES:
        check_databases()
        return
    recorded = {run: one for run, one in read_predictions(release, archive).items() if find_entry(run) == entry}
    before = read_files(entry)
    check_views(entry, service)
    for run, expected in recorded.items():
        assert_close(predictions.describe(Path(run)), expected, run)
    assert read_files(entry) == before
    for run in recorded:
        if Path(run, "checkpoints").exists():
            check_continuation(release, Path(run), original)


def read_files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file() and ".db" not in path.name}


def assert_close(found, expected, where):
    if isinstance(expected, dict):
        assert list(found) == list(expected), where
        for key, value in expected.items():
            assert_close(found[key], value, f"{where} {key}")
    elif isinstance(expected, list):
        assert len(found) == len(expected), where
        for one, value in zip(found, expected, strict=True):
            assert_close(one, value, where)
    else:
        assert found == (pytest.approx(expected, 1e-5, 1e-5) if isinstance(expected, float) else expected), where


def assert_has_all_values(frame, folder):
    """Compare what `fedsim.load` returned for a run with the run's rounds.csv."""
    values = frame.set_index(["metric", "round"])["value"].to_dict()
    stored = read_rounds_csv(folder).set_index("round").unstack().dropna().to_dict()
    assert stored
    assert {key: values.get(key) for key in stored} == pytest.approx(stored, rel=1e-12), folder


def check_views(entry, service):
    url, database = service
    # A study that was interrupted while it was tuned has only trials.
    if Path(entry, "tuning").exists() and not any(Path(entry).glob("*/.run.json")):
        entry = f"{entry}/tuning"
    assert str(fedsim.table(entry))
    assert main(["sync", entry, "--service", url]) == 0
    runs = [fedsim.open_run(path.parent) for path in (*Path(entry).glob(".run.json"), *Path(entry).glob("*/.run.json"))]
    for run in runs:
        assert_has_all_values(run.rounds, run.folder)
        assert_has_all_values(fedsim.load(database, runs=[run.id]), run.folder)
        # The centralized reference trains as one client, but is scored on all.
        scored = (run.summary.get("judged") or {}).get("of", run.summary["clients"])
        assert len(run.clients) == scored
        if scored == run.summary["clients"]:
            assert run.clients.participations.sum() == read_rounds_csv(run.folder).cohort_size.sum()
    for trial in Path(entry).glob("tuning/*/rounds.csv"):
        assert_has_all_values(fedsim.open_run(trial.parent).rounds, trial.parent)


def check_databases():
    folders = {json.loads(path.read_bytes())["run"]: path.parent for path in Path().rglob(".run.json")}
    found = set()
    for database in Path().rglob("*.db"):
        # Alone in a folder, the database must answer without the runs' files.
        with TemporaryDirectory() as alone:
            frame = fedsim.load(shutil.copy(database, alone))
        assert len(frame), database
        for run, values in frame.groupby("run", observed=True):
            if run in folders and (folders[run] / "summary.json").exists():
                assert_has_all_values(values, folders[run])
                found.add(run)
    assert {run for run, folder in folders.items() if folder.parent.name == "runs"} <= found
    if Path("spool.jsonl").exists():
        events = []
        assert UndeliveredEventFile("spool.jsonl").deliver_buffered_events(events.extend) == 1
        assert events[0].values == {"train_loss": 0.5}


VARIANCE = "sampling_variance"


def is_affected(release, last):
    return last is not None and VERSIONS.index(release) <= VERSIONS.index(last)


def check_continuation(release, folder, original):
    stored = fedsim.open_run(folder).summary
    last, reason = REFUSED.get(folder.name, (None, None))
    if is_affected(release, last):
        before = read_files(folder)
        with pytest.raises(ScenarioError, match=f"other .*{reason}.*fedsim 0.12"):
            fedsim.resume(folder, rounds=MORE_ROUNDS)
        assert read_files(folder) == before
        return
    before = read_rounds_csv(folder)
    rounds = max(MORE_ROUNDS, stored["rounds"] + 1) if folder.parent.name != "longer-branches" else MORE_ROUNDS + 2

    run = fedsim.resume(folder, rounds=rounds)

    assert (run.status, run.summary["scenario_hash"]) == ("completed", stored["scenario_hash"])
    first, second = run.summary["trained_by"]
    assert (first["release"], second["release"]) == (release, THIS_RELEASE)
    # The seconds show that the earlier rounds were not trained again.
    kept = second["first_round"] - 1
    found = read_rounds_csv(folder)
    assert kept >= stored["rounds"] - 1
    assert found["round_s"].tolist()[:kept] == before["round_s"].tolist()[:kept]
    longer = {"runs": original / "expected", "branches": original / "longer-branches"}.get(str(folder.parent))
    if longer is not None and not is_affected(release, CORRECTED.get(folder.name)):
        # Another processor wrote these files. `test_last_release` compares the bits of all runs on this one.
        compare_with_release(release, folder, longer / folder.name, 0.0 if folder.name in EXACT else 1e-4)


def compare_with_release(release, folder, longer, tolerance):
    """Compare a resumed run with the longer one that its release trained."""
    with np.load(longer / "params.npz") as expected, np.load(folder / "params.npz") as found:
        for key in expected:
            np.testing.assert_allclose(found[key], expected[key], tolerance, tolerance, err_msg=key)
    if release == VERSIONS[-1]:
        expected, found = read_rounds_csv(longer), read_rounds_csv(folder)
        summary = fedsim.open_run(folder).summary
        kept = summary["trained_by"][-1]["first_round"] - 1
        if VARIANCE in expected and (VARIANCE not in found or found[VARIANCE].iloc[kept:].isna().all()):
            # The stored guesses keep their mark, and no new one follows.
            assert expected[VARIANCE].iloc[kept:].isna().all() or "unreliable" in summary[VARIANCE]
            expected.loc[kept:, VARIANCE] = np.nan
            # The hosts no longer send the sums for the estimate.
            expected = expected.drop(columns="wire_bytes", errors="ignore")
            found = found.reindex(columns=expected.columns)
        for column in (column for column in expected.columns[1:] if METRICS[column].reproducible):
            np.testing.assert_allclose(found[column], expected[column], tolerance, tolerance, err_msg=column)
