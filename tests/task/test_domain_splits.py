"""Each domain of an image folder has its own test split."""

from fedsim.data.images.folder_layout import list_images, separate_splits


def test_val_is_the_test_split_of_a_domain_without_one(tmp_path):
    for folder in ("a/train", "a/val", "a/test", "b/train", "b/val"):
        (tmp_path / folder / "cat").mkdir(parents=True)
        (tmp_path / folder / "cat/0.png").touch()
    train, test = separate_splits(list_images("path", tmp_path, str(tmp_path)))
    assert train.names == [b"a/train/cat/0.png", b"b/train/cat/0.png"]
    assert test.names == [b"a/test/cat/0.png", b"b/val/cat/0.png"]
