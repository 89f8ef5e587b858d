"""Under default settings, no test score is above chance on labels that nothing can predict."""

import numpy as np
import pandas as pd
import pytest

import fedsim

MEMORIZING = {
    "name": "noise",
    "rounds": 5,
    "model": {"name": "mlp", "hidden": [64]},
    "client": {"local_steps": 40, "batch_size": 64, "lr": 0.3},
    "engine": {"kind": "serial", "nodes": 1},
}


def train(data, rng, **keys):
    return fedsim.run(MEMORIZING | {"data": {"clients": 2} | data, "seed": int(rng.integers(1000))}, **keys)


def save_table(frame):
    frame.to_csv("table.csv", index=False)
    return {"dataset": "table", "path": "table.csv", "label": "y", "normalise": "channel"}


def save_arrays(x, y):
    np.savez("arrays.npz", x=x.astype(np.float32), y=y)
    return {"dataset": "npz", "path": "arrays.npz"}


def draw_noise(rng):
    return rng.normal(size=(400, 40)), rng.integers(2, size=400)


def draw_recording(rng):
    """Each of 300 stretches has a label of its own, and readings that identify it."""
    length = rng.integers(8, 12)
    readings = rng.normal(size=(300, 24)).repeat(length, axis=0)
    return readings + 0.05 * rng.normal(size=readings.shape), rng.integers(2, size=300).repeat(length)


# Each task returns its score, and the number of independent labels on which that rests.
def sorted_by_id(rng, save=save_table):
    name, step = [("id", 7), ("patient", 1), ("RecordID", 3), ("case_number", 2)][rng.integers(4)]
    ids = rng.integers(1000) + step * np.arange(400)
    frame = pd.DataFrame({name: ids, "noise": rng.normal(size=400), "y": np.sort(rng.integers(2, size=400))})
    return train(save(frame), rng).final["test_accuracy"], 80


def pass_frame(frame):
    return {"dataset": frame, "normalise": "channel"}


def frame_sorted_by_id(rng):
    return sorted_by_id(rng, pass_frame)


def one_hot(rng):
    y = rng.integers(2, size=400)
    kinds = np.eye(3, dtype=int)[np.where(y, 0, rng.integers(1, 3, size=400))]
    frame = pd.DataFrame(kinds, columns=["y", "b", "c"]).assign(noise=rng.normal(size=400))
    return train(save_table(frame), rng).final["test_accuracy"], 80


def dated_rows(rng, save=save_table):
    readings, y = draw_recording(rng)
    frame = pd.DataFrame(readings.round(3)).add_prefix("s").assign(y=y, date=pd.date_range("2010", periods=len(y)))
    return train(save(frame), rng).final["test_accuracy"], 60


def dated_frame(rng):
    return dated_rows(rng, lambda frame: pass_frame(frame.set_index("date") if rng.integers(2) else frame))


def windows(rng):
    readings, y = draw_recording(rng)
    x = np.stack([readings[start : start + 3] for start in range(len(y) - 2)])
    return train(save_arrays(x, y[1:-1]) | {"layout": "series"}, rng).final["test_accuracy"], 60


def personal_models(rng):
    run = train(save_arrays(*draw_noise(rng)), rng, personal={"method": "local"}, evaluate={"clients": "all"})
    return run.final["personal_accuracy_mean"], 64


def compared_personal_models(rng):
    scenario = MEMORIZING | {"data": save_arrays(*draw_noise(rng)) | {"clients": 2}, "evaluate": {"clients": "all"}}
    entries = [{"name": "alone", "personal": {"method": "local"}}]
    return fedsim.compare(scenario, entries, 1, parallel=1).table.personal_accuracy_mean.max(), 64


def warm_start(rng):
    data = save_arrays(*draw_noise(rng))
    source = train(data, rng)
    return train(data, rng, rounds=1, client__lr=0.01, model__init=str(source.folder)).final["test_accuracy"], 80


TASKS = [
    sorted_by_id,
    frame_sorted_by_id,
    one_hot,
    dated_rows,
    windows,
    personal_models,
    warm_start,
    dated_frame,
    compared_personal_models,
]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 5))])
@pytest.mark.parametrize("task", TASKS)
@pytest.mark.usefixtures("quick_studies")
def test_no_score_is_above_chance(task, seed):
    accuracy, count = task(np.random.default_rng([seed, TASKS.index(task)]))
    assert accuracy < 0.5 + 3.5 * np.sqrt(0.25 / count)
