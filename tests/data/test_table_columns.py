"""Features, labels and clients of a table: encoding, missing values, warnings, and what a run stores."""

from __future__ import annotations

import json
import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.cli.scenario.validate import validate
from fedsim.core import ScenarioError
from fedsim.data.reading.table_columns import MAX_CATEGORIES
from fedsim.data.reading.table_parsing import parse_table
from fedsim.data.table import Table
from fedsim.scenario import from_dict

SCENARIO = {
    "name": "table",
    "seed": 1,
    "rounds": 2,
    "model": {"name": "linear"},
    "client": {"lr": 0.1, "local_steps": 2, "batch_size": 16},
    "engine": {"kind": "serial"},
}
X = [0.5, 1.5, 4.0, 2.5] * 5


def list_used_columns(config, folder):
    table = parse_table(config, folder)
    return tuple(feature.name for feature in table.features), table.dropped_columns


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(name: str = "t.csv", **columns: Any) -> None:
    rows = [columns, *zip(*columns.values(), strict=True)]
    Path(name).write_text("".join(",".join(map(str, row)) + "\n" for row in rows), encoding="utf-8")


def table(**options: Any) -> Table:
    return Table(**{"path": "t.csv", "label": "y", "clients": None if "client" in options else 2} | options)


def warnings_of(config: Table, key: str) -> str:
    return "\n".join(text for found, text in config.find_warnings_in(".", 1) if found == key)


def error_keys(config: Table) -> list[str]:
    return [key for key, _ in config.find_problems_in(".")]


def test_validate_and_run_name_the_dropped_columns(capsys: pytest.CaptureFixture[str]) -> None:
    from fedsim.cli.run.run import run

    write(x=X, smoker=["yes", "no"] * 10, y=[0, 1] * 10)
    data = {"dataset": "table", "path": "t.csv", "label": "y", "clients": 2}
    Path("s.yaml").write_text(json.dumps(SCENARIO | {"data": data}))
    for command in (lambda: validate(["s.yaml"]), lambda: run("s.yaml")):
        command()
        assert "smoker" in capsys.readouterr().err
    assert table().load(1).input_shape == (1,)
    assert not warnings_of(table(features=("x",)), "features")


def test_a_run_names_the_dropped_columns_of_a_frame(caplog: pytest.LogCaptureFixture) -> None:
    frame = pd.DataFrame({"x": X, "habit": pd.Categorical(["yes", "no"] * 10), "y": [0, 1] * 10})
    fedsim.run(SCENARIO | {"data": {"dataset": [frame, frame]}}, out="run")
    assert caplog.text.count("habit") == 1


@pytest.mark.parametrize("features", ["all", ("x", "color")])
def test_text_columns_are_one_hot_encoded(features: Any) -> None:
    write(x=X, color=["red", " None", "red ", "NA"] * 5, y=[0, 1] * 10)
    x = table(features=features).load(1).x
    assert x[:4].tolist() == [[0.5, 0, 0, 1], [1.5, 0, 1, 0], [4, 0, 0, 1], [2.5, 1, 0, 0]]


def test_missing_values_stop_the_run_or_are_dropped_or_imputed() -> None:
    write(x=["", "?", "NA", *range(17)], color=["b", "b", "b", "?", "", *"aaa", *"b" * 12], y=[0, 1] * 9 + [0, ""])
    assert error_keys(table(features="all")) == ["label"]
    dropped = table(features=("x", "color"), missing="drop")
    assert dropped.load(1).x[:, 0].tolist() == list(range(2, 16))
    assert "6 of 20" in warnings_of(dropped, "missing")
    data = table(features=("x", "color"), missing="impute").load(1)
    median = np.median([row - 3 for row in data.order if row >= 3])
    assert data.x[:5].tolist() == [[median, 0, 1]] * 3 + [[0, 0, 1], [1, 0, 1]]
    assert len(data.y) == 19


def test_the_test_file_does_not_affect_encoding_or_imputation() -> None:
    write(x=[1, 2, 9, ""], color="abab", y="nnpp")
    write("test.csv", y="npq", color=["a", "c", ""], x=["", 1000, 1000])
    config = table(features="all", missing="impute", test_path="test.csv")
    data = config.load(1)
    assert data.x.tolist() == [[1, 1, 0], [2, 0, 1], [9, 1, 0], [2, 0, 1]]
    assert data.test.x.tolist() == [[2, 1, 0], [1000, 0, 0], [1000, 1, 0]]
    assert data.values[data.test.y].tolist() == ["n", "p", "q"]
    assert "'q'" in warnings_of(config, "label")
    write("test.csv", y="np", x=[1, 2])
    assert error_keys(config) == ["test_path"]


def test_held_out_rows_do_not_affect_the_encoding() -> None:
    write(x=X, code=[f"c{k:02}" for k in range(20)], y=[0, 1] * 10)
    data = table(features=("x", "code"), test_per_client=0.25).load(1)
    assert data.describe_preprocessing()["features"][1]["categories"] == tuple(f"c{k:02}" for k in sorted(data.order))
    assert len(data.order) == 12


