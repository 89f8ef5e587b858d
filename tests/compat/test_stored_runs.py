"""Runs that each release really wrote open, resume and verify, although they were moved since.

Results are bitwise comparable only on the kind of machine that wrote them. The runs in `EXACT` round no sum, so they
are compared bitwise everywhere. On another machine, the other runs may differ in rounding, and in nothing else.
"""

from __future__ import annotations

import json
import re
import shutil
import tarfile
from collections.abc import Callable
from functools import cache
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.clients import mkl
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.core.errors import InputsChangedError
from fedsim.metrics import METRICS
from fedsim.metrics.spool import UndeliveredEventFile
from fedsim.study.inspection.verify import verify
from tests.compat.freeze import RELEASES, list_releases
from tests.compat.write_files import MORE_ROUNDS, ROUNDS, RUNS, fingerprint
from tests.fork_servers import call_in_process

pytestmark = pytest.mark.slow

Unpack = Callable[[str], Path]
VERSIONS = list_releases()
EXACT = ("exact", "schedule", "plugin", "stop")
CORRECTED = ("fednova",)
GOSSIP_COUNTS = ["bytes_up", "bytes_down", "bytes_exchanged", "messages"]
"""The metrics that release 0.3 counted differently; see Numerics in the changelog."""
ROUNDING = re.compile(
    r"params_sha256: was|params\.npz: \S+ differs|round \d+, \S+: was \S+, is \S"
    r"|clients\.npy: the clients' models differ"
    r"|[^:]+ of the checkpoint: ([^:]+ differs|the hash was \w{64}, but is \w{64} in the repeated run)"
)
"""The differences that another processor may cause."""


@cache
def stored_names(release: str) -> list[str]:
    with tarfile.open(RELEASES / release / "stored.tar.xz") as archive:
        return sorted(Path(name).name for name in archive.getnames() if Path(name).parent.name == "expected")


def is_in_gate(release: str, name: str) -> bool:
    """Each release keeps its own runs and one that is compared bitwise. The newest keeps all runs of that kind."""
    return name in (*RUNS[release], "exact") or (name in EXACT and release == VERSIONS[-1])


STORED = [
    pytest.param(release, name, marks=() if is_in_gate(release, name) else pytest.mark.full)
    for release in VERSIONS
    for name in stored_names(release)
    if name not in CORRECTED
]


def write_fingerprint(branch: str, file: Path) -> int:
    mkl.fix_branch(branch)
    file.write_text(fingerprint())
    return 0


@cache
def compute_fingerprint(branch: str) -> str:
    with TemporaryDirectory() as folder:
        assert call_in_process(write_fingerprint, branch, Path(folder, "fingerprint")) == 0
        return Path(folder, "fingerprint").read_text()


def is_bitwise(name: str) -> bool:
    """Decide by the machine alone. If fedsim chose the wrong branch of MKL, the comparison must fail."""
    # Processors of one name may differ in their vectors, and the fingerprint's few operations need not show that.
    stored = json.loads(Path("runs/exact/summary.json").read_text())["machine"]
    has_same_vectors = stored["cpu_capability"] == set_reproducible_numerics()["cpu_capability"]
    fingerprint = json.loads(Path("machine.json").read_text())["fingerprint"]
    return name in EXACT or (has_same_vectors and fingerprint == compute_fingerprint(stored["mkl_cbwr"]))


def assert_verifies(name: str, **options: int) -> None:
    found = verify(f"runs/{name}", **options)  # type: ignore[arg-type]
    assert "parameters" in found.compared
    assert [line for line in found.differences if is_bitwise(name) or not ROUNDING.match(line)] == []


@pytest.mark.parametrize(("release", "name"), STORED)
def test_a_stored_run_verifies_and_resumes_to_the_result_of_its_release(
    release: str, name: str, unpack: Unpack
) -> None:
    unpack(release)
    folder = Path("runs", name)
    before = json.loads((folder / "summary.json").read_text())
    assert_verifies(name)
    assert_verifies(name, rounds=ROUNDS)
    # Without this, the comparison below would also pass if the run started again from round 1.
    times = read_rounds_csv(folder)["round_s"].tolist()

    run = fedsim.resume(folder, rounds=MORE_ROUNDS)

    assert (run.status, run.summary["scenario_hash"]) == ("completed", before["scenario_hash"])
    branch = before["machine"]["mkl_cbwr"]
    if branch != mkl.AUTO and mkl.has_branch(branch):
        assert run.summary["machine"]["mkl_cbwr"] == branch
    expected, found = read_rounds_csv(f"expected/{name}"), read_rounds_csv(folder)
    assert found["round_s"].tolist()[:ROUNDS] == times
    assert set(expected.columns) <= set(found.columns)
    tolerance = 0.0 if is_bitwise(name) else 1e-4
    columns = expected.columns[1:].difference(GOSSIP_COUNTS if name == "edges" else [])
    for column in (column for column in columns if METRICS[column].reproducible):
        np.testing.assert_allclose(found[column], expected[column], tolerance, tolerance, err_msg=column)
    with np.load(f"expected/{name}/params.npz") as params, np.load(folder / "params.npz") as resumed:
        for key in params:
            np.testing.assert_allclose(resumed[key], params[key], tolerance, tolerance, err_msg=key)
    assert_verifies(name)  # From the checkpoint of the release to one of this version.


