"""A study that an earlier release began is finished by that release's rules."""

import shutil
from pathlib import Path

import pytest

import fedsim
from fedsim.clients import mkl
from fedsim.core.behaviors import FORMATS, RELEASES
from fedsim.run_folder.metadata import RunMetadata
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.study.inspection.verify import verify
from tests.compat.freeze import list_releases
from tests.compat.test_stored_runs import is_bitwise
from tests.engine.matrix import full_except

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

CURRENT = max(RELEASES)


@pytest.fixture
def studies_train_their_own_runs():
    """Let studies copy each other's runs, as they do outside the tests."""


def list_formats(study):
    return {RunMetadata.read(file.parent).first_format for file in study.glob("*/.run.json")}


@pytest.mark.parametrize("release", full_except(list_releases(), "0.9"))
def test_a_further_seed_follows_the_release_and_verifies(release, unpack):
    unpack(release)
    (study,) = Path("runs").glob("compare-compare-*")
    began = list_formats(study)
    fedsim.compare("compare.yaml", seeds=3, out=study, parallel=1)
    assert list_formats(study) == began
    for folder in study.glob("*-seed5-*"):
        assert not verify(folder).differences


def test_unbegun_runs_keep_their_masks_and_a_new_study_has_todays(unpack):
    unpack("0.10")
    study = Path("study")
    shutil.copytree("runs/own-transformer", study / "seed-3-0123abcd")

    def train(seeds, out, **options):
        points = fedsim.sweep("own-transformer.yaml", sweep={"seed": seeds}, out=out, parallel=1, **options).points
        return points[-1].outcome

    stored = train([3], study)
    assert stored.was_reused
    # Other checkpoints make an unbegun run with the same result.
    again = fedsim.sweep("own-transformer.yaml", sweep={"checkpoint.every": [2, 4]}, out=study, parallel=1).points[1]
    assert not again.outcome.was_reused
    assert RunMetadata.read(again.outcome.folder).first_format == FORMATS["0.10"]
    if mkl.has_branch(MklBranches.read(stored.folder).driver):
        assert MklBranches.read(again.outcome.folder) == MklBranches.read(stored.folder)
    if is_bitwise("own-transformer"):
        assert again.outcome.summary["params_sha256"] == stored.summary["params_sha256"]
    new = train([3], "new")
    assert RunMetadata.read(new.folder).first_format == CURRENT
    assert new.summary["params_sha256"] != again.outcome.summary["params_sha256"]


def test_another_method_joins_the_study_but_other_data_and_overwrite_begin_anew(unpack):
    unpack("0.11")
    (study,) = Path("runs").glob("compare-compare-*")

    def compare(*methods, **options):
        found = fedsim.compare("compare.yaml", *methods, **{"seeds": 1, "out": study, "parallel": 1} | options)
        return {RunMetadata.read(entry.outcome.folder).first_format for entry in found.entries}

    # A run of this release in another study must not be copied in.
    assert compare(["mifa"], out="runs/other") == {CURRENT}
    assert compare(["mifa"]) == {FORMATS["0.11"]}
    assert compare(data__centers=[[1.0], [2.0], [3.0], [5.0]]) == {CURRENT}
    assert compare(["mifa"], overwrite=True) == {CURRENT}
    assert compare(["mifa"], seeds=2) == {CURRENT}


def test_a_run_that_the_release_would_get_wrong_follows_the_current_rules(unpack):
    unpack("0.2")
    (study,) = Path("runs").glob("compare-compare-*")
    options = {"seeds": 1, "out": study, "parallel": 1, "client__momentum": 0.5}
    found = fedsim.compare("compare.yaml", ["fedavg", "fednova"], **options)
    assert [RunMetadata.read(entry.outcome.folder).first_format for entry in found.entries] == [1, CURRENT]
    again = fedsim.compare("compare.yaml", ["fedavg", "fednova"], **options)
    assert all(entry.outcome.was_reused for entry in again.entries)
