"""A frame gets the same protection as a file, and a row ID is found in its usual forms."""

import numpy as np
import pandas as pd
import pytest

from fedsim.core import ScenarioError
from fedsim.scenario import from_dict

RNG = np.random.default_rng(0)
ROWS = pd.DataFrame({"a": RNG.normal(size=200), "y": RNG.integers(2, size=200)})
DATES = pd.date_range("2020", periods=200)


def load(dataset, **keys):
    return from_dict({"name": "s", "rounds": 1, "model": "linear", "data": {"dataset": dataset, **keys}}).load_data()


DATED = {
    "dates": ROWS.assign(day=DATES),
    "texts": ROWS.assign(day=DATES.strftime("%d/%m/%Y")),
    "months": ROWS.assign(day=DATES.strftime("%b %d %Y")),
    "index": ROWS.set_index(DATES),
    "periods": ROWS.set_index(DATES.to_period()),
}


@pytest.mark.parametrize("frame", DATED.values(), ids=DATED)
def test_a_dated_frame_is_tested_on_its_latest_rows(frame, caplog):
    assert load(frame, clients=2, split_by="random").time_split is None
    assert "note" not in caplog.text
    for data in load(frame, clients=2), load((frame.drop(columns="y"), frame.y), clients=2):
        assert data.test.x[:, 0] == pytest.approx(ROWS.a[160:])
    for rows in frame.sample(frac=1, random_state=0), frame[::-1]:
        assert load(rows, clients=2).test.x[:, 0] == pytest.approx(ROWS.a[160:])


def test_each_client_of_a_dated_frame_is_tested_on_its_latest_rows():
    frame = ROWS.assign(day=np.tile(DATES[:100], 2), site=np.repeat(["b", "a"], 100))
    for data in load(frame, client="site"), load([frame[100:], frame[:100]]):
        assert sorted(data.test.x[:, 0]) == pytest.approx(sorted([*ROWS.a[80:100], *ROWS.a[180:]]))


@pytest.mark.parametrize("form", ["arrays", "npz", "series"])
def test_a_column_that_float32_would_blur_is_refused_before_it_is_scaled(form, tmp_path):
    def describe(offset):
        frame = ROWS.assign(a=offset + 30 * ROWS.a)
        x = frame[["a"]].to_numpy()
        np.savez(tmp_path / "rows.npz", x=x, y=frame.y)
        dataset, keys = {
            "arrays": ((x, frame.y), {}),
            "npz": ("npz", {"path": str(tmp_path / "rows.npz")}),
            "series": ((np.stack([x, x - offset], 2), frame.y), {"layout": "series"}),
        }[form]
        data = {"dataset": dataset, "clients": 2, "normalise": "channel", **keys}
        return from_dict({"name": "s", "rounds": 1, "model": "linear", "data": data})

    with pytest.raises(ScenarioError, match=r"data\.normali[sz]e"):
        describe(1e8).load_data()
    data, ambiguities = describe(1e8).read_data()
    assert (data.x.dtype, [key for key, _ in ambiguities]) == (np.float32, ["normalise"])
    assert describe(1e6).load_data().x.flat[0] == np.float32(1e6 + 30 * ROWS.a[0])


def test_a_frames_column_is_scaled_before_float32_blurs_it():
    data = load(ROWS.assign(a=1e8 + 30 * ROWS.a), clients=2, normalise="channel")
    assert np.corrcoef(data.x[:, 0], ROWS.a)[0, 1] > 1 - 1e-9


def test_a_long_id_is_left_out_and_not_refused():
    assert load(ROWS.assign(row_id=10**8 + np.arange(200)), clients=2, normalise="channel").x.shape[1] == 1


def test_a_code_for_missing_readings_is_refused():
    frame = ROWS.assign(a=np.where(np.arange(200) % 20, ROWS.a, -9999))
    with pytest.raises(ScenarioError, match="-9999"):
        load(frame, clients=2)
    assert load(frame, clients=2, missing_values=[]).x.min() == -9999


def test_a_test_label_in_another_spelling_is_read_as_in_a_file():
    frame = ROWS.assign(y=np.where(ROWS.y, ">50K", "<=50K"))
    assert load((frame, frame.assign(y=frame.y + ".")), clients=2).test.y.tolist() == ROWS.y.tolist()
    with pytest.raises(ScenarioError, match="50k"):
        load((frame, frame.assign(y=frame.y.str.lower())), clients=2)


@pytest.mark.parametrize(
    ("name", "ids"),
    [
        ("id", 100_000_000 + np.arange(200)),
        ("userid", 3 * np.arange(200)),
        ("ID_patient", 3 * np.arange(200)),
        ("Sample Number", 3 * np.arange(200)),
    ],
)
def test_row_ids(name, ids):
    frame = ROWS.assign(**{name: ids, "amount_paid": 3 * np.arange(200)})
    frame.to_csv("t.csv", index=False)
    assert load(frame, clients=2).input_shape == load("table", path="t.csv", label="y", clients=2).input_shape == (2,)


def test_a_row_id_with_a_gap():
    ROWS.assign(id=[np.nan, *range(199)]).to_csv("t.csv", index=False)
    assert load("table", path="t.csv", label="y", clients=2, missing="impute").input_shape == (1,)
