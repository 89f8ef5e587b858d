"""Migrations write the keys with which an old run on images keeps its targets."""

import json

import pytest

import fedsim
from fedsim.core.releases import FORMATS
from fedsim.run_folder.metadata import RunMetadata
from fedsim.scenario import load
from tests.compat.conftest import extract


@pytest.mark.parametrize(("release", "move_targets"), [("0.4", False), ("0.5", None)])
def test_augmentation_moves_no_targets_in_a_run_that_began_without_that(release, move_targets, unpack):
    folder = unpack("0.5") / "runs/native-cnn"
    record = json.loads((folder / ".run.json").read_text())
    (folder / ".run.json").write_text(json.dumps(record | {"first_format": FORMATS[release]}))
    rounds = record["scenario"]["rounds"] + 1
    assert fedsim.resume(folder, rounds=rounds).summary["rounds"] == rounds
    assert getattr(load(folder / "scenario.yaml").task, "move_targets", None) is move_targets


def test_no_class_folder_of_an_old_run_is_taken_for_masks(tmp_path):
    extract("0.3", "added", tmp_path)
    assert RunMetadata.read(tmp_path / "project/runs/numbered-classes").scenario["data"]["masks"] is False
