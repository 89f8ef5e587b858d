"""Folders of images and masks train as the same arrays do, without being held in memory."""

import tracemalloc

import numpy as np
import pytest
from PIL import Image

import fedsim
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict
from tests.task.helpers import Pixels

IMAGES = np.random.default_rng(0).integers(0, 256, (12, 3, 8, 8), np.uint8)
BINARY = (IMAGES[:, 0] > 127).astype(np.uint8)
LABELS = IMAGES.argmax(1).astype(np.uint8)
COLORS = np.uint8([[0, 0, 0], [0, 128, 0], [128, 0, 0]])
PLAIN = {"crop": "none", "flip": False, "normalise": None}


def with_palette(mask, colors=COLORS[::-1]):
    image = Image.fromarray(mask)
    image.putpalette(colors.tobytes())
    return image


def with_own_palette(mask):
    order = np.random.default_rng(mask.sum()).permutation(3)
    return with_palette(order.argsort()[mask].astype(np.uint8), COLORS[order])


def write(folder, masks, draw=Image.fromarray, path="{role}/{number:03}.png", images=IMAGES):
    for number, (image, mask) in enumerate(zip(images, masks, strict=True)):
        for role, picture in (("images", Image.fromarray(image.transpose(1, 2, 0))), ("masks", draw(mask))):
            suffix = "_mask" * (role == "masks")
            file = folder / "d" / path.format(role=role, number=number, site=number * 2 // len(masks), suffix=suffix)
            file.parent.mkdir(parents=True, exist_ok=True)
            picture.save(file)


def make(folder, data, **sections):
    base = {"name": "m", "rounds": 2, "engine": {"kind": "serial"}, "model": {"name": Pixels}}
    if "dataset" not in data:
        data = {"dataset": "image_folder", "path": "d", "size": 8} | data
    client = {"local_steps": 2, "batch_size": 3} | sections.pop("client", {})
    return from_dict(base | {"data": data, "client": client} | sections, folder=str(folder))


@pytest.mark.parametrize(
    ("masks", "draw"),
    [
        (BINARY, lambda mask: Image.fromarray(255 * mask)),
        (BINARY, lambda mask: Image.fromarray(255 * mask).convert("RGB")),
        (BINARY, lambda mask: Image.fromarray(mask > 0)),
        (LABELS, Image.fromarray),
        (LABELS, lambda mask: Image.fromarray(mask.astype(np.uint16))),
        (LABELS, lambda mask: Image.fromarray(127 * mask)),
        (LABELS, lambda mask: Image.fromarray(COLORS[mask])),
        (LABELS, with_palette),
        (LABELS, with_own_palette),
    ],
)
def test_each_way_to_save_a_mask_gives_its_classes(tmp_path, masks, draw):
    write(tmp_path, masks, draw)
    data = make(tmp_path, {"clients": 2}).load_data()
    assert data.num_classes == masks.max() + 1
    np.testing.assert_array_equal(data.y, masks)


@pytest.mark.parametrize(("step", "ignored", "is_refused"), [(127, 254, True), (127, 2, False), (1, 255, False)])
@pytest.mark.slow
def test_ignoring_a_gray_level_that_was_renumbered_is_refused(tmp_path, step, ignored, is_refused):
    write(tmp_path, step * LABELS)
    scenario = make(tmp_path, {"clients": 2, "masks": True}, rounds=1, task={"ignore_index": ignored})
    if is_refused:
        with pytest.raises(ScenarioError, match=r"task\.ignore_index"):
            fedsim.run(scenario, out=tmp_path / "run")
    else:
        assert fedsim.run(scenario, out=tmp_path / "run").status == "completed"


def test_a_binary_jpeg_mask_is_thresholded(tmp_path, caplog):
    masks = np.broadcast_to(np.tri(8, dtype=np.uint8), BINARY.shape)
    write(tmp_path, 255 * masks, path="{role}/{number:03}.jpg")
    np.testing.assert_array_equal(make(tmp_path, {"clients": 2}).load_data().y, masks)
    assert "data.masks" in caplog.text


@pytest.mark.parametrize(
    ("path", "data", "sections"),
    [
        ("{role}/{number:03}{suffix}.png", {"clients": 2}, {"task": {"loss": "dice"}, "validation": 0.25}),
        (
            "s{site}/{role}/{number:03}.png",
            {},
            {"evaluate": {"clients": "all"}, "client": {"augment": ["crop", "flip"]}},
        ),
        ("{role}/s{site}/{number:03}.png", {}, {"task": {"ignore_index": 2}, "server": {"examples": 2}}),
        ("{role}/{number:03}.png", {"clients": 2, "partition": {"kind": "rotation", "angles": [90, 180]}}, {}),
        pytest.param(
            "{role}/{number:03}.png", {"clients": 2}, {"engine": {"kind": "processes"}}, marks=pytest.mark.full
        ),
    ],
)
@pytest.mark.slow
def test_folders_train_bit_for_bit_as_the_same_arrays(tmp_path, path, data, sections):
    write(tmp_path, LABELS, with_palette, path)
    np.savez(tmp_path / "d.npz", x=IMAGES, y=LABELS, client=np.arange(12) // 6)
    arrays = {"dataset": "npz", "path": "d.npz", "divide_by": 255} | (data or {"partition": {"kind": "natural"}})
    folders, expected = (
        fedsim.run(make(tmp_path, one, **sections), out=tmp_path / name).summary
        for name, one in (("a", data | PLAIN), ("b", arrays))
    )
    assert "test_dice" in folders["final"] or "ignore_index" in sections["task"]
    assert (folders["params_sha256"], folders["final"]) == (expected["params_sha256"], expected["final"])


def test_a_mask_gets_the_random_crop_and_flip_of_its_image(tmp_path):
    masks = np.kron(BINARY[:, :4, :4], np.ones((16, 16), np.uint8))
    write(tmp_path, masks, images=255 * np.repeat(masks[:, None], 3, 1))
    data = make(tmp_path, {"clients": 1, "size": 64, "normalise": None}).load_data()
    positions = np.arange(8).reshape(1, 2, 4)
    batch = data.batches(np.array([0]), positions, np.array([[4, 4]]), 1, 0)
    assert ((batch.x[:, :, 0] > 0.5) == batch.y).mean() > 0.99
    assert (batch.y[0] == masks[data.order[:8]]).mean() < 0.9
    np.testing.assert_array_equal(data.test.y, np.delete(masks, data.order, 0))


def test_clients_may_have_their_own_test_folders(tmp_path):
    write(tmp_path, LABELS, path="s{site}/train/{role}/{number:03}.png")
    write(tmp_path, LABELS[:4], path="s{site}/test/{role}/{number:03}.png", images=IMAGES[:4])
    data = make(tmp_path, {}).load_data()
    assert (data.num_examples.tolist(), data.names_of_clients) == ([6, 6], ("s0", "s1"))
    np.testing.assert_array_equal(data.own_test.rows(np.array([1]), np.array([[0, 1]])).y[0], LABELS[2:4])


def test_bad_folders_name_the_file(tmp_path, caplog):
    write(tmp_path, LABELS)
    (tmp_path / "d/masks/003.png").unlink()
    assert len(make(tmp_path, {"clients": 2}).load_data().y) == 11
    assert "003.png" in caplog.text
    Image.new("L", (4, 4)).save(tmp_path / "d/masks/003.png")
    with pytest.raises(ScenarioError, match=r"data\.path: .*masks/003\.png"):
        make(tmp_path, {"clients": 2}).load_data()
    with pytest.raises(ScenarioError, match=r"data\.partition"):
        make(tmp_path, {"clients": 2, "partition": {"kind": "dirichlet", "alpha": 1}})


def test_the_folders_are_classes_on_request(tmp_path):
    write(tmp_path, LABELS)
    assert make(tmp_path, {"clients": 2, "masks": False}).load_data().values.tolist() == ["images", "masks"]


@pytest.mark.slow
def test_ten_times_the_images_need_about_the_same_memory(tmp_path):
    def prepare(count):
        masks = np.broadcast_to(np.tri(128, dtype=np.uint8), (count, 128, 128))
        write(tmp_path / str(count), masks, images=np.broadcast_to(masks[:, None], (count, 3, 128, 128)))
        sections = {"rounds": 1, "evaluate": {"batch_size": 4}}
        return make(tmp_path / str(count), {"clients": 2, "size": 128, "test_fraction": 0.5}, **sections)

    def measure_peak(scenario, out):
        tracemalloc.start()
        try:
            fedsim.run(scenario, out=tmp_path / out)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    few, many = prepare(16), prepare(160)
    fedsim.run(few, out=tmp_path / "imports")
    # The 144 further masks would take 19 MB.
    assert measure_peak(many, "many") < measure_peak(few, "few") + 1e6
