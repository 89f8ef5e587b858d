"""Image folders with a folder images, train, val or test between the domain and the class."""

import numpy as np
import pytest
from PIL import Image

import fedsim
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict

SHADES = {"images": 0, "train": 0, "val": 100, "test": 200, "other": 0}


def write_scenario(root, splits):
    for folder in (root / domain / split / name for domain in ("shop", "camera") for split in splits for name in "ab"):
        folder.mkdir(parents=True)
        for number in range(5):
            Image.new("L", (8, 8), SHADES[folder.parent.name]).save(folder / f"{number}.png")
    data = {"dataset": "image_folder", "path": str(root), "size": 8, "clients": 2, "normalise": None}
    return {
        "name": "office",
        "rounds": 1,
        "data": data | {"partition": {"kind": "domains"}},
        "model": {"name": "linear"},
    }


@pytest.mark.parametrize("splits", [["images"], ["train"], ["train", "val"], ["train", "val", "test"]])
@pytest.mark.slow
def test_only_the_training_folders_are_trained_on(splits, tmp_path):
    scenario = write_scenario(tmp_path / "office", splits)
    data = from_dict(scenario).load_data()
    assert not data.x[data.order].any()
    assert len(data.test) == (4 if len(splits) == 1 else 20)
    np.testing.assert_allclose(data.test.x[:], SHADES[splits[-1]] / 255)
    assert "domain_accuracy.shop" in fedsim.run(scenario, out=tmp_path / "run").final


@pytest.mark.parametrize("splits", [["test"], ["train", "other"]])
def test_other_folders_are_rejected(splits, tmp_path):
    with pytest.raises(ScenarioError, match=r"data\.path"):
        from_dict(write_scenario(tmp_path, splits)).load_data()
