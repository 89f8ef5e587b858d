"""A frame is read as its file is, in every form in which a custom dataset may give it."""

from __future__ import annotations

import re

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.data.plugin import contains_examples
from fedsim.plugins.dataset_hash import hash_examples
from fedsim.scenario import from_dict

BASE = {"name": "s", "rounds": 1, "model": "linear", "engine": {"kind": "serial", "nodes": 1}}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(dataset, **keys):
    return from_dict(BASE | {"data": {"dataset": dataset, **keys}}).load_data()


def table_of(*names: str) -> pd.DataFrame:
    """Return a frame with the given columns in the given order. Each name always has the same values."""
    count = np.arange(30)
    return pd.DataFrame({"a": count + 0.5, "b": -0.5 - count, "y": count % 2})[list(names)]


def draw_table(rng):
    """Return a table with some of the troubles of real ones, and keys that may or may not deal with them."""
    size = 150
    reading = rng.normal(20, 2, size).round(2)
    is_rare = np.arange(size) % 25 == 3
    days = pd.Timestamp("2024-01-13") + pd.to_timedelta(rng.integers(60, size=size), "D")
    columns = {
        "gaps": np.where(is_rare, np.nan, reading),
        "coded": np.where(is_rare, -9999, reading),
        "marked": np.where(is_rare, "?", reading.astype(str)),
        "typo": np.where(is_rare, "ERR", reading.astype(str)),
        "rooms": rng.choice(["1", "2", "4+"], size),
        "town": rng.choice(["Graz", "Linz", "Wels"], size),
        "flag": rng.random(size) < 0.5,
        "product_id": 100 + rng.integers(9, size=size),
        "row_id": np.arange(size),
        "day": days,
        "written": days.strftime("%d.%m.%Y"),
    }
    classes = rng.integers(3, size=size)
    labels = classes, classes.astype(float), np.array(["a", "b", "c"])[classes], classes > 0, reading / 3
    frame = pd.DataFrame({name: values for name, values in columns.items() if rng.random() < 0.25})
    frame = frame.assign(x=rng.normal(size=size).round(3), site=classes[::-1], y=labels[rng.integers(len(labels))])
    options = {
        "features": "all",
        "missing": ["drop", "impute"][rng.integers(2)],
        "missing_values": [-9999, "ERR"],
        "normalise": "channel",
        "ids": "product_id" if "product_id" in frame else "site",
        "exclude": "x",
        "test_per_client": 0.2,
    }
    keys = {key: value for key, value in options.items() if rng.random() < 0.5}
    return frame, keys | {"label": "y"} | ({"client": "site"} if rng.integers(2) else {"clients": 3})


def read_outcome(dataset, **keys):
    """Return the examples, or the refusal without the places that it names."""
    try:
        data = load(dataset, **keys)
    except ScenarioError as error:
        text = re.sub(r"(line|row) \d+ of |\S*t\.csv|the frame|^<dict>:\S+ ", "", str(error))
        return re.sub(r"^data\.(path|dataset)", "", text)
    train = data.select_examples(data.order)
    record = {key: value for key, value in data.describe_preprocessing().items() if key != "table"}
    return [array.tolist() for array in (train.x, train.y, data.offsets, data.test.x, data.test.y)], record


@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, 200), marks=pytest.mark.full)], ids=["few", "many"]
)
def test_a_table_and_its_frame_give_the_same_examples_or_the_same_refusal(seeds):
    refusals = 0
    for seed in seeds:
        frame, keys = draw_table(np.random.default_rng(seed))
        frame.to_csv("t.csv", index=False)
        expected = read_outcome("table", path="t.csv", **keys)
        assert read_outcome(frame, **keys) == expected, seed
        assert read_outcome(pd.read_csv("t.csv"), **keys) == expected, seed
        refusals += isinstance(expected, str)
    assert 0.1 < refusals / len(seeds) < 0.7


@pytest.mark.parametrize("seed", range(8))
def test_a_split_by_time_keeps_its_test_set_if_the_rows_are_reordered(seed):
    rng = np.random.default_rng(seed)
    days = pd.date_range("2024-01-13", periods=23).repeat(12)
    frame = pd.DataFrame({"day": days, "x": rng.normal(size=276), "site": np.arange(276) % 3, "y": rng.random(276)})
    keys = {"label": "y"} | ({"client": "site"} if seed % 2 else {"clients": 2}) | ({"time": "day"} if seed & 2 else {})
    tests = []
    for rows in (frame, frame[::-1], frame.sort_values("y"), frame.sample(frac=1, random_state=seed)):
        rows.to_csv("t.csv", index=False)
        tests.append((load(rows, **keys) if seed & 4 else load("table", path="t.csv", **keys)).test.y.tolist())
    assert all(test == tests[0] for test in tests)
    is_tested = np.isin(frame.y.astype(np.float32), tests[0])
    assert frame.day[is_tested].min() == frame.day[~is_tested].max()


