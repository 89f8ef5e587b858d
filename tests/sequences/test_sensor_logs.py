"""Logs with repeated times, recordings, gaps, codes and units, against pandas."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedsim.core import ScenarioError
from fedsim.scenario import find_warnings, load
from fedsim.tabular import cells
from tests.sequences.helpers import scenario
from tests.sequences.test_table_windows import LOG, SHIPPED, contents, cut, examples_of, make_log, split_end

READINGS = ["load", "volts"]
IMPUTE = LOG | {"missing": "impute"}


def save(log):
    log.to_csv("log.csv", index=False)


def warned(keys):
    return "\n".join(map(str, find_warnings(scenario(keys))))


def make_plants(seed, gaps):
    """Three clients with two machines each, which run at the same times."""
    rng = np.random.default_rng(seed)
    machines = [make_log(rng.integers(70, 110, 3), seed + k).assign(machine=k) for k in range(2)]
    log = pd.concat(machines, ignore_index=True)
    is_gap = rng.random((len(log), 2)) < gaps
    is_gap[log.groupby(["meter", "machine"]).cumcount() < 2] = gaps > 0
    log[READINGS] = log[READINGS].mask(is_gap)
    save(log.sample(frac=1, random_state=seed))
    return log


@pytest.mark.parametrize("how", ["first", "last", "mean"])
def test_repeated_times_are_resolved_as_in_pandas(how):
    log = make_log()
    repeats = log.iloc[[0, 50, 50, 269]].assign(load=[0.1, 0.2, 0.7, 0.4], volts=[229.3, 231.1, 230.7, 228.9])
    log = pd.concat([log, repeats])
    save(log.groupby(["meter", "time"], as_index=False).agg(how))
    expected = contents(LOG)
    save(log)
    assert contents(LOG | {"repeated_times": how}) == expected
    assert not warned(LOG | {"repeated_times": how})
    with pytest.raises(ScenarioError, match=r"data.time.* 4 of 274 .*data.repeated_times"):
        scenario(LOG)


def test_classes_are_not_averaged_and_merged_devices_get_a_warning():
    log = make_log([100], breaks=0).assign(load=np.arange(100) % 2)
    save(pd.concat([log, log.assign(load=1)]))
    keys = LOG | {"repeated_times": "mean"}
    assert set(scenario(keys).load_data().test.y) == {0, 1}
    assert set(scenario(keys, task={"loss": "mse"}).load_data().test.y) == {0.5, 1}
    assert "data.recording" in warned(keys)


@pytest.mark.parametrize("validation", [None, 0.25])
@pytest.mark.parametrize(("seed", "gaps"), [(0, 0), (1, 0.1), (2, 0.3)])
def test_recordings_are_split_filled_and_cut_as_in_pandas(seed, gaps, validation):
    log = make_plants(seed, gaps)
    shape = {"stride": 1 + seed, "horizon": 1 + seed}
    data = scenario(
        IMPUTE | shape | {"recording": "machine", "test_rows": "per_client"}, validation=validation
    ).load_data()
    for client, (_, rows) in enumerate(log.groupby("meter")):
        parts = [split_end(machine, 0.2) for _, machine in rows.groupby("machine")]
        parts = [split_end(training, validation) for training, _ in parts] if validation else parts
        medians = pd.concat(training for training, _ in parts)[READINGS].astype(np.float32).median()
        filled = rows.groupby("machine")[READINGS].ffill().fillna(medians).add_prefix("x")
        for side, actual in enumerate([data, data.own_test]):
            windows = [cut(part[side].join(filled), features=filled.columns, **shape) for part in parts]
            x, y = map(np.concatenate, zip(*windows, strict=True))
            np.testing.assert_equal(examples_of(actual, client), (x[~np.isnan(y)], y[~np.isnan(y)]))
    assert data.details["last_value"]["mae"] == pytest.approx(np.abs(data.test.x[:][:, -1, 0] - data.test.y).mean())


@pytest.mark.parametrize("seed", range(8))
def test_test_rows_change_no_training_example(seed):
    rng = np.random.default_rng(seed)
    log = make_plants(seed, 0.3)
    log["state"] = rng.choice(["on", "off", ""], len(log))
    keys = IMPUTE | {"recording": "machine", "scale_label": True, "features": [*READINGS, "state"]}
    keys |= {"normalise": str(rng.choice(["client", "channel"])), "gap": int(rng.integers(3)), "missing_values": []}
    groups = ["meter", "machine"]
    if seed % 2:
        # The second client's rows follow the first one's test rows, and begin with a gap.
        log, groups = log[:200].assign(time=range(200)), np.arange(200) // 100
        log.loc[100, READINGS] = np.nan
        keys |= {"client": None, "clients": 2, "recording": None, "test_rows": "per_client"}
    save(log)
    before = contents(keys)
    tested = pd.concat(split_end(rows, 0.2)[1] for _, rows in log.groupby(groups)).index
    log.loc[tested, READINGS] = rng.choice([np.nan, 500.5, -3.5], (len(tested), 2))
    log.loc[tested, "state"] = "new"
    save(log)
    after = contents(keys)
    assert after[:3] == before[:3]
    assert after[3] != before[3]


def test_a_gap_keeps_the_clients_scale():
    log = make_log((200, 200, 200))
    keys = IMPUTE | {"normalise": "client", "scale_label": True}
    log["volts"] = (log.volts + 1000 * (log.meter != "a")).mask(log.index % 50 == 9)
    log["load"] = log.load.mask(log.index % 50 == 20)
    save(log)
    saved = scenario(keys).load_data().describe_preprocessing()
    assert saved["std"][0][1] == pytest.approx(log.volts[:160].ffill().std(ddof=0), rel=1e-5)
    assert saved["label_scale"]["std"][0][0] == pytest.approx(log.load[:160].std(ddof=0))


def test_a_missing_class_is_an_input_but_no_target():
    save(make_log([60], breaks=0).assign(load=["", "up", "", "down", "down", ""] * 10))
    x, y = examples_of(scenario(IMPUTE | {"features": ["load"]}).load_data(), 0)
    assert x[0].argmax(1).tolist() == [0, 1, 1, 0]
    assert y.tolist() == [0, *[1, 0, 0] * 7]


def test_a_client_without_a_sensor_is_named():
    log = make_log()
    save(log.assign(volts=log.volts.mask(log.meter == "b")))
    assert "client 'b'" in warned(IMPUTE)
    np.testing.assert_allclose(examples_of(scenario(IMPUTE).load_data(), 1)[0][..., 1], log.volts[:96].median())


def test_numbered_clients_get_whole_recordings_and_short_ones_are_counted():
    make_log((100, 15, 50), breaks=0)
    keys = LOG | {"client": None, "clients": 2, "recording": "meter", "test_rows": "per_client"}
    assert scenario(keys).load_data().num_examples.tolist() == [76 + 8, 36]
    assert "data.recording" in warned(keys)
    assert len(scenario(keys | {"window": None, "features": None}).load_data().test) == 20 + 3 + 10


@pytest.mark.parametrize("more", [{}, {"test_path": "log.csv", "test_rows": "per_client"}])
def test_short_clients_can_be_dropped(more):
    log = make_log((100, 4, 80))
    keys = LOG | more | {"normalise": "channel", "short_clients": "drop"}
    assert "'b'" in warned(keys)
    assert scenario(keys).load_data().names_of_clients == ("a", "c")
    with pytest.raises(ScenarioError, match=r"data.short_clients"):
        scenario(keys | {"clients": 3}).load_data()
    with pytest.raises(ScenarioError, match=r"data.window"):
        scenario(keys | {"window": 200}).load_data()
    dropped = contents(keys)
    save(log[log.meter != "b"])
    assert dropped == contents(keys)


@pytest.mark.parametrize("code", [-9999, 999.9, "ERR"])
@pytest.mark.parametrize("missing", ["drop", "impute"])
def test_a_declared_code_equals_an_empty_cell(code, missing):
    log, keys = make_log().astype({"load": object, "volts": object}), LOG | {"missing": missing}
    log.loc[[7, 99, 200], READINGS] = None
    save(log)
    expected = contents(keys)
    log.to_csv("log.csv", index=False, na_rep=str(code))
    assert contents(keys | {"missing_values": [code]}) == expected
    if code != "ERR":
        with pytest.raises(ScenarioError, match=rf'missing_values: ."load": \[{code}\]'):
            contents(keys)
        assert "missing_values" not in warned(keys | {"missing_values": []}) + warned(keys | {"missing_values": [code]})


@pytest.mark.parametrize("fast_from", [0, 1 << 20])
@pytest.mark.parametrize("units", [",,V,kW", "-,-,-,-", "yyyy-mm-dd,-,[1/s],m3", "TS,,°C,%\n,,Avg,Smp"])
def test_a_row_of_units_is_skipped_with_a_warning(units, fast_from, monkeypatch):
    monkeypatch.setattr(cells, "MIN_FAST_CHARACTERS", fast_from)
    make_log()
    expected, path = contents(LOG), Path("log.csv")
    path.write_text(path.read_text().replace("\n", f"\n{units}\n", 1), encoding="utf-8")
    assert contents(LOG) == expected
    assert "units" in warned(LOG)


@pytest.mark.parametrize("has_header", [True, False])
def test_a_file_with_spaces_is_told_of_the_delimiter(has_header):
    log = make_log().assign(time=range(270))
    log.to_csv("log.csv", sep=" ", index=False, header=has_header)
    with pytest.raises(ScenarioError, match="delimiter:"):
        scenario(LOG | {"columns": [] if has_header else list(log)})


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"recording": "machine"}, "recording"),
        ({"recording": "time"}, "recording"),
        ({"time": ["time", "time"]}, "time"),
        ({"time": ["time", "load"]}, "time"),
        ({"time": None, "repeated_times": "mean"}, "repeated_times"),
        ({"window": None, "short_clients": "drop"}, "short_clients"),
    ],
)
def test_contradictions_are_refused(keys, key):
    make_log()
    with pytest.raises(ScenarioError, match=f"data.{key}"):
        scenario(LOG | keys)


def test_the_shipped_forecast_gets_no_warning():
    assert not list(find_warnings(load(SHIPPED / "forecast.yaml")))
