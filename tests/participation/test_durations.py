"""The durations and times of a log, in the forms in which programs write them."""

import json
from contextlib import nullcontext
from datetime import datetime, time, timedelta
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedsim.cli import main
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation.processes.trace import Trace
from fedsim.participation.trace_fitting import sample_availability
from fedsim.scenario import from_dict, scenario_hash
from fedsim.tabular.durations import parse_duration_texts
from fedsim.tabular.skipped_rows import warn_once
from tests.engine.matrix import full_except

HOUR = 3600


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    warn_once.cache_clear()


def describe(file="log.csv", clients=3, **keys):
    trace = {"kind": "trace", "file": file, "round_s": HOUR} | keys
    return {
        "name": "log",
        "model": "linear",
        "rounds": 8,
        "data": {"dataset": "digits", "clients": clients},
        "participation": trace,
    }


def replay(file="log.csv", clients=3, **keys):
    return from_dict(describe(file, clients, **keys)).participation.process(EnvironmentInfo(0, clients))


def write_log(name, length):
    """Each of three devices starts a session every four hours."""
    rows = [f"{device},2024-03-04 {hour:02}:00:00,{length}\n" for device in range(3) for hour in (0, 4, 8)]
    Path("log.csv").write_text(f"device,start,{name}\n" + "".join(rows))
    return {"columns": {"duration": name}}


def measure_first_session(process):
    return process.end_s[0] - process.start_s[0]


NAMES = {
    7200e9: ["duration_ns", "elapsed nanoseconds"],
    7200e6: ["duration_us", "Dauer [µs]", "microSeconds"],
    7200e3: ["ms_played", "msPlayed", "msplayed", "duration_msec", "min_duration_ms", "Milli Seconds", "DURATION_MS"],
    7200: ["secs_online", "duration (s) total", "user's seconds", "s_online"],
    120: ["duration_min", "minutes_online", "Time (min) online", "minutes_per_day", "minutes_last_7_days", "Minuten"],
    2: ["Duration (hour)", "hoursOnline", "length_in_h_rounded", "hrs", "watchtimehours", "working_hours"],
    1 / 12: ["days_online", "Duration (day)"],
}


@pytest.mark.parametrize(("name", "length"), [(name, length) for length, names in NAMES.items() for name in names])
def test_a_unit_is_found_anywhere_in_the_name(name, length, caplog):
    assert measure_first_session(replay(**write_log(name, length))) == 2 * HOUR
    assert not caplog.text


@pytest.mark.parametrize(
    ("name", "length"),
    [
        *(
            (name, 7200)
            for name in ("min_duration", "duration_m", "us_session", "duration_day", "hour_total", "months")
        ),
        ("after_hours_duration", 7200),
        ("duration_24h", 2),
        ("duration_ms_min", 120),
    ],
)
def test_a_word_with_another_meaning_is_refused(name, length, caplog):
    keys = write_log(name, length)
    assert measure_first_session(replay(**keys, duration_unit="ms")) == length / 1000
    assert not caplog.text
    with pytest.raises(ScenarioError, match=f"{name}.*duration_unit"):
        replay(**keys)


def asking_for_the_unit(is_doubted):
    return pytest.raises(ScenarioError, match="duration_unit") if is_doubted else nullcontext()


def test_the_key_goes_before_the_name_and_the_name_before_time_unit():
    assert measure_first_session(replay(**write_log("length", 2), time_unit="h")) == 2 * HOUR
    keys = write_log("minutes_online", 2) | {"time_unit": "h"}
    assert measure_first_session(replay(**keys)) == 120
    assert measure_first_session(replay(**keys, duration_unit="s")) == 2


def test_the_key_needs_durations():
    Path("log.csv").write_text("device,start,end\n0,0,10\n")
    with pytest.raises(ScenarioError, match="duration_unit"):
        replay(duration_unit="min")


def test_each_file_of_a_folder_has_its_own_unit():
    Path("logs").mkdir()
    Path("logs/0.csv").write_text("start,duration_min\n0,120\n")
    Path("logs/1.csv").write_text("start,Duration (h)\n0,2\n")
    assert replay("logs").end_s.tolist() == [2 * HOUR] * 2


@pytest.mark.parametrize(
    ("length", "is_doubted"), [(7200e3, True), (120, True), (2, True), (7200, False), (900, False)]
)
def test_assumed_seconds_are_doubted_if_the_sessions_do_not_suit_the_times(length, is_doubted, caplog):
    keys = write_log("duration", length)
    replay(**keys, duration_unit="s")
    assert not caplog.text
    with asking_for_the_unit(is_doubted):
        replay(**keys)


