"""What fedsim decides about a table without a key is right, or refused with a key that works."""

import re

import numpy as np
import pandas as pd
import pytest
import yaml

import fedsim
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from fedsim.scenario.loading import from_stored_dict

BASE = {"name": "s", "rounds": 1, "model": "linear", "engine": {"kind": "serial", "nodes": 1}}
DAYS = pd.date_range("2024-01-13", periods=100)


@pytest.fixture
def rng(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return np.random.default_rng(0)


def describe(columns, **keys):
    pd.DataFrame(columns).to_csv("t.csv", index=False)
    clients = {} if "client" in keys else {"clients": 4}
    return BASE | {"data": {"dataset": "table", "path": "t.csv", "label": "y"} | clients | keys}


def load(columns, **keys):
    return from_dict(describe(columns, **keys)).load_data()


@pytest.mark.parametrize("name", ["x", "y"])
def test_a_code_in_arrays_is_refused(name, rng):
    arrays = {"x": rng.normal(size=(500, 2)), "y": rng.normal(size=500)}
    arrays[name][::50] = -9999
    np.savez("rows.npz", **arrays)
    for data in {"dataset": arrays, "clients": 4}, {"dataset": "npz", "path": "rows.npz", "clients": 4}:
        with pytest.raises(ScenarioError, match=rf"data\.missing_values: -9999 .* of {name}"):
            from_dict(BASE | {"data": data}).load_data()
        assert getattr(from_dict(BASE | {"data": data | {"missing_values": []}}).load_data(), name).min() == -9999


@pytest.mark.parametrize(
    ("low", "high", "is_refused"), [(0, 3000, True), (96, 310, True), (18, 60, True), (1, 26, False)]
)
def test_a_measurement_does_not_become_classes(low, high, is_refused, rng):
    scenario = describe({"x": rng.random(8000), "y": low + np.arange(8000) % (high - low + 1)})
    if is_refused:
        with pytest.raises(ScenarioError, match=r"task\.loss"):
            build_experiment(from_dict(scenario))
        scenario |= {"task": {"loss": "mse"}}
    assert build_experiment(from_dict(scenario)).data.num_classes == (0 if is_refused else high)


@pytest.mark.parametrize("name", ["follow_up_time", "time", "timestamp", "created_at"])
def test_a_number_is_no_time_by_its_name(name, rng):
    data = load({name: np.sort(rng.integers(300, size=600)), "y": np.arange(600) < 200})
    assert data.time_split is None
    assert data.test.y.mean() == pytest.approx(1 / 3)


def test_the_latest_rows_of_a_table_that_is_sorted_by_class_hold_all_classes(rng):
    rows = pd.DataFrame({"date": np.tile(DAYS, 4), "x": rng.normal(size=400), "y": np.repeat([*"abcd"], 100)})
    for data in load(rows), from_dict(BASE | {"data": {"dataset": rows, "clients": 4}}).load_data():
        assert sorted(data.test.x[:, 0]) == pytest.approx(sorted(rows.x[rows.date >= DAYS[80]]))


def test_a_date_goes_with_its_time_of_day(rng):
    times = pd.date_range("2024-01-13", periods=100, freq="h")
    rows = pd.DataFrame({"d": times.date, "t": times.time, "x": rng.normal(size=100), "y": np.arange(100) % 2})
    assert load(rows.sample(frac=1, random_state=0)).test.x[:, 0] == pytest.approx(rows.x[80:])


@pytest.mark.parametrize("y", [np.arange(100) >= 75, np.arange(100) + 0.5], ids=["classes", "numbers"])
def test_a_found_split_with_other_labels_is_refused(y, rng):
    rows = {"date": DAYS, "x": rng.normal(size=100), "y": y}
    with pytest.raises(ScenarioError, match=r"data\.split_by: .*`data\.time: date`"):
        load(rows)
    assert load(rows, time="date").test.y.tolist() == y[80:].tolist()
    assert load(rows, split_by="random").time_split is None


def test_overlapping_windows_with_other_labels_are_refused(rng):
    x = np.lib.stride_tricks.sliding_window_view(rng.normal(size=207), 8)
    data = {"dataset": (x, np.arange(200) >= 150), "clients": 2}
    with pytest.raises(ScenarioError, match=r"data\.split_by: .*`data\.split_by: time`"):
        from_dict(BASE | {"data": data}).load_data()
    assert from_dict(BASE | {"data": data | {"split_by": "time"}}).load_data().time_split.gap == 8


@pytest.mark.parametrize(
    ("columns", "keys", "key"),
    [
        ({"date": DAYS, "site": np.arange(100) // 25}, {"client": "site"}, "test_rows"),
        ({"date": [None, *DAYS[1:]]}, {}, "time"),
        ({"date": [f"{1 + row % 12:02}/{1 + row // 12:02}/2024" for row in range(100)]}, {}, "time"),
    ],
    ids=["future", "gap", "day or month"],
)
def test_a_found_column_gets_the_checks_of_a_named_one(columns, keys, key, rng):
    rows = columns | {"x": rng.normal(size=100), "y": np.arange(100) % 2}
    with pytest.raises(ScenarioError, match=rf"data\.{key}: ") as named:
        load(rows, time="date", **keys)
    with pytest.raises(ScenarioError, match="split_by: random") as found:
        load(rows, **keys)
    assert str(named.value) in str(found.value)
    assert load(rows, split_by="random", **keys).time_split is None


def test_two_columns_of_dates_need_a_key(rng):
    rows = {"born": DAYS[::-1], "seen": DAYS, "x": rng.normal(size=100), "y": np.arange(100) % 2}
    with pytest.raises(ScenarioError, match=r"data\.time: .*'born' and 'seen'"):
        load(rows)
    assert load(rows, time="seen").test.x[:, 0] == pytest.approx(rows["x"][80:])


def test_windows_are_not_cut_across_dates_that_start_again(rng):
    rows = {"date": np.tile(DAYS, 2), "x": rng.normal(size=200), "y": rng.normal(size=200)}
    with pytest.raises(ScenarioError, match=r"data\.time"):
        load(rows, window=3)
    assert load(rows, window=3, split_by="time").input_shape == (3, 1)


def test_long_ids_in_a_frame_predict_without_a_warning(rng, caplog):
    rows = pd.DataFrame({"item": 2**60 + rng.integers(30, size=600), "y": rng.normal(size=600)})
    run = fedsim.run(describe(rows, ids="item"), out="run")
    assert np.array_equal(run.predict(rows).prediction, run.predict("t.csv").prediction)
    assert "tell apart" not in caplog.text
    run.predict(rows.astype(float))
    assert "tell apart" in caplog.text


@pytest.mark.parametrize(("devices", "is_refused"), [(["1", "2", "NA"], True), (["DE", "FR", "NA"], False)])
def test_logs_and_tables_know_the_same_missing_ids(devices, is_refused, rng):
    times = pd.date_range("2024-03-13", periods=60, freq="h")
    pd.DataFrame({"device": devices * 20, "time": times}).to_csv("log.csv", index=False)
    trace = {"kind": "trace", "file": "log.csv", "timeout_s": 1800, "round_s": 3600, "assign": "random"}
    rows = {"x": rng.normal(size=60), "y": np.arange(60) % 2}
    traced = describe(rows) | {"participation": trace}
    if not is_refused:
        build_experiment(from_dict(traced))
        assert load(rows | {"site": devices * 20}, client="site").num_clients == 3
        return
    with pytest.raises(ScenarioError, match=r"'NA'.*missing.*line 4"):
        build_experiment(from_dict(traced))
    build_experiment(from_stored_dict(traced, "."), is_stored=True)
    with pytest.raises(ScenarioError, match=r"data\.client.*missing"):
        load(rows | {"site": devices * 20}, client="site")


def test_a_numeric_id_is_no_quantity(rng):
    rows = {"product_id": 100 + rng.integers(40, size=400), "paid": rng.integers(9, size=400), "y": rng.random(400)}
    assert load(rows).name_inputs() == load(rows, features="all").name_inputs() == ["paid"]
    assert load(rows, features=["product_id"]).x.min() == 100
    assert load(rows, ids="product_id").x[:, 0].max() == 40


def test_the_advised_code_blanks_only_its_own_column_and_imputing_says_how_much(rng, caplog):
    kelvin = np.where(np.arange(500) % 100, rng.normal(282, 8, 500), 0)
    rain = np.where(rng.random(500) < 0.2, rng.uniform(1, 3, 500), 0)
    rows = {"deg. K": kelvin, "rain": rain, "y": rain + 0.5}
    with pytest.raises(ScenarioError) as error:
        load(rows, missing="impute")
    advice = yaml.safe_load(re.search("`(missing_values: [^`]+)`", str(error.value))[1])
    data = load(rows, missing="impute", **advice)
    assert data.x[:, 0].min() > 200
    assert data.x[:, 1] == pytest.approx(rain)
    assert re.search(r"data\.missing: note: .*\b5 cells.*1% of 'deg\. K'", caplog.text)
    assert load(rows, missing_values={"deg*": []}).x[:, 0].min() == 0
    with pytest.raises(ScenarioError, match=r"data\.missing_values: .*'rian'"):
        load(rows, missing_values={"rian": [0]})


def test_an_open_ended_category_is_refused_with_the_key_that_reads_it(rng):
    rows = {"x": rng.normal(size=100), "rooms": ["1", "2", "3", "4+"] * 25, "y": np.arange(100) % 2}
    with pytest.raises(ScenarioError, match="`features: all`"):
        load(rows)
    assert load(rows, features="all").encodings[1].categories == ("1", "2", "3", "4+")


@pytest.mark.parametrize("keys", [{}, {"encoding": "cp1252"}])
def test_a_file_with_the_mark_of_utf_16_is_offered_that_encoding(keys, rng):
    scenario = describe({}, **keys)
    pd.DataFrame({"x": rng.normal(size=20), "y": np.arange(20) % 2}).to_csv("t.csv", index=False, encoding="utf-16")
    with pytest.raises(ScenarioError, match=r"data\.encoding: .*such as utf-16,"):
        from_dict(scenario)


@pytest.mark.parametrize("name", ["day", None])
@pytest.mark.parametrize("path", ["parts/a.parquet", "parts"])
def test_dates_in_the_index_of_a_parquet_file_need_a_key(name, path, rng, tmp_path):
    (tmp_path / "parts").mkdir()
    frame = pd.DataFrame({"x": np.arange(100.0), "y": rng.integers(0, 2, 100)}, DAYS.rename(name))
    frame.to_parquet("parts/a.parquet")
    data = {"dataset": "table", "path": path, "label": "y", "features": ["x"]} | (
        {} if path == "parts" else {"clients": 4}
    )
    with pytest.raises(ScenarioError, match=r"data\.split_by: .*index holds dates"):
        from_dict(BASE | {"data": data}).load_data()
    latest = from_dict(BASE | {"data": data | ({"time": name} if name else {"split_by": "time"})}).load_data()
    assert sorted(latest.test.x[:, 0]) == list(range(80, 100))
    drawn = from_dict(BASE | {"data": data | {"split_by": "random"}}).load_data()
    stored, _ = from_stored_dict(BASE | {"data": data}, ".").read_data()
    assert stored.test.x.tolist() == drawn.test.x.tolist()
