"""A run that release 0.3 began keeps reading its tables and images as that release did."""

import json
from pathlib import Path

import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.data import get_catalog
from fedsim.study.inspection.verify import verify
from tests.data import misread_files

# Computed with release 0.3 (commit 63b09cf4)
FINGERPRINTS = {
    "merged_cells": "2d09dedd3324",
    "uncomputed_formulas": "0621f0e2c7ff",
    "average_row": "b6b692e0e6f4",
    "stray_quotes": "be31f9c3b2f3",
    "texts_in_csv": "d5bc179b2ed4",
    "values_in_json": "bb011a1c488b",
    "lists_in_parquet": "795debf76fe7",
    "ten_bit_images": "fd2a95c54c46",
    "strokes": "0715bf1d0d7b",
    "numbered_and_capitalized_folders": "968d531aa7c4",
    "split_folders": "da3374d8db1d",
}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", FINGERPRINTS)
def test_only_a_stored_run_gets_the_old_reading(name):
    keys = getattr(misread_files, name)()
    config = get_catalog()[keys["dataset"]](**keys)
    for _ in range(2):  # Neither reading may be served from the other's cache.
        with loading_saved_scenario(first_format=2):
            old = config.load(1)
        assert misread_files.fingerprint(old) == FINGERPRINTS[name]  # Images are decoded only now.
        with loading_saved_scenario(first_format=3):
            if name == "uncomputed_formulas":
                with pytest.raises(ScenarioError):
                    config.load(1)
            elif name != "split_folders":  # A stored run is not checked again.
                assert misread_files.fingerprint(config.load(1)) != FINGERPRINTS[name]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("name", ["ten_bit_images", pytest.param("merged_cells", marks=pytest.mark.full)])
def test_worker_processes_resume_with_the_old_reading(name):
    scenario = {"name": "t", "rounds": 4, "data": getattr(misread_files, name)(), "model": {"name": "linear"}}
    scenario |= {"client": {"lr": 0.0001, "local_steps": 2}, "checkpoint": {"every": 1}}
    scenario |= {"engine": {"kind": "serial", "nodes": 2}}
    with loading_saved_scenario(first_format=2):
        whole = fedsim.run(scenario, out="whole")
        fedsim.run(scenario | {"engine": {"kind": "processes", "hosts": 2, "nodes": 2}}, rounds=2, out="old")
    metadata = Path("old/.run.json")
    metadata.write_text(json.dumps(json.loads(metadata.read_text()) | {"first_format": 2}))
    resumed, new = fedsim.resume("old", rounds=4), fedsim.run(scenario, out="new")
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"] != new.summary["params_sha256"]
    assert verify("old").differences == ()