@pytest.mark.parametrize(("factor", "is_doubted"), [(1, False), (1000, True), (1 / 60, True), (1 / 3600, True)])
@pytest.mark.parametrize("mean_pause_s", [600, 20_000])
def test_irregular_sessions_are_doubted_only_in_a_wrong_unit(mean_pause_s, factor, is_doubted):
    rng = np.random.default_rng(0)
    lengths = rng.exponential(200, (3, 50))
    starts = np.cumsum(lengths + rng.exponential(mean_pause_s, (3, 50)), axis=1) - lengths
    log = {"device": np.repeat(range(3), 50), "start": starts.ravel(), "duration": lengths.ravel() * factor}
    pd.DataFrame(log).to_csv("log.csv", index=False)
    with asking_for_the_unit(is_doubted):
        replay(round_s=10)


@pytest.mark.parametrize(("step_s", "length", "is_doubted"), [(HOUR, 200, True), (60, 30, True), (60, 200, False)])
def test_sessions_that_are_shorter_than_the_precision_of_the_times_are_doubted(step_s, length, is_doubted):
    starts = step_s * np.cumsum([1, 7, 2, 11, 3] * 3)
    pd.DataFrame({"device": 0, "start": starts, "duration": length}).to_csv("log.csv", index=False)
    with asking_for_the_unit(is_doubted):
        replay()


def test_seconds_beside_times_in_milliseconds_are_doubted():
    Path("log.csv").write_text("device,start,duration\n" + "".join(f"0,{k * 14_400_000},7200\n" for k in range(5)))
    with asking_for_the_unit(True):
        replay(time_unit="ms")


def test_a_unit_in_the_name_of_the_times_is_pointed_out():
    Path("log.csv").write_text("device,start_min,end_min\n0,0,120\n")
    with pytest.raises(ScenarioError, match="time_unit: min"):
        replay(columns={"start": "start_min", "end": "end_min"})


def test_texts_equal_what_pandas_and_python_wrote():
    rng = np.random.default_rng(0)
    seconds = np.concatenate([[0, 86_400, 0.5], rng.integers(4e5, size=50), rng.integers(4e8, size=50) / 1000])
    lengths = pd.to_timedelta((seconds * 1000).round(), unit="ms")
    for write in (str, pd.Timedelta.isoformat, lambda length: str(length.to_pytimedelta())):
        assert parse_duration_texts([write(length) for length in lengths]) == pytest.approx(seconds, abs=1e-9)


@pytest.mark.parametrize(
    ("cells", "seconds"),
    [
        (["1-02:00:00", "02:00:00", "12:30", "12:30.500", "2-01:30"], [93_600, 7200, 750, 750.5, 178_200]),
        (["PT90M", "P1W", "pt1,5h", "P0Y0M1DT2H"], [5400, 604_800, 5400, 93_600]),
        (
            ["1 days", "90min", "1h30m15s", "2 hours, 5 minutes", "1,5 h", "250ms"],
            [86_400, 5400, 5415, 7500, 5400, 0.25],
        ),
        (["26:00:00", "1.02:00:00", "0:00:01,5"], [93_600, 93_600, 1.5]),
    ],
)
def test_the_forms_of_slurm_iso_8601_and_spreadsheets(cells, seconds):
    assert parse_duration_texts(cells).tolist() == seconds


@pytest.mark.parametrize(
    "cell",
    ["12:30", "P1M", "P1Y", "PT", "-1 days +23:00:00", "2:00:00 AM", "1900-01-01 02:00:00", '"1,500 ms"', "UNLIMITED"],
)
def test_an_unclear_cell_is_refused_with_its_line_and_column(cell):
    with pytest.raises(ScenarioError, match=r"log\.csv:2.*Elapsed"):
        replay(**write_log("Elapsed", cell))


@pytest.mark.parametrize(
    ("name", "keys", "seconds"),
    [
        ("length", {"duration_unit": "h"}, 5400),
        ("length", {"duration_unit": "min"}, 90),
        ("length (h:mm)", {}, 5400),
        ("length (mm:ss)", {}, 90),
    ],
)
def test_the_key_or_the_name_tells_what_two_parts_are(name, keys, seconds):
    assert measure_first_session(replay(**write_log(name, "1:30"), **keys)) == seconds


@pytest.mark.parametrize("format", ["[h]:mm:ss", "h:mm:ss"])
def test_a_workbook_keeps_the_days_that_its_format_hides(format):
    import openpyxl

    book = openpyxl.Workbook()
    book.active.append(["device", "start", "duration"])
    for device, hours in enumerate([2, 26, 48]):
        book.active.append([device, datetime(2024, 3, 4), hours / 24])
        book.active.cell(device + 2, 3).number_format = format
    book.save("log.xlsx")
    assert replay("log.xlsx").end_s.tolist() == [2 * HOUR, 26 * HOUR, 48 * HOUR]


