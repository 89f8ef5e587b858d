"""Migrations write the keys with which a run of release 0.13 keeps its split, its features and its task."""

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from fedsim.data.fingerprints import hash_rows
from fedsim.run_folder.formats.preprocessing import SeenExamples, write_preprocessing
from fedsim.run_folder.metadata import RunMetadata
from fedsim.run_folder.migrations.readings import has_same_frame_rows
from fedsim.scenario import from_dict
from fedsim.scenario.migrations.steps import migrate_scenario, read_stored_run

DAYS = pd.date_range("2024-01-13", periods=120)


@pytest.fixture
def stored(unpack):
    return read_stored_run(unpack("0.13") / "runs/sorted-duration")


def migrate(stored, record=None, **keys):
    if record is not None:
        (stored.folder / "preprocessing.json").write_text(json.dumps(stored.read_preprocessing() | record))
    scenario = stored.record["scenario"]
    return migrate_scenario(scenario | {"data": scenario["data"] | keys}, 12, stored)


def test_a_sorted_duration_still_splits_the_rows(stored):
    assert RunMetadata.read(stored.folder).scenario["data"]["split_by"] == "time"


@pytest.mark.parametrize(
    ("columns", "split_by"),
    [({"seen": DAYS}, "time"), ({"seen": np.random.default_rng(0).permutation(DAYS)}, "random"), ({}, None)],
)
def test_only_sorted_dates_split_the_rows(columns, split_by, stored):
    rows = pd.read_csv("data/visits.csv").drop(columns="time").assign(**columns)
    rows.to_csv("data/visits.csv", index=False)
    # The frozen run remembers where it was written, and that folder may still exist.
    stored.record["inputs"][0]["path"] = str(stored.folder.parents[1] / "data/visits.csv")
    assert migrate(stored)["data"]["split_by"] == split_by


def test_rows_of_one_time_keep_their_order(stored):
    assert migrate(stored, time="time")["data"]["repeated_times"] == "ordered"


def test_a_numeric_id_stays_a_feature(stored):
    assert migrate(stored, features=None)["data"]["features"] is None
    features = [{"column": name, "categories": None, "fill": None} for name in ("ward_id", "a")]
    assert migrate(stored, {"features": features}, features=None)["data"]["features"] == ["ward_id", "a"]


def test_many_classes_stay_classes_and_a_frames_floats_a_regression(stored):
    assert not migrate(stored).get("task")
    assert migrate(stored, {"classes": [*range(96, 311)]})["task"]["loss"]["kind"] == "cross_entropy"
    assert migrate(stored, {"classes": None, "label": None}, dataset="./f.py:load")["task"]["loss"]["kind"] == "mse"


def test_a_run_on_a_frame_continues_only_on_its_own_rows(stored):
    frame = pd.DataFrame({"a": np.arange(50) / 7, "y": np.arange(50) % 2})
    data = from_dict(
        {"name": "s", "rounds": 1, "model": "linear", "data": {"dataset": frame, "clients": 2}}
    ).load_data()
    trained = np.sort(hash_rows(frame[["a"]].to_numpy(np.float32))[data.order])
    write_preprocessing(
        stored.folder, stored.read_preprocessing() | {"label": None}, SeenExamples(trained, trained[:0])
    )
    assert has_same_frame_rows(stored, data)
    assert not has_same_frame_rows(stored, replace(data, order=np.arange(40)))