def test_a_frame_takes_a_tables_keys_into_training_and_predicting():
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"item": rng.integers(5, size=80), "town": ["Graz", "Linz", None, "Wels"] * 20})
    frame = frame.assign(k=np.where(np.arange(80) % 9, rng.normal(280, 3, 80), 0), y=rng.normal(50, 9, 80))
    frame.to_csv("t.csv", index=False)
    keys = {"label": "y", "clients": 2, "features": "all", "ids": "item", "missing": "impute", "scale_label": True}
    keys |= {"missing_values": {"k": [0]}, "normalize": "channel"}
    file = fedsim.run(BASE | {"data": {"dataset": "table", "path": "t.csv", **keys}}, out="file")
    given = fedsim.run(BASE | {"data": {"dataset": frame, **keys}}, out="frame")
    assert given.summary["params_sha256"] == file.summary["params_sha256"]
    pd.testing.assert_frame_equal(fedsim.open_run("frame").predict(frame), file.predict("t.csv"))
    with pytest.raises(ScenarioError, match="frame"):
        given.predict(np.zeros((2, 5)))


def test_a_functions_own_parameter_is_no_key_of_its_frame():
    def first_rows(window=20):
        return table_of("a", "y")[:window]

    assert load(first_rows, window=25, clients=2).x.shape == (25, 1)


@pytest.mark.parametrize("keys", [{"missing": "drop"}, {"features": "all"}, {"missing_values": [0]}, {"window": 2}])
def test_arrays_refuse_the_keys_of_a_table(keys):
    with pytest.raises(ScenarioError, match=rf"data\.{next(iter(keys))}"):
        load((np.ones((10, 2)), np.arange(10) % 2), clients=2, **keys)


def test_feature_columns_are_aligned_across_splits_and_clients() -> None:
    one, other = table_of("a", "b", "y"), table_of("b", "y", "a")
    clients = load([one, other])
    assert np.array_equal(clients.x[:30], clients.x[30:])
    both = load({"train": one, "test": other}, clients=2)
    assert np.array_equal(both.x, both.test.x)
    with pytest.raises(ScenarioError, match=r"data\.dataset: .*\btest\b.*'b'"):
        load({"train": one, "test": table_of("a", "y")}, clients=2)
    with pytest.raises(ScenarioError, match=r"client 1\b.*\bb\b"):
        load([one, table_of("a", "y")])
    assert load([one, table_of("a", "y")], features=["a"]).input_shape == (1,)


def test_each_client_of_a_list_may_have_its_test_frame() -> None:
    rows = table_of("a", "y")
    for data in load([(rows, rows[:3]), (rows[:20], rows[:5])]), load(([rows, rows[:20]], [rows[:3], rows[:5]])):
        assert (data.num_examples.tolist(), data.own_test.num_examples.tolist()) == ([30, 20], [3, 5])
    with pytest.raises(ScenarioError, match="one form"):
        load([rows, (np.ones((4, 1)), np.arange(4) % 2)])


def test_object_columns_of_numbers_are_numeric() -> None:
    data = load(table_of("a", "b", "y").astype({"a": object, "y": object}), clients=2)
    assert (data.x.shape, data.num_classes) == ((30, 2), 2)


def test_postal_codes_and_categories_stay_text() -> None:
    rows = table_of("y").assign(code=["01234", "8010"] * 15, size=pd.Categorical([1, 2, 3] * 10))
    assert [one.categories for one in load(rows, clients=2, features="all").encodings] == [
        ("01234", "8010"),
        ("1", "2", "3"),
    ]


def test_the_test_set_needs_no_client_column() -> None:
    train = table_of("a", "y").assign(town=np.repeat([1, 2, 3], 10))
    for test in (train, table_of("a", "y")):
        assert load({"train": train, "test": test}, client="town").test.x.shape == (30, 1)


def test_targets_may_be_given_separately_from_a_dataframe() -> None:
    x, y = table_of("a", "b").sample(frac=1.0, random_state=0), pd.Series(["no", "yes"] * 15)
    assert contains_examples((x, y))
    assert len({hash_examples((x, y)), hash_examples((x, y[::-1])), ""}) == 3
    data = load((x, y, x, y), clients=2)
    assert data.y.tolist() == data.test.y.tolist() == [0, 1] * 15
    assert data.x[:, 0].tolist() == x["a"].tolist()
    with pytest.raises(ScenarioError, match=r"\b30\b.*\by\b"):
        load((x, y[:9]), clients=2)
    with pytest.raises(ScenarioError, match="`label`"):
        load((x, y), label="a", clients=2)


def test_names_of_columns_may_be_numbers() -> None:
    assert load(pd.DataFrame(np.arange(15).reshape(5, 3) + 0.5), label="2", clients=1).y[:2].tolist() == [2.5, 5.5]


def test_a_column_of_lists_is_left_out_and_hashed() -> None:
    table, other = (table_of("a", "y").assign(e=[[1.0] * k for k in range(n, n + 30)]) for n in (0, 1))
    assert load(table, clients=2).x.shape == (30, 1)
    assert len({hash_examples(table), hash_examples(other), ""}) == 3