def write_slurm(length):
    days, rest = divmod(length.to_pytimedelta(), timedelta(days=1))
    clock = time(rest.seconds // HOUR, rest.seconds // 60 % 60, rest.seconds % 60)
    return f"{days}-{clock}" if days else str(clock)


def count_units(unit):
    return lambda times: (times - pd.Timestamp(0)) / pd.Timedelta(1, unit)


TIMES = {
    "typed": (lambda times: times, {}),
    "offset": (lambda times: times.dt.tz_localize("UTC").dt.tz_convert("CET").map(pd.Timestamp.isoformat), {}),
    "german": (lambda times: times.dt.strftime("%d.%m.%Y %H:%M"), {}),
    "american": (lambda times: times.dt.strftime("%m/%d/%Y %I:%M:%S %p"), {}),
    "digits": (lambda times: times.dt.strftime("%Y%m%d%H%M%S").astype(int), {}),
    "unix": (count_units("s"), {}),
    **{unit: (count_units(unit), {"time_unit": unit}) for unit in ("ns", "us", "ms", "min")},
}
LENGTHS = {
    "end": None,
    "duration": lambda lengths: lengths,
    "pandas": lambda lengths: lengths.map(str),
    "python": lambda lengths: lengths.map(lambda length: str(length.to_pytimedelta())),
    "iso": lambda lengths: lengths.map(pd.Timedelta.isoformat),
    "slurm": lambda lengths: lengths.map(write_slurm),
    "sheet": lambda lengths: (lengths // pd.Timedelta(1, "min")).map(lambda count: f"{count // 60}:{count % 60:02}:00"),
    "words": lambda lengths: (lengths // pd.Timedelta(1, "min")).map(lambda count: f"{count // 60}h {count % 60}m"),
    "ms_played": lambda lengths: lengths // pd.Timedelta(1, "ms"),
    "secs_online": lambda lengths: lengths.dt.total_seconds(),
    "minutesOnline": lambda lengths: lengths // pd.Timedelta(1, "min"),
    "Length (hour)": lambda lengths: lengths / pd.Timedelta(1, "h"),
    "days": lambda lengths: lengths / pd.Timedelta(1, "D"),
    "unnamed": lambda lengths: lengths // pd.Timedelta(1, "min"),
}
WRITERS = {
    "log.csv": lambda log, path: log.to_csv(path, index=False),
    "comma.csv": lambda log, path: log.to_csv(path, sep=";", decimal=",", encoding="utf-8-sig"),
    "log.xlsx": lambda log, path: log.to_excel(path, index=False),
    "log.json": lambda log, path: log.to_json(path, orient="records", date_format="iso"),
    "log.jsonl": lambda log, path: log.to_json(path, orient="records", lines=True, date_format="iso", date_unit="ns"),
    "log.parquet": lambda log, path: log.to_parquet(path),
    "parts.parquet": lambda log, path: log.to_parquet(path, partition_cols=["device"]),
}


@pytest.mark.slow
@pytest.mark.parametrize("file", full_except(WRITERS, "log.csv", "log.xlsx", "parts.parquet"))
@pytest.mark.parametrize("is_complete", [False, pytest.param(True, marks=pytest.mark.full)])
def test_one_fleet_in_every_form_gives_the_same_cohorts_or_names_the_column(file, is_complete, caplog):
    rng = np.random.default_rng(list(WRITERS).index(file))
    minutes = rng.integers(20, 2000, (3, 6))
    starts = np.cumsum(minutes + rng.integers(10, 900, (3, 6)), axis=1) - minutes
    # Rounds start in the middle of a minute, so that a writer's rounding decides nothing.
    moments = starts.min() + 0.5 + 47 * np.arange(150)[:, None, None]
    expected = ((starts <= moments) & (moments < starts + minutes)).any(axis=2)
    fleet = pd.DataFrame(
        {
            "device": np.repeat(range(3), 6),
            "start": pd.Timestamp("2024-03-27") + pd.to_timedelta(starts.ravel(), "min"),
            "length": pd.to_timedelta(minutes.ravel(), "min"),
        }
    ).sample(frac=1, random_state=0)
    forms = [(clock, name) for clock in TIMES for name in LENGTHS]
    if not is_complete:
        forms = list(zip(np.resize(rng.permutation(list(TIMES)), len(LENGTHS)).tolist(), LENGTHS, strict=True))
    for number, (clock, name) in enumerate(forms):
        write_times, keys = TIMES[clock]
        log = fleet[["device"]].assign(start=write_times(fleet.start))
        if name == "end":
            log["end"] = write_times(fleet.start + fleet.length)
        else:
            log[name] = LENGTHS[name](fleet.length)
            keys = keys | {"columns": {"duration": name}}
        WRITERS[file](log, path := f"{number}{file}")
        caplog.clear()
        try:
            found = sample_availability(replay(path, round_s=47 * 60, offset_s=30, cycle=False, **keys), 150)
            message = caplog.text
        except ScenarioError as error:
            found = None
            message = str(error)
        # pandas gives a workbook the bare number of days.
        has_no_unit = name == "unnamed" or (name, file) == ("duration", "log.xlsx")
        if np.array_equal(found, expected):
            assert not message, (clock, name)
        else:
            assert has_no_unit, (clock, name, message)
            assert f"{name!r}" in message, (clock, name)
            assert "duration_unit" in message


@pytest.mark.parametrize("partitions", [["day"], ["device"], ["site", "day"]])
def test_a_partitioned_folder_is_one_table(partitions, caplog):
    sessions = [(device, pd.Timestamp(2024, 3, day), pd.Timedelta(hours=26)) for device in range(3) for day in (4, 6)]
    log = pd.DataFrame(sessions, columns=["device", "start", "duration"])
    log = log.assign(day=log.start.dt.day, site=["a/b", None] * 3)
    log.to_parquet("log.parquet", partition_cols=partitions)
    Path("log.parquet/_SUCCESS").touch()
    assert sample_availability(replay("log.parquet", round_s=12 * HOUR), 6).sum(axis=1).tolist() == [3, 3, 3, 0, 3, 3]
    assert not caplog.text
    before = scenario_hash(from_dict(describe("log.parquet")))
    log[:1].assign(duration=pd.Timedelta(hours=40)).to_parquet("log.parquet", partition_cols=partitions)
    Path("log.parquet/notes").mkdir()
    assert replay("log.parquet", round_s=12 * HOUR).cohort(4).tolist() == [0]
    assert "notes" in caplog.text
    assert scenario_hash(from_dict(describe("log.parquet"))) != before
    log[:1].assign(duration=pd.Timedelta(hours=-1)).to_parquet("log.parquet", partition_cols=partitions)
    with pytest.raises(ScenarioError, match=rf"{partitions[-1]}=\d/\S+parquet:1"):
        replay("log.parquet")


def test_a_partition_names_its_device_as_it_was_written():
    from fedsim.participation.processes.trace import open_log

    log = pd.DataFrame({"device": ["007", "New York/1"], "start": 0, "end": 10})
    log.to_parquet("log", partition_cols=["device"])
    assert open_log(Trace(file="log", round_s=1), "").names == ("007", "New York/1")
    log.rename(columns={"device": "day"}).to_parquet("nameless", partition_cols=["day"])
    with pytest.raises(ScenarioError, match="client"):
        replay("nameless")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("\ufeffFleet;;\r\n;;\r\nDevice;Start;Duration (h)\r\n0;04.03.2024 00:00;1,5\r\n;;\r\n", None),
        ('"device"\t"start"\t"duration"\n"0"\t"Mar 4, 2024 12:00 AM"\t" 1:30:00 "\n', None),
        ("device;start;duration_ms\n0;2024-03-04;5\u202f400\u202f000\n", None),
        ("device;start;duration_s\n0;2024-03-04;5.400\n", "decimal"),
        ("device,start,duration\n0,2024-03-04,1:30\n", "duration_unit"),
        ("device,start,duration\n0,2024-03-04,1:30:00 AM\n", "time of day"),
        ("device,start,duration\n0,3/4/24 0:00,1:30:00\n", "time_format"),
    ],
)
def test_a_log_that_is_saved_again_is_read_or_refused_with_the_cause(text, cause):
    Path("log.csv").write_text(text, newline="")
    if cause is None:
        assert measure_first_session(replay()) == 5400
    else:
        with pytest.raises(ScenarioError, match=cause):
            replay()


@pytest.mark.slow
def test_the_preview_shows_the_unit_and_the_median_session(capsys, monkeypatch):
    monkeypatch.setattr("fedsim.analysis.render.figures.render_panels_png", lambda *_, **__: b"")
    Path("s.yaml").write_text(json.dumps(describe(**write_log("minutes_online", 120))))
    assert main(["participation", "s.yaml", "--out", "out"]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert "'minutes_online' in minutes" in shown
    assert "sessions median 2 h" in shown
    (log,) = json.loads(Path("out/participation.json").read_text())["logs"]
    assert log["durations"] == [{"column": "minutes_online", "unit": "min", "source": "name"}]
