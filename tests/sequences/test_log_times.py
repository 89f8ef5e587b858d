"""A log keeps its order, however its times are written."""

import numpy as np
import pandas as pd
import pytest

from fedsim.core import ScenarioError
from fedsim.core.errors import raise_first_problem
from fedsim.data.reading.table_parsing import parse_table
from fedsim.data.table import Table

KEYS = {"dataset": "table", "path": "log.csv", "clients": 1, "label": "load", "window": 2}
ORDERS = ("Ymd", "ymd", "dmY", "dmy", "mdY", "mdy", "dbY", "dby", "bdY", "ybd", "dm", "md", "bd", "Yj")
DAYS = [mark.join(f"%{code}" for code in order) for order in ORDERS for mark in ("-", "/", ".", " ", "")]
MONTHS = ["%Y-%m", "%Y%m", "%m.%Y", "%Y.%m", "%m/%Y", "%m%Y", "%b %Y", "%b-%y", "%m/%y", "%y%m", "%m.%y"]
CLOCKS = ["%H:%M", "%H:%M:%S", "%H:%M:%S.%f", "%I:%M %p", "%H%M%S", "%H.%M", "%H:%M+01:00"]


def read(columns, **keys):
    log = pd.DataFrame(columns)
    log.assign(load=log.index + 0.5).to_csv("log.csv", index=False)
    table = parse_table(Table(**KEYS, time=tuple(columns), **keys), ".")
    raise_first_problem("data", table.ambiguities)
    return table


def is_in_order(table):
    return (np.diff(table.label.values) == 1).all()


@pytest.mark.parametrize("seed", [0, *(pytest.param(k, marks=pytest.mark.full) for k in range(1, 12))])
def test_a_sorted_log_keeps_its_order_or_gets_a_message(seed):
    rng = np.random.default_rng(seed)
    cases = [(format, rng.choice(["D", "7D", "MS"])) for format in DAYS]
    cases += [(f"{format} {rng.choice(CLOCKS)}", rng.choice(["10min", "5h"])) for format in rng.choice(DAYS, 20)]
    cases += [(format, "MS") for format in MONTHS] + [(format, "7min") for format in [*CLOCKS, "%I:%M"]]
    silent = 0
    for format, step in cases:
        start = pd.Timestamp("1960") + pd.Timedelta(hours=int(rng.integers(600_000)))
        times = pd.date_range(start, periods=rng.integers(10, 200), freq=step).strftime(format)
        try:
            table = read({"time": times})
            message = dict(table.warnings).get("time")
        except ScenarioError as error:
            message = str(error)
        if message is None:
            assert is_in_order(table), (format, times)
            silent += 1
        else:
            assert "time_format" in message or not times.is_unique, (format, message)
    assert silent > len(cases) / 3


@pytest.mark.parametrize(
    ("format", "start", "step"),
    [("%y-%m-%d", "2023", "D"), ("%d%m%Y", "2023", "D"), ("%m.%Y", "1949", "MS"), ("%d-%b-%y", "1949", "MS")],
)
def test_times_are_read_in_the_format_that_keeps_the_rows_in_order(format, start, step):
    columns = {"time": pd.date_range(start, periods=365, freq=step).strftime(format)}
    assert is_in_order(read(columns))
    assert not read(columns, time_format=format).warnings


@pytest.mark.parametrize(
    ("formats", "given"),
    [
        ({"Date": "%d/%m/%Y", "Time": "%H.%M.%S"}, None),
        ({"Time": "%H:%M", "Date": "%Y-%m-%d 00:00:00"}, None),
        ({"day": "%Y%m%d", "hour": "%H"}, None),
        ({"year": "%Y.0", "month": "%m", "day": "%d", "hour": "%H"}, None),
        ({"hour": "%H", "day": "%d", "month": "%b", "year": "%y"}, None),
        ({"year": "%Y", "day": "%j", "hhmm": "%H%M"}, None),
        ({"YY": "%Y", "MM": "%m", "DD": "%d", "hh": "%H", "mm": "%M"}, None),
        ({"a": "%H", "b": "%d", "c": "%Y-%m"}, "%H %d %Y-%m"),
    ],
)
def test_a_time_may_have_several_columns(formats, given):
    times = pd.date_range("2023-12-30", periods=100, freq="h")
    columns = {
        name: times.strftime(code).str.replace(r"^0+(\d+)$", r"\1", regex=True) for name, code in formats.items()
    }
    table = read(columns, time_format=given)
    assert is_in_order(table)
    assert (np.diff(table.ticks) == 1).all()
    assert [feature.name for feature in table.features] == ["load"]
    assert not table.warnings


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize("step", ["7min", "h", "5h"])
def test_a_clock_without_am_and_pm_is_refused(step, direction):
    times = pd.date_range("2024", periods=300, freq=step)[::direction]
    columns = {"time": times.strftime("%Y-%m-%d %I:%M")}
    with pytest.raises(ScenarioError, match="time_format"):
        read(columns, repeated_times="first")
    assert "time" not in dict(read(columns, repeated_times="first", time_format="%Y-%m-%d").warnings)
    assert not read({"time": times[times.hour.isin(range(1, 13))]}).warnings


def test_a_date_without_its_hour_is_not_midnight():
    with pytest.raises(ScenarioError, match=r"data.time.*line 3"):
        read({"date": ["2024-01-31"] * 3, "clock": ["01:00", "", "03:00"]})


@pytest.mark.parametrize("format", [*(f"%Y-%m-%d %H:%M:%S{end}" for end in ("%z", " %z", " %Z", "Z")), "ISO8601"])
def test_a_final_utc_fits_each_way_to_describe_it(format):
    table = read({"time": [f"2024-03-{day} 08:00:00 UTC" for day in range(10, 32)]}, time_format=format)
    assert is_in_order(table)
    assert table.time_steps == (86_400,)
