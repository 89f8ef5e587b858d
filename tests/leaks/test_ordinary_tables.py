"""The checks for leaks refuse no ordinary table, and take no feature from it."""

import os
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn import datasets

from fedsim.cli import main
from fedsim.data.sources import get_catalog
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict


def assert_reads_as_it_is(data, features, caplog):
    loaded = build_experiment(
        from_dict({"name": "s", "rounds": 1, "model": "linear", "data": {"clients": 2} | data})
    ).data
    columns = [one.column for one in loaded.encodings]
    assert [*columns] == [*features]
    assert loaded.time_split is None
    assert "note:" not in caplog.text.replace("data.missing: note:", "")


@pytest.mark.parametrize("name", ["iris", "wine", "breast_cancer", "diabetes", "digits"])
def test_the_tables_of_scikit_learn(name, caplog):
    frame = getattr(datasets, f"load_{name}")(as_frame=True).frame.astype(
        {"target": float if name == "diabetes" else int}
    )
    features = frame.columns[:-1]
    for rows in (frame, frame.sort_values(features[2])):
        rows.to_csv("t.csv", index=False)
        assert_reads_as_it_is({"dataset": "table", "path": "t.csv", "label": "target"}, features, caplog)
        assert_reads_as_it_is({"dataset": rows, "label": "target"}, features, caplog)


@pytest.mark.full
@pytest.mark.parametrize("name", ["letter", "magic", "mushroom"])
def test_the_downloaded_tables(name, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("FEDSIM_DATA", str(tmp_path))
    assert main(["data", "get", name]) == 0
    source = get_catalog()[name]
    shutil.copy(source.folder / next(iter(source.files)), "t.csv")
    features = [f"c{number}" for number in range(pd.read_csv("t.csv").shape[1] - 1)]
    data = {"dataset": "table", "path": "t.csv", "columns": [*features, "y"], "label": "y", "features": "all"}
    assert_reads_as_it_is(data | {"missing": "impute"}, features, caplog)


@pytest.mark.full
@pytest.mark.needs("heart-disease")
@pytest.mark.parametrize("hospital", ["cleveland", "hungarian", "switzerland", "va"])
def test_the_heart_disease_files(hospital, caplog):
    shutil.copy(Path(os.environ["FEDSIM_TEST_HEART"], f"processed.{hospital}.data"), "t.csv")
    features = ["age", "sex", "cp", "trestbps", "chol", "fbs", "restecg"]
    features += ["thalach", "exang", "oldpeak", "slope", "ca", "thal"]
    data = {"dataset": "table", "path": "t.csv", "columns": [*features, "num"], "label": "num", "missing": "impute"}
    assert_reads_as_it_is(data, features, caplog)


def test_a_sorted_measurement_is_no_id(caplog):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(
        {
            "grams": np.sort(rng.choice(5000, 60, replace=False)),
            "price_index": np.sort(rng.choice(200, 60, replace=False)),
            "age": np.arange(20, 80),
            "rating": np.arange(60) // 12 + 1,
            "y": rng.integers(1, 6, size=60),
        }
    )
    frame.to_csv("t.csv", index=False)
    assert_reads_as_it_is({"dataset": "table", "path": "t.csv", "label": "y"}, frame.columns[:-1], caplog)