def test_files_in_the_layout_of_the_adult_dataset() -> None:
    Path("adult.data").write_text("39, State-gov, <=50K\n50, ?, >50K\n38, Private, <=50K\n53, Private, >50K\n\n")
    Path("adult.test").write_text("|1x3 Cross validator\n25, Private, <=50K.\n44, ?, >50K.\n")
    assert "data.columns" in dict(table(path="adult.data").find_problems_in("."))["label"]
    assert error_keys(table(path="adult.data", columns=("age", "y"))) == ["columns"]
    options = {"columns": ("age", "work", "y"), "features": "all", "missing": "impute"}
    config = table(path="adult.data", test_path="adult.test", **options)
    assert "final period" in warnings_of(config, "rename_labels")
    merged = replace(config, rename_labels={">50K.": ">50K", "<=50K.": "<=50K"})
    assert [key for key, _ in merged.find_warnings_in(".", 1)] == ["test_path"]  # Its first line is skipped.
    data = pickle.loads(pickle.dumps(merged)).load(1)
    assert (data.y.tolist(), data.test.y.tolist(), data.input_shape) == ([0, 1, 0, 1], [0, 1], (3,))


def test_numeric_labels_keep_their_order_and_can_be_merged() -> None:
    write(x=X, y=[10, 2, "02", 1] * 5)
    assert table().load(1).values.tolist() == [1, 2, 10]
    data = {"dataset": "table", "path": "t.csv", "label": "y", "clients": 2, "rename_labels": {"2": 1, "7": 1}}
    scenario = from_dict(SCENARIO | {"data": data})
    assert scenario.load_data().values.tolist() == [1, 10]
    assert "'7'" in warnings_of(scenario.data, "rename_labels")


@pytest.mark.parametrize(
    ("labels", "loss", "classes"),
    [
        ([0.0, 1.0] * 10, None, 2),
        ([0.0, 1.0] * 10, "mse", 0),
        (np.arange(20.0), None, 0),
        (np.arange(20.0), "cross_entropy", 20),
    ],
)
def test_whole_labels_with_a_decimal_point(labels: Any, loss: str | None, classes: int) -> None:
    write(x=X, y=labels)
    data = {"dataset": "table", "path": "t.csv", "label": "y", "clients": 2}
    task = {} if loss is None else {"task": {"loss": loss}}
    assert from_dict(SCENARIO | {"data": data} | task).load_data().num_classes == classes


@pytest.mark.parametrize(
    ("written", "ids"),
    [
        (["10", "2", "2.0", "02"], ("2", "10")),
        (["1.1", "1.10", "10.5", "2.5"], ("1.1", "1.10", "2.5", "10.5")),
        (["NA", "None", "EU", "NA "], ("EU", "NA", "None")),
        (["Süd", "Su\u0308d", " Süd", "Ost"], ("Ost", "Süd")),
        ([2**60, 2**60 + 1, 7, 7], ("7", str(2**60), str(2**60 + 1))),
    ],
)
def test_client_ids(written: list[Any], ids: tuple[str, ...]) -> None:
    write(x=X, site=written * 5, y=[0, 1] * 10)
    data = table(client="site").load(1)
    assert (data.client_ids, data.num_clients) == (ids, len(ids))
    assert not warnings_of(table(client="site"), "client")


def test_text_labels_are_compared_as_written() -> None:
    write(x=X, y=["None", "NA", "Mild ", "mild"] * 5)
    assert table(rename_labels={}).load(1).values.tolist() == ["Mild", "NA", "None", "mild"]
    assert "'Mild' and 'mild'" in dict(table(rename_labels={"NA": "NA"}).find_problems_in("."))["rename_labels"]


@pytest.mark.parametrize("labels", [[f"name {k}" for k in range(20)], [*np.arange(19) / 7, "#DIV/0!"]])
def test_a_text_label_with_as_many_values_as_rows_is_rejected(labels: list[Any]) -> None:
    write(x=X, y=labels)
    assert error_keys(table()) == ["label"]


def test_row_ids_and_one_hot_targets_are_left_out_unless_they_are_named(caplog) -> None:
    classes = np.eye(3, dtype=int)[np.arange(20) % 3].T
    write(x=X, n=range(1, 21), UserId=np.arange(20) * 7, y=classes[0], y_b=classes[1], y_c=classes[2])
    for features in (None, "all", ("*",)):
        assert list_used_columns(table(features=features), ".")[0] == ("x",)
    data = {"dataset": "table", "path": "t.csv", "label": "y", "clients": 2}
    from_dict(SCENARIO | {"data": data}).load_data()
    assert all(repr(name) in caplog.text for name in ("n", "UserId", "y_b", "y_c"))
    caplog.clear()
    named = ("x", "n", "UserId", "y_b", "y_c")
    assert from_dict(SCENARIO | {"data": data | {"features": named}}).load_data().input_shape == (5,)
    assert not caplog.text


