"""The dataset `image_folder`: layouts, preprocessing, errors, identity and engines."""

from __future__ import annotations

import shutil
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest
import yaml
from PIL import Image

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.data.images.decoding import draw_random_crop
from fedsim.scenario import from_dict, scenario_hash
from tests.data import misread_files
from tests.data.misread_files import RAMP, write_images

COLORS = {"blue": (0, 0, 255), "green": (0, 255, 0), "red": (255, 0, 0)}
PLAIN = {"crop": "none", "flip": False, "normalise": None}


@pytest.fixture(autouse=True)
def photos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write photos/class/file with 10 noisy images per class, in several sizes and formats."""
    monkeypatch.chdir(tmp_path)
    for name, color in COLORS.items():
        for k in range(10):
            noise = np.random.default_rng(k).integers(0, 100, (12 + k, 20 - k, 3))
            save(f"photos/{name}/{k}.{('png', 'JPG', 'bmp')[k % 3]}", np.uint8(np.array(color) * 0.6 + noise))


def save(path: str, pixels: Any, **options: Any) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path, **options)


def scenario(**data: Any) -> dict[str, Any]:
    return {
        "name": "photos",
        "rounds": 2,
        "data": {"dataset": "image_folder", "path": "photos", "size": 8, "clients": 3, **data},
        "model": {"name": "linear"},
        "client": {"lr": 0.01, "local_steps": 3, "batch_size": 4},
        "engine": {"kind": "serial", "nodes": 2},
    }


def loaded(**data: Any) -> Any:
    return from_dict(scenario(**data), {}).load_data()


def command(**data: Any) -> int:
    Path("s.yaml").write_text(yaml.safe_dump(scenario(**data)))
    return main(["run", "s.yaml", "--out", "run", "--quiet"])


def test_class_folders_train() -> None:
    data = loaded()
    assert (data.input_shape, data.values.tolist(), len(data.test)) == ((3, 8, 8), list(COLORS), 6)
    assert fedsim.run(scenario(), out="run").final["test_accuracy"] == 1.0


def test_client_folders_and_a_test_folder() -> None:
    shutil.copytree("photos", "sites/b")
    shutil.copytree("photos/red", "sites/a/red")
    shutil.copytree("photos/green", "held/green")
    data = loaded(path="sites", clients=None, test_path="held", **PLAIN)
    assert data.label_counts().tolist() == [[0, 0, 10], [10, 10, 10]]
    assert (data.test.y.tolist(), data.test.x[:].mean(axis=(2, 3)).argmax(axis=1).tolist()) == ([1] * 10, [1] * 10)


def test_evaluation_resizes_crops_the_center_and_normalizes() -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (32, 48, 3), np.uint8)
    save("held/red/a.png", pixels)
    resized = np.asarray(Image.fromarray(pixels).resize((24, 16), Image.Resampling.BILINEAR))
    expected = (resized[1:15, 5:19] / 255 - [0.485, 0.456, 0.406]) / [0.229, 0.224, 0.225]
    np.testing.assert_allclose(loaded(test_path="held", size=14).test.x[0], expected.transpose(2, 0, 1), atol=1e-5)


def test_training_flips_and_crops_anew_at_each_step() -> None:
    def steps(**keys: Any) -> Any:
        data = loaded(**PLAIN | keys)
        return data.batches(np.array([0]), np.zeros((1, 40, 1), int), np.ones((1, 40), int), 1, 0).x[0]

    upright, flipped = steps(), steps(flip=True)
    mirrored = (flipped == upright[..., ::-1]).all(axis=(1, 2, 3))
    assert 10 < mirrored.sum() < 30
    np.testing.assert_array_equal(flipped[~mirrored], upright[~mirrored])
    assert (len(np.unique(upright, axis=0)), len(np.unique(steps(crop="center"), axis=0))) == (1, 1)
    assert len(np.unique(steps(crop="random"), axis=0)) > 30


@pytest.mark.parametrize(("width", "height"), [(500, 375), (1, 1), (3, 900), (900, 3)])
def test_random_boxes_lie_inside_the_image(width: int, height: int) -> None:
    for left, top, right, bottom in (draw_random_crop(width, height, Random(key)) for key in range(100)):
        assert 0 <= left < right <= width
        assert 0 <= top < bottom <= height


def test_gray_deep_transparent_and_rotated_images() -> None:
    ramp = np.uint8(np.arange(64).reshape(8, 8) * 4)
    exif = Image.Exif()
    exif[0x0112] = 3  # upside down
    save("held/red/a.png", ramp)
    save("held/red/b.png", ramp.astype(np.uint16) * 257)
    save("held/red/c.png", np.stack([ramp] * 3 + [np.full_like(ramp, 255)], axis=-1))
    save("held/red/d.png", ramp[::-1, ::-1], exif=exif)
    save("held/red/e.gif", ramp, transparency=0)
    save("held/red/f.pgm", ramp.astype(np.int32) * 257)
    x = loaded(test_path="held", background="black", **PLAIN).test.x[:]
    np.testing.assert_array_equal(x, np.broadcast_to(ramp / np.float32(255), (6, 3, 8, 8)))


def test_16_bit_files_are_scaled_by_the_bits_that_the_dataset_uses(caplog: pytest.LogCaptureFixture) -> None:
    keys = misread_files.ten_bit_images()
    np.testing.assert_allclose(loaded(**keys).x[:][0, 0] * 255, RAMP * 7 >> 2, atol=1e-4)
    assert "data.bit_depth" in caplog.text
    np.testing.assert_allclose(loaded(**keys, bit_depth=12).x[:][0, 0] * 255, RAMP * 7 >> 4, atol=1e-4)
    with pytest.raises(ScenarioError, match=r"data\.bit_depth"):
        loaded(**keys, bit_depth=9).x[:]


def test_the_bit_depth_fits_a_file_outside_the_sample(caplog: pytest.LogCaptureFixture) -> None:
    images = {f"c{k // 40}/{k:02}.png": np.uint16(RAMP * (1040 if k == 1 else 16)) for k in range(80)}
    assert loaded(**write_images(images)).x[1].max() == 1
    assert "00.png" in caplog.text  # This image is nearly black.


@pytest.mark.parametrize("color", [0, 255])
def test_strokes_on_a_transparent_background_stay_visible(color: int, caplog: pytest.LogCaptureFixture) -> None:
    drawing = np.uint8(np.dstack([np.full((8, 8, 3), color), (RAMP > 40) * 255]))
    keys = write_images({f"c{k % 2}/{k}.png": drawing for k in range(10)})
    np.testing.assert_array_equal(loaded(**keys).x[0][0] * 255, np.where(RAMP > 40, color, 255 - color))
    assert "data.background" in caplog.text


def write_folders(*folders: str) -> dict[str, Any]:
    return write_images({f"{folder}/{k}.png": np.uint8(RAMP) for folder in folders for k in range(5)}, clients=None)


@pytest.mark.parametrize(
    "pair", ["Training Testing", "seg_train seg_test", "train2017 val2017", "TrainSet ValidationSet", "TRAIN dev"]
)
def test_a_training_and_a_test_folder_are_not_clients(pair: str) -> None:
    with pytest.raises(ScenarioError, match=f"test_path: d/{pair.split()[1]}"):
        loaded(**write_folders(*(f"{name}/{label}" for name in pair.split() for label in "ab")))


def test_clients_that_resemble_a_split_are_read_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    assert loaded(**write_folders("train_station/a", "test_lab/b")).num_clients == 2
    assert "test_path" in caplog.text


@pytest.mark.parametrize(
    ("folders", "renamed", "classes", "warns"),
    [
        ("x/cat x/dog y/Cat", None, ["cat", "dog"], True),
        ("x/cat x/dog y/Cat", {"Cat": "Cat"}, ["Cat", "cat", "dog"], False),
        ("x/cat x/Cat x/dog", None, ["Cat", "cat", "dog"], True),
        ("x/cat x/Cat x/dog", {"Cat": "cat"}, ["cat", "dog"], False),
        ("x/a y/A", None, ["A", "a"], False),
        ("x/10 x/2", None, ["2", "10"], False),
        ("x/cat/images y/dog/images", None, ["cat", "dog"], False),
        ("x/images x/texts", None, ["images", "texts"], False),
    ],
)
def test_class_names(folders: str, renamed: Any, classes: list[str], warns: bool, caplog: Any) -> None:
    data = loaded(**write_folders(*folders.split()), rename_labels=renamed)
    assert (data.values.tolist(), data.num_classes) == (classes, len(classes))
    assert ("rename_labels" in caplog.text) == warns


@pytest.mark.parametrize("prefix", ["", "client_"])
def test_clients_are_in_numeric_order(prefix: str) -> None:
    data = loaded(**write_folders(*(f"{prefix}{k}/{'b' if k == 2 else 'a'}" for k in range(12))))
    assert data.label_counts().argmax(axis=1).tolist() == [0, 0, 1] + [0] * 9


def test_the_layout_of_tiny_imagenet() -> None:
    data = loaded(**write_folders("n01/images", "n02/images") | {"clients": 2})
    assert (data.values.tolist(), data.x[:].shape) == (["n01", "n02"], (10, 3, 8, 8))


@pytest.mark.parametrize("damage", ["text", "truncated", "empty", "huge"])
@pytest.mark.slow
def test_an_unreadable_image_is_named(damage: str, capsys: pytest.CaptureFixture[str]) -> None:
    shutil.copytree("photos/green", "held/green")
    file = Path("photos/red/3.png")
    if damage == "huge":
        Image.new("1", (9000, 9000)).save(file)
    else:
        file.write_bytes({"text": b"<html>", "truncated": file.read_bytes()[:200], "empty": b""}[damage])
    assert command(test_path="held") == 2
    assert f"data.path: {file.absolute()}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"size": 1025}, "data.size"),
        ({"path": "missing"}, "data.path"),
        ({"path": "photos/red"}, "data.path"),
        ({"path": "splits"}, "test_path: splits/val"),
        ({"path": "mixed"}, "mixed/red/deeper/a.png"),
        ({"path": "splits/val"}, "data.path"),
        ({"clients": None}, "data.clients"),
        ({"partition": {"kind": "natural"}}, "data.partition"),
        ({"test_path": "splits/val"}, "data.test_path"),
        ({"normalise": {"mean": [0.5], "std": [0.5]}}, "data.normalise"),
    ],
)
def test_keys_that_do_not_fit_the_folder_are_rejected(keys: dict[str, Any], key: str) -> None:
    for name in ("splits/train/cat", "splits/val/cat", "mixed/blue", "mixed/red/deeper"):
        save(f"{name}/a.png", np.zeros((2, 2), np.uint8))
    with pytest.raises(ScenarioError, match=key):
        loaded(**keys)


def test_other_files_are_skipped_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    for name in ("README.txt", "red/.DS_Store", "red/._0.png", "red/1.heic"):
        Path("photos", name).write_text("?")
    assert loaded().num_examples.sum() == 24
    assert ["1.heic" in message for message in caplog.messages] == [True]


def test_the_hash_covers_content_and_class_but_not_the_location(capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("copy", "relabeled"):
        shutil.copytree("photos", name)
    Path("relabeled/red/9.png").rename("relabeled/green/99.png")
    first, copy, relabeled = (scenario_hash(from_dict(scenario(path=p), {})) for p in ("photos", "copy", "relabeled"))
    assert first == copy != relabeled
    assert command() == 0
    changed = bytearray(Path("photos/red/2.bmp").read_bytes())
    changed[100] ^= 1
    Path("photos/red/2.bmp").write_bytes(changed)
    assert main(["resume", "run", "--rounds", "3"]) == 2
    assert "data.path" in capsys.readouterr().err


@pytest.mark.parametrize(
    "engine",
    [
        "serial",
        pytest.param("processes", marks=pytest.mark.slow),
        pytest.param("ray", marks=[pytest.mark.ray, pytest.mark.full]),
    ],
)
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.slow
def test_a_resumed_run_on_any_engine_equals_the_serial_one(engine: str, request: pytest.FixtureRequest) -> None:
    whole = fedsim.run(scenario(), rounds=4, out="whole")
    address = {"address": request.getfixturevalue("cluster")} if engine == "ray" else {}
    hosts = {"kind": engine, "nodes": 2, **address} | ({} if engine == "serial" else {"hosts": 2})
    fedsim.run(scenario() | {"engine": hosts}, out="parts")
    parts = fedsim.resume("parts", rounds=4)
    assert (parts.summary["params_sha256"], parts.final) == (whole.summary["params_sha256"], whole.final)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
def test_an_unreadable_image_on_a_host_is_named() -> None:
    shutil.copytree("photos/green", "held/green")
    Path("photos/red/3.png").write_bytes(b"")
    with pytest.raises(ScenarioError, match=r"data\.path: .*red/3\.png"):
        fedsim.run(scenario(test_path="held") | {"engine": {"kind": "processes", "hosts": 2, "nodes": 2}}, out="run")


def test_jpeg_files_that_a_browser_saved_as_jfif_are_read() -> None:
    shutil.copy("photos/red/1.JPG", "photos/red/saved.jfif")
    assert len(loaded().x[:]) == 31


def test_lazy_false_is_rejected_and_lazy_true_changes_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    assert scenario_hash(from_dict(scenario(lazy=True), {})) == scenario_hash(from_dict(scenario(), {}))
    assert command(lazy=False) == 2
    assert "data.lazy" in capsys.readouterr().err