def test_the_machine_that_wrote_a_release_compares_bits(unpack: Unpack) -> None:
    unpack("0.11")
    summary = json.loads(Path("runs/exact/summary.json").read_text())
    stored, here = summary["machine"], set_reproducible_numerics()
    is_same = all(stored[key] == here.get(key) for key in ("torch", "processor", "cpu_capability", "mkl_cbwr"))
    if not (is_same and summary["versions"]["numpy"] == np.__version__):
        pytest.skip("another machine wrote this release")
    assert is_bitwise("any run")


@pytest.mark.parametrize("release", VERSIONS)
def test_the_store_and_the_spool_open(release: str, unpack: Unpack) -> None:
    unpack(release)
    frame = fedsim.load("runs/fedsim.db", runs=["exact"], metrics=["distance"])
    assert frame["value"].tolist()[1:] == read_rounds_csv("runs/exact")["distance"].dropna().tolist()
    assert set(stored_names(release)) <= set(fedsim.load("runs")["name"])
    events: list[object] = []
    assert UndeliveredEventFile("spool.jsonl").deliver_buffered_events(events.extend) == 1
    assert vars(events[0])["values"] == {"train_loss": 0.5}


def test_a_run_with_a_corrected_result_resumes_and_says_so(unpack: Unpack) -> None:
    unpack("0.2")
    found = verify("runs/fednova")
    assert found.differences
    assert "FedNova" in found.remark
    assert fedsim.resume("runs/fednova", rounds=MORE_ROUNDS).summary["rounds"] == MORE_ROUNDS


def test_verify_finds_a_changed_array_in_an_old_checkpoint(unpack: Unpack) -> None:
    unpack("0.1")
    folder = Path("runs/exact/checkpoints/round-00000004")
    arrays = dict(np.load(folder / "state.npz"))
    name = next(name for name in arrays if name.endswith("params"))
    np.savez(folder / "state.npz", **arrays | {name: arrays[name] + 1})
    manifest, content = json.loads((folder / "manifest.json").read_text()), (folder / "state.npz").read_bytes()
    manifest["files"]["state.npz"] = [sha256(content).hexdigest(), len(content)]
    (folder / "manifest.json").write_text(json.dumps(manifest))
    assert f"state.npz of the checkpoint: {name} differs" in verify("runs/exact").differences


def test_a_moved_run_still_rejects_a_changed_input(unpack: Unpack) -> None:
    unpack("0.2")
    Path("edges.txt").write_text("0 1\n1 2\n2 3\n")
    with pytest.raises(InputsChangedError):
        fedsim.resume("runs/edges", rounds=MORE_ROUNDS)


def test_a_run_with_an_absolute_input_path_can_be_moved_twice(unpack: Unpack, monkeypatch: pytest.MonkeyPatch) -> None:
    project = unpack("0.2")
    fedsim.run("schedule.yaml", out="runs/new", participation__file=str(project / "schedule.npz"))
    monkeypatch.chdir(project.parent)
    for more in (6, 8):
        project = Path(shutil.move(project, f"place-{more}"))
        assert fedsim.resume(project / "runs/new", rounds=more).summary["rounds"] == more
    assert verify(project / "runs/new").differences == ()


@pytest.mark.parametrize("is_changed", [False, True])
def test_verify_compares_an_archive_by_its_arrays(is_changed, unpack):
    unpack("0.6")
    folder = fedsim.run("asynchronous-gossip.yaml", out="new").folder / "checkpoints/round-00000004"
    file = folder / "node-0.inbox.npz"
    arrays = dict(np.load(file))
    np.savez_compressed(file, **{name: array + 1 if is_changed else array for name, array in arrays.items()})
    manifest = json.loads((folder / "manifest.json").read_text())
    manifest["files"][file.name] = [sha256(file.read_bytes()).hexdigest(), file.stat().st_size]
    (folder / "manifest.json").write_text(json.dumps(manifest))
    assert any("in the repeated run" in line for line in verify("new").differences) == is_changed


def test_a_stored_average_model_predicts_as_its_release_did(unpack):
    unpack("0.9")
    predicted = fedsim.open_run("runs/average").predict("data/table.csv")
    pd.testing.assert_frame_equal(predicted, pd.read_csv("predicted.csv"), check_dtype=False)


def test_a_stored_run_keeps_its_positive_class_and_gains_its_classes_by_resuming(unpack):
    unpack("0.11")
    stored = fedsim.open_run("runs/named-labels")
    assert stored.classes.empty
    names = [name for name in stored.predict("data/patients.csv").columns if name.startswith("probability_")]
    run = fedsim.resume(stored.folder, rounds=stored.summary["rounds"] + 1)
    assert names == sorted(names) == [f"probability_{name}" for name in run.classes.index]
    positive = run.classes.iloc[1]
    f1 = 2 * positive.recall * positive.precision / (positive.recall + positive.precision)
    assert run.final["test_f1_binary"] == pytest.approx(f1)