def test_one_hot_arrays_need_a_loss() -> None:
    np.savez("d.npz", x=np.array(X), y=np.eye(3)[np.arange(20) % 3])
    with pytest.raises(ScenarioError, match="one-hot"):
        fedsim.run(SCENARIO | {"data": {"dataset": "npz", "path": "d.npz", "clients": 2}}, out="run")


def test_codes_that_mix_numbers_and_text_are_a_text_column() -> None:
    write(x=X, ticket=[f"PC {k}" if k % 4 == 0 else k for k in range(20)], y=[0, 1] * 10)
    assert "ticket" in warnings_of(table(), "features")
    write(x=X, doors=[2, 3, 4, "5more"] * 5, y=[0, 1] * 10)
    assert error_keys(table()) == ["path"]
    assert table(features="all").load(1).input_shape == (5,)


@pytest.mark.parametrize(("count", "keys"), [(MAX_CATEGORIES, []), (MAX_CATEGORIES + 1, ["features.0"])])
def test_the_number_of_categories_is_limited(count: int, keys: list[str]) -> None:
    write(code=[f"c{k}" for k in range(count)], y=np.arange(count) % 2)
    assert error_keys(table(features=("code",))) == keys


@pytest.mark.slow
def test_a_table_with_gaps_and_text_comes_within_two_points_of_scikit_learn() -> None:
    from sklearn.compose import make_column_transformer
    from sklearn.impute import SimpleImputer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    rng, rows = np.random.default_rng(0), 3000
    age, income = rng.normal(45, 12, rows).round(1), rng.lognormal(10, 0.5, rows).round()
    region, smoker = rng.integers(0, 5, rows), rng.random(rows) < 0.3
    score = (age - 45) / 12 - np.log(income / 22000) + 3 * smoker + np.array([-2, -1, 0, 0, 1])[region]
    frame = pd.DataFrame({"age": age, "income": income, "region": np.array(list("NESWC"))[region]})
    frame = frame.assign(smoker=np.where(smoker, "yes", "no")).mask(rng.random((rows, 4)) < 0.08)
    frame["y"] = np.where(score + rng.logistic(0, 0.7, rows) > 0.5, "high", "low")
    train, test = frame[:2000], frame[2000:]
    train.to_csv("t.csv", index=False, sep=";", decimal=",", na_rep="?")
    test.to_csv("test.csv", index=False)

    columns = make_column_transformer(
        (make_pipeline(SimpleImputer(strategy="median"), StandardScaler()), ["age", "income"]),
        (make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder()), ["region", "smoker"]),
    )
    reference = make_pipeline(columns, LogisticRegression()).fit(train, train["y"])
    data = {"dataset": "table", "path": "t.csv", "test_path": "test.csv", "label": "y", "clients": 5}
    data |= {"features": "all", "missing": "impute", "normalise": "channel"}
    client = {"lr": 0.1, "local_steps": 10, "batch_size": 32}
    run = fedsim.run(SCENARIO | {"data": data, "rounds": 20, "client": client}, out="run")
    accuracy = reference.score(test, test["y"])
    assert accuracy > 0.75
    assert abs(run.final["test_accuracy"] - accuracy) < 0.02

    # The stored preprocessing is enough to apply the stored model to the raw rows.
    stored = json.loads(Path("run/preprocessing.json").read_text())
    inputs = []
    for feature in stored["features"]:
        values = test[feature["column"]].fillna(feature["fill"]).to_numpy()
        inputs += [values == one for one in feature["categories"]] if feature["categories"] else [values]
    x = (np.array(inputs, float).T / stored["divide_by"] - stored["mean"]) / stored["std"]
    with np.load("run/params.npz") as params:
        weight, bias = sorted(params.values(), key=lambda array: -array.ndim)
    predicted = np.array(stored["classes"])[(x @ weight.T + bias).argmax(axis=1)]
    assert (predicted == test["y"]).mean() == pytest.approx(run.final["test_accuracy"])


def test_an_untrained_test_label_warns_as_a_class_but_not_as_a_regression_target() -> None:
    write(x=X * 5, y=[3000 + 25 * (k % 30) for k in range(100)])
    write("test.csv", x=[1.5], y=[3010])
    config = table(test_path="test.csv")
    assert "3010" in warnings_of(config, "label")
    assert not list(config.find_warnings_in(".", 1, "numbers"))
    write(x=X * 5, y=[k % 30 for k in range(100)])
    assert not warnings_of(table(), "label")


def test_the_label_na_needs_a_decision() -> None:
    write(x=X, y=["male", "female", "NA", "female"] * 5)
    assert error_keys(table()) == ["rename_labels"]
    assert table(rename_labels={"NA": "NA"}).load(1).num_classes == 3
    assert table(rename_labels={"NA": ""}, missing="drop").load(1).num_classes == 2


def test_na_is_a_client_among_ids_that_are_not_whole_numbers() -> None:
    write(x=X, y=[0, 1] * 10, site=["NA", "1.10", "None", "1.1"] * 5)
    assert table(client="site").load(1).client_ids == ("1.1", "1.10", "NA", "None")
