"""What a new version of an installed package means for a run that names one of its classes."""

from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.core.errors import InputsChangedError
from fedsim.plugins import reference
from fedsim.run_folder.metadata import RunMetadata
from fedsim.study.inspection.verify import verify

pytestmark = pytest.mark.slow

SCENARIO = {
    "name": "versions",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "linear"},
    "client": {"local_steps": 1},
    "checkpoint": {"every": 2},
    "engine": {"kind": "serial"},
}


def run_with_older_package(scenario, folder):
    """Train with a package whose METADATA file is gone afterward, as it is after an upgrade."""
    about = folder.with_name("METADATA")
    about.write_text("Version: 0.1\n")
    find = reference._find_package_metadata
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reference, "_find_package_metadata", lambda *name: dict.fromkeys(find(*name), about))
        run = fedsim.run(scenario, out=folder)
    (recorded,) = RunMetadata.read(folder).inputs
    assert Path(recorded.path) == about
    about.unlink()
    return run, recorded


def test_a_run_continues_with_another_pytorch(tmp_path):
    keys = {"task": {"loss": "torch.nn:CrossEntropyLoss"}}
    old, recorded = run_with_older_package(SCENARIO | keys, tmp_path / "old")
    assert not recorded.is_copied_to_other_machines
    found = verify(old.folder)
    assert "parameters" in found.compared
    assert not found.differences

    resumed = fedsim.resume(old.folder, rounds=4)

    whole = fedsim.run(SCENARIO | keys, rounds=4, out=tmp_path / "whole")
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]
    assert resumed.summary["scenario_hash"] == old.summary["scenario_hash"] != whole.summary["scenario_hash"]
    x = np.eye(64, dtype=np.float32).reshape(-1, 1, 8, 8)
    np.testing.assert_array_equal(resumed.predict(x), whole.predict(x))
    assert not verify(old.folder).differences


@pytest.mark.full
def test_another_version_of_any_other_package_stops_it(tmp_path):
    keys = {"task": {"metrics": [{"kind": "torchmetrics.classification:MulticlassAccuracy", "num_classes": 10}]}}
    old, _ = run_with_older_package(SCENARIO | keys, tmp_path / "old")
    with pytest.raises(InputsChangedError, match=r"torchmetrics.*changed since the run began"):
        fedsim.resume(old.folder, rounds=4)
