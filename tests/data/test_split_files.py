"""Split files as other tools write them, and what their indices count."""

import json
import pickle
from collections import OrderedDict, defaultdict

import numpy as np
import pytest

from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict

SPLIT = {"kind": "indices", "path": "split.json"}
TRAIN, TEST = [[0, 1, 2], [10, 11]], [[3], [12, 13]]
ROWS = np.arange(20)


def build(folder, split, data=None, **arrays):
    """Return a scenario on 20 examples whose feature is their row."""
    text = split if isinstance(split, str | bytes) else json.dumps(split)
    (folder / "split.json").write_bytes(text if isinstance(text, bytes) else text.encode())
    np.savez(folder / "d.npz", **{"x": ROWS[:, None] * 1.0, "y": ROWS % 2} | arrays)
    data = {"dataset": "npz", "path": "d.npz", "partition": SPLIT} | (data or {})
    return from_dict({"name": "s", "rounds": 1, "model": "linear", "data": data}, folder=str(folder))


def list_rows(data):
    return [sorted(data.x[part, 0].tolist()) for part in np.split(data.order, data.offsets[1:-1])]


@pytest.mark.parametrize(
    "split",
    [
        [{"train": train, "test": test} for train, test in zip(TRAIN, TEST, strict=True)],
        {"a": {"train": TRAIN[0], "val": [7], "test": TEST[0]}, "b": {"train_idx": TRAIN[1], "test_idx": TEST[1]}},
        {"train": TRAIN, "test": TEST},
        {"test": {"2": TEST[1], "1": TEST[0]}, "train": {"2": TRAIN[1], "1": TRAIN[0]}},
    ],
)
def test_each_client_gets_its_train_and_test_lists(tmp_path, split):
    data = build(tmp_path, split).load_data()
    assert (list_rows(data), list_rows(data.own_test)) == (TRAIN, TEST)
    assert data.test.x[:, 0].tolist() == [3, 12, 13]


def test_test_lists_count_a_separate_test_set_if_they_reuse_training_indices(tmp_path):
    test_set = {"x_test": 100.0 + ROWS[:4, None], "y_test": np.array([0, -100, 1, 0])}
    data = build(tmp_path, {"train": TRAIN, "test": [[0, 1], [2, 3]]}, **test_set).load_data()
    assert (list_rows(data), list_rows(data.own_test)) == (TRAIN, [[100], [102, 103]])
    data = build(tmp_path, {"train": TRAIN, "test": TEST}, **test_set).load_data()
    assert (list_rows(data), list_rows(data.own_test), len(data.test)) == (TRAIN, TEST, 3)


@pytest.mark.parametrize("convert", [list, set, tuple, np.array, np.uint8, lambda rows: list(np.array(rows))])
@pytest.mark.parametrize("mapping", [dict, OrderedDict, lambda pairs: defaultdict(list, pairs)])
def test_a_printed_dict_is_read(tmp_path, convert, mapping):
    assert list_rows(build(tmp_path, str(mapping(enumerate(map(convert, TRAIN))))).load_data()) == TRAIN


@pytest.mark.parametrize(
    ("split", "cause"),
    [
        *((pickle.dumps(dict(enumerate(TRAIN)), protocol), "pickle") for protocol in (0, 1, 2, 5)),
        (str({0: np.arange(2000)}), r"\.\.\."),
        ("{0: [print(1)]}", "code"),
        ({"train": [0, 1], "val": [2], "test": [3]}, "train"),
        ({"train": TRAIN, "test": [[0], [12]]}, "both"),
        ({"a": {"test": [1]}}, "train"),
        ({"a": {"train": [1], "rows": [2]}}, "rows"),
    ],
)
def test_the_error_says_what_the_file_is(tmp_path, split, cause):
    with pytest.raises(ScenarioError, match=rf"data\.partition\.path: .*split\.json: .*{cause}"):
        build(tmp_path, split).load_data()


def test_a_run_says_that_leftover_examples_are_its_test_set(tmp_path, caplog):
    data = build(tmp_path, {"a": TRAIN[0], "b": TRAIN[1], "test": [5, 6]}).load_data()
    assert (list_rows(data), data.test.x[:, 0].tolist(), caplog.messages) == (TRAIN, [5, 6], [])
    assert len(build(tmp_path, TRAIN).load_data().test) == 15
    assert "test_fraction" in caplog.text


@pytest.mark.parametrize("kind", ["table", "npz"])
def test_an_index_counts_the_examples_as_they_were_saved(tmp_path, kind):
    (tmp_path / "t.csv").write_text("x,y\n" + "".join(f"{'?' if row == 1 else row},{row % 2}\n" for row in ROWS))
    table = {"dataset": "table", "path": "t.csv", "label": "y", "missing": "drop"}
    scenario = build(tmp_path, TRAIN, table if kind == "table" else {}, y=np.where(ROWS == 1, -100, ROWS % 2))
    assert list_rows(scenario.load_data()) == [[0, 2], [10, 11]]


def test_an_edited_copy_of_a_dataset_is_told_from_the_original(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FEDSIM_DATA", str(tmp_path / "cache"))
    for name in ("cleveland", "hungarian", "switzerland", "va"):
        (tmp_path / f"processed.{name}.data").write_bytes(b"age,sex\r\n50,1\r\n")
    assert main(["data", "get", "heart-disease", "--from", str(tmp_path)]) == 2
    assert "archive.ics.uci.edu" in capsys.readouterr().err
