"""`test_after` and `between` are read like the column that they refer to."""

from datetime import date, datetime, timedelta
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.scenario import dump, find_warnings, from_dict, load, override

TIMES = pd.Series(pd.date_range("2018-01-20", "2022-12-20", freq="11D"))
UNIX = (TIMES - pd.Timestamp(0)) // pd.Timedelta(1, "s")
COLUMNS = {
    "iso": (TIMES, None),
    "german": (TIMES.dt.strftime("%d.%m.%Y"), None),
    "digits": (TIMES.dt.strftime("%Y%m%d"), None),
    "seconds": (UNIX, None),
    "milliseconds": (UNIX * 10**3, "ms"),
    "nanoseconds": (UNIX * 10**9, "ns"),
}
WRITTEN = {
    "2020-01-01": [2020, "2020", np.int64(2020), np.datetime64("2020"), pd.Period("2020Q1")],
    "2020-11-01": ["2020-11", 202011, "November 2020", "11/2020", np.datetime64("2020-11"), pd.Period("2020-11")],
    "2021-03-25": [
        *("2021-03-25", 20210325, "25.03.2021", "25 Mar 2021", "2021-03-25T01:00+01:00"),
        *(date(2021, 3, 25), datetime(2021, 3, 25), np.datetime64("2021-03-25", "ns")),
        pd.Timestamp("2021-03-25 09:00", tz="Asia/Tokyo"),
    ],
}


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(times):
    rows = np.arange(len(times))
    pd.DataFrame({"user": 0, "time": times, "x": rows % 7, "y": rows + 0.5}).to_csv("events.csv", index=False)


def split_at(start, **keys):
    data = {"dataset": "table", "path": "events.csv", "client": "user", "time": "time", "label": "y"}
    return from_dict(
        {"name": "t", "rounds": 1, "model": "linear-regression", "data": data | keys | {"test_after": start}}
    )


def count_test_rows(start, **keys):
    return len(split_at(start, **keys).load_data().test)


def keep(between, **keys):
    trace = {"kind": "trace", "file": "events.csv", "timeout_s": 86_400, "round_s": 86_400, "between": between} | keys
    scenario = from_dict(
        {
            "name": "t",
            "rounds": 99,
            "model": "linear",
            "data": {"dataset": "digits", "clients": 1},
            "participation": trace,
        }
    )
    return scenario.participation.process(EnvironmentInfo(0, 1))


@pytest.mark.parametrize(
    "column",
    [
        "iso",
        "milliseconds",
        *(pytest.param(one, marks=pytest.mark.full) for one in ("german", "digits", "seconds", "nanoseconds")),
    ],
)
def test_every_form_gives_the_time_that_pandas_reads(column):
    times, unit = COLUMNS[column]
    save(times)
    for meant, forms in WRITTEN.items():
        for written in forms:
            assert count_test_rows(written) == (pd.Timestamp(meant) <= TIMES).sum(), written
            process = keep([written, 2022], time_unit=unit)
            expected = [(pd.Timestamp(time) - TIMES[0]).total_seconds() for time in (meant, "2022")]
            assert [process.begin_s, process.until_s] == pytest.approx(expected, abs=1e-5), written


@pytest.mark.parametrize("column", COLUMNS)
def test_a_value_of_the_column_is_that_time(column):
    times, unit = COLUMNS[column]
    save(times)
    assert count_test_rows(times[100]) == len(times) - 100
    assert len(keep(list(times[[100, 110]]), time_unit=unit).start_s) == 10


def test_distant_years_are_years_beside_unix_times():
    save(UNIX)
    years = keep([1980, 2100])
    dates = keep(["1980-01-01", "2100-01-01"])
    assert (years.begin_s, years.until_s) == (dates.begin_s, dates.until_s)


def test_a_year_in_data_from_before_1970_is_a_year():
    save([f"{year}-06-15" for year in range(1960, 2025)])
    assert count_test_rows(2020) == 5
    with pytest.raises(ScenarioError, match="test_after"):
        split_at(2020.5)


@pytest.mark.parametrize(
    ("times", "start", "count"),
    [
        (range(2000, 2025), 2020, 5),
        (range(0, 2100, 10), 2020, 8),
        (pd.to_datetime(range(0, 2100, 10), unit="s"), 2020, 8),
        (TIMES, 1_577_836_800, (TIMES >= "2020").sum()),
        (range(45_000, 45_400), "2024-01-01", 108),
        (range(45_000, 45_400), 2024, 108),
        (range(45_000, 45_400), 45_390, 10),
        ([f"{hour}:00" for hour in range(24)], "14:00", 10),
    ],
)
def test_the_column_decides_what_a_number_or_a_date_is(times, start, count):
    save(list(times))
    assert count_test_rows(start) == count


@pytest.mark.parametrize(
    ("times", "keys", "written", "readings"),
    [
        (TIMES, {}, "03/04/2020", ["2020-03-04", "2020-04-03"]),
        (UNIX, {}, "03/04/2020", ["2020-03-04", "2020-04-03"]),
        (TIMES.dt.strftime("%Y-%d-%m"), {"time_format": "%Y-%d-%m"}, "2020-03-04", ["2020-03-04", "2020-04-03"]),
        (UNIX.where(UNIX.index > 0, -(10**8)), {}, 2020, ["2020-01-01", "1970-01-01 00:33:40"]),
    ],
)
def test_two_readings_are_refused_with_both(times, keys, written, readings):
    save(times)
    for key, read in {
        "test_after": split_at,
        "between": lambda first, **keys: keep([first, "2022-01-01"], **keys),
    }.items():
        with pytest.raises(ScenarioError, match=key) as raised:
            read(written, **keys)
        assert all(reading in str(raised.value) for reading in readings)


def test_the_columns_own_format_settles_the_day_and_the_month():
    save(TIMES.dt.strftime("%d/%m/%Y"))
    assert count_test_rows("03/04/2020") == (TIMES >= "2020-04-03").sum()


@pytest.mark.parametrize(("written", "is_doubted"), [("2020-03-04", True), ("2020-03-04T00:00+09:00", False)])
def test_a_date_without_the_files_offset_gets_a_warning(written, is_doubted, caplog):
    save(TIMES.dt.tz_localize("Asia/Tokyo"))
    assert any("+09:00" in str(warning) for warning in find_warnings(split_at(written))) == is_doubted
    keep([written, "2022-01-01T00:00Z"])
    assert ("+09:00" in caplog.text) == is_doubted


def test_values_of_numpy_and_pandas_survive_overrides_and_the_saved_scenario():
    save(TIMES)
    scenario = override(split_at(2020), [("data.test_after", TIMES.to_numpy("datetime64[ns]")[100])])
    Path("s.yaml").write_text(dump(scenario))
    assert len(load("s.yaml").load_data().test) == len(TIMES) - 100
    for between in (TIMES[[100, 110]], pd.DatetimeIndex(TIMES[[100, 110]]), TIMES.to_numpy()[[100, 110]]):
        assert len(keep(between).start_s) == 10


@pytest.mark.parametrize("hour", [timedelta(hours=1), pd.Timedelta("1h"), np.timedelta64(3600 * 10**9, "ns")])
def test_a_duration_suits_only_a_key_in_seconds(hour):
    save(UNIX)
    assert keep([2019, 2020], round_s=hour).round_s == 3600
    with pytest.raises(ScenarioError, match="test_after"):
        split_at(hour)
