"""Logs of sessions, changes and heartbeats, and how their devices and days are drawn."""

import json
import pickle
from datetime import datetime, timedelta

import numpy as np
import pandas as pd
import pytest

from fedsim.cli import main
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation import fedscale
from fedsim.participation.departures import find_last_rounds
from fedsim.participation.trace_fitting import sample_availability
from fedsim.participation.traces import log
from fedsim.scenario import from_dict, scenario_hash

DAY = 86_400
BASE = {"name": "log", "rounds": 10, "model": {"name": "linear"}}


@pytest.fixture
def describe(tmp_path):
    def scenario(text, clients=2, **keys):
        (tmp_path / "log.csv").write_text(text.replace("|", "\n") + "\n")
        trace = {"kind": "trace", "file": str(tmp_path / "log.csv"), "round_s": 10} | keys
        return BASE | {"data": {"dataset": "digits", "clients": clients}, "participation": trace}

    return scenario


@pytest.fixture
def replay(describe):
    def process(text, clients=2, seed=1, **keys):
        return from_dict(describe(text, clients, **keys)).participation.process(EnvironmentInfo(seed, clients))

    return process


def draw(process, rounds):
    return ["".join(".x"[int(value)] for value in row) for row in sample_availability(process, rounds).T]


def write_sessions(online, step):
    return "device,start,end|" + "|".join(f"{k},{t * step},{(t + 1) * step}" for t, k in np.argwhere(online))


@pytest.mark.parametrize("seed", range(8))
def test_three_shapes_in_any_order_give_the_cohorts_of_a_plain_loop(seed, replay):
    rng = np.random.default_rng(seed)
    fleet = [
        (k % 5, start, start + int(rng.integers(1, 9))) for k, start in enumerate(rng.integers(3, 60, 20).tolist())
    ]
    first, last = min(start for _, start, _ in fleet), max(end for *_, end in fleet)

    def is_online(device, minute):
        return any(k == device and start <= minute < end for k, start, end in fleet)

    time, keys = [
        (lambda minute: minute / 60, {"time_unit": "h"}),
        (lambda minute: 1_700_000_000_000 + 60_000 * minute, {"time_unit": "ms"}),
        (lambda minute: datetime(2024, 2, 29, 23, 30) + timedelta(minutes=minute), {}),
        (lambda minute: f"{datetime(2018, 12, 31, 23, 30) + timedelta(minutes=minute):%d.%m.%Y %H:%M}", {}),
    ][seed % 4]
    grid = [(k, t, is_online(k, t)) for k in range(5) for t in range(first, last + 1)]
    samples = [(k, t, on) for k, t, on in grid if on != is_online(k, t - 1) or rng.random() < 0.2]
    shapes = [
        ("device,start,end", [f"{k},{time(start)},{time(end)}" for k, start, end in fleet], {}),
        ("time,state,client", [f"{time(t)},{int(on)},{k}" for k, t, on in samples], {}),
        ("node,timestamp", [f"{k},{time(t)}" for k, t, on in grid if on], {"timeout_s": 60}),
    ]
    expected = [[is_online(k, first + (2 + 0.75 * r) % (last - first)) for k in range(5)] for r in range(120)]
    deals = set()
    for header, rows, own in shapes:
        text = "|".join([header, *rng.permutation(rows)])
        process = replay(text, 5, round_s=45, offset_s=120, **keys, **own)
        assert sample_availability(process, 120).tolist() == expected
        deals.add(tuple(draw(replay(text, 8, round_s=45, assign="random", offset_s="random", **keys, **own), 60)))
    assert len(deals) == 1


POSITIONS = {"columns": {"time": 0, "state": 1, "client": 2}, "online": ["add"]}
STATES = "client,start_s,end_s,state|0,0,20,online|0,20,40,offline|1,0,30,offline|1,30,40,online"
APART = "Date,Time,User|2024-03-04,23:59:40,0|2024-03-05,00:00:10,1"
ONE_DATE = "device,day,from,to|0,2024-03-04,08:00:00,|1,2024-03-04,08:00:30,08:00:40"
SAMPLES = "device,time,state|1,0,1|" + "|".join(f"0,{10 * k},1" for k in range(99))
DATED = "device,start,end|0,2024-03-04 08:00:00,2024-03-04 08:00:20|1,2024-03-04 08:00:20,2024-03-04 08:01:00"


@pytest.mark.parametrize(
    ("text", "keys", "expected", "warning"),
    [
        ("time,client,state|0,0,online|20,0,offline|30,1,ON|40,1,Off", {}, "xx.. ...x", None),
        ("5,add,0|25,remove,0|35,add,1|45,lost,1", POSITIONS, "xx.. ...x", None),
        ("5,5;add;0|25,5;remove;0|35,5;add;1|45,5;lost;1", POSITIONS, "xx.. ...x", None),
        ("time,client,state|0,0,1|10,0,1|10,0,0|10,1,0|10,1,1|40,0,0", {}, "xxxx ....", None),
        ("time,client,state|0,1,1|20,0,0|30,0,1|40,1,0", {"initially": "online"}, "xx.x xxxx", None),
        ("time,client,state|0,0,0|20,0,1|40,0,0", {"initially": "online"}, "..xx xxxx", None),
        ("time,client,state|0,0,1|0,1,1|10,1,0|40,1,0", {"timeout_s": 20}, "xx.. x...", None),
        ("time,client,state|0,0,a|40,1,b", {"online": ["a", "bb"]}, "xxxx ....", "'bb'"),
        ("device,start,end|0,20,NA|1,0,40", {}, "..xx xxxx", "log ends: 1"),
        ("device,start,end|0,0,|0,10,|0,20,30|1,0,40", {}, "..x. xxxx", "without an end, which are skipped: 2"),
        ("client,start_s,end_s|0,10,10|1,0,40", {}, ".... xxxx", "without a length"),
        ("device,start,end|0,0,10|van,0,40|7,0,40", {}, "x... ....", "2 of 3"),
        ("device,start,end|1,0,10|01,20,40", {}, ".... x.xx", None),
        ("time,client,state|0,0,a|0,1,a.|40,1,b", {"online": ["a"]}, "xxxx ....", "'a.'"),
        ("client,start_s,end_s|0,10,20|1,20,40", {"dropouts": True}, "x..x .xx.", "between"),
        ("device,start,end,state|0,0,10,down|1,20,40,down", {"initially": "online"}, ".... xx..", "outage"),
        ("device,start,end|0,2024-01-01,9999-12-31", {}, "xxxx ....", "placeholder"),
        ("device,start,end|0,0,30", {"between": [0, 31]}, "xxx. ....", "between"),
        ("device,start,duration|0,0,20|1,30,10", {}, "xx.. ...x", None),
        ("device,time,duration|0,0,0:00:20|1,30,00:00:00:10", {}, "xx.. ...x", None),
        ("device,start,duration|0,0,20000|1,30000,10000", {"time_unit": "ms"}, "xx.. ...x", None),
        ("device,start,used_min|0,0,0.25|1,30,1", {"columns": {"duration": "used_min"}}, "xx.. ...x", None),
        ("0,0,20|1,30,10", {"columns": {"client": 0, "start": 1, "duration": 2}}, "xx.. ...x", None),
        ("device,start,duration|0,20,|1,0,40", {}, "..xx xxxx", "log ends: 1"),
        ("device,start,end,duration|0,0,20,1|1,30,40,?!", {}, "xx.. ...x", None),
        ("device,time,duration|0,0,1|1,30,1", {"timeout_s": 20}, "xx.. ...x", None),
        ("device,time,state,duration|0,0,1,1|0,20,0,1|1,30,1,1|1,40,0,1", {}, "xx.. ...x", None),
        ("device,start,end|0,,120|1,100,140", {}, "xx.. xxxx", "before the log: 1"),
        ("device,start,end|0,,|1,100,110|1,130,140", {}, "xxxx x..x", "before the log: 1"),
        ("device;start;end|" + "0;;20,5|" * 201 + "1;0,5;40,5", {}, "xx.. xxxx", "before the log: 201"),
        ("device start  end|0 0 20|1   30 40", {"delimiter": " "}, "xx.. ...x", None),
        ("device,start,end|0,0,20;|1,30,40;", {}, "xx.. ...x", None),
        (APART, {"timeout_s": 20, "columns": {"time": ["Date", "Time"]}}, "xx.. ...x", None),
        (APART, {"timeout_s": 20}, ".... xx..", "[Date, Time]"),
        (APART, {"timeout_s": 20, "columns": {"time": "Date"}}, "xx.. ....", "[Date, Time]"),
        (ONE_DATE, {"columns": {"start": ["day", "from"], "end": ["day", "to"]}}, "xxxx ...x", "log ends: 1"),
        ("device,start,end|ann,0,40|Ann.,0,40", {"assign": "random"}, "xxxx xxxx", "'Ann.'"),
        (SAMPLES, {}, "xxxx xxxx", "timeout_s: 30"),
        (SAMPLES, {"timeout_s": 10}, "xxxx x...", None),
        ("device,time,state|1,0,1|" + "|".join(f"0,{10 * k},{k % 2}" for k in range(99)), {}, ".x.x xxxx", None),
        (STATES, {"columns": {"state": "state"}}, "xx.. ...x", None),
        (STATES, {"columns": {"state": ""}}, "xxxx xxxx", None),
        ("client,start_s,end_s|0,10,20|1,20,40", {}, ".x.. ..xx", None),
        ("client,start_s,end_s|0,10,20|1,20,40", {"time_unit": "s"}, "x..x .xx.", None),
        (DATED, {}, "xx.. ..xx", None),
        (DATED, {"offset_s": 70}, "x... .xxx", "offset_s"),
        (DATED, {"between": [datetime(2024, 3, 4, 8, 0, 10), "2024-03-04 09:00:30+01:00"]}, "x.x. .x.x", None),
        ("device,start,end|0,100,120|1,120,200", {"between": [110, 140], "offset_s": 10}, "..x. xx.x", None),
        ("device,start,end|0,100,120|1,120,200", {"between": [110, 140], "cycle": False}, "x... .xx.", None),
    ],
)
def test_reading(text, keys, expected, warning, replay, caplog):
    assert draw(replay(text, **keys), 4) == expected.split()
    assert warning in caplog.text if warning else not caplog.text


@pytest.mark.parametrize(
    ("text", "keys", "key"),
    [
        ("device,start,end|0,1700000000000,1700000000020", {}, "time_unit"),
        (STATES, {}, "state"),
    ],
)
def test_a_log_with_two_readings_is_refused(text, keys, key, replay):
    with pytest.raises(ScenarioError, match=key):
        replay(text, **keys)


@pytest.mark.parametrize(
    ("text", "keys", "words"),
    [
        ("time,client,state|0,0,add|5,0,remove", {}, "log.csv:2 log.csv:3 online:"),
        (DATED + "|1,soon,|1,later,", {}, "log.csv:4 later time_format"),
        ("device,start,end|0,9,5|0,0,1|1,8,2", {}, "log.csv:2 log.csv:4 end"),
        ("device,start,end|0,01/02/2024,01/03/2024", {}, "log.csv:2 time_format"),
        ("device,start,end|a,0,5|b,0,5", {}, "log.csv:2 assign"),
        ("device,start,end|0,0,5|,0,5", {}, "log.csv:3 device"),
        ("device,user,start,end|0,0,0,5", {}, "log.csv:1 columns.client"),
        ("device,time|0,0|0,5", {}, "log.csv:1 timeout_s"),
        ("time,event,node|0,add,0|5,remove,0", POSITIONS, "log.csv:1 header"),
        ("device,start,end|0,45365.25,45365.5", {}, "log.csv:2 time_unit"),
        ("device,start,duration|0,0,-1|0,0,12:30|0,,5", {}, "log.csv:2 log.csv:3 log.csv:4 duration"),
        ("device,start,end|0,,", {}, "log.csv:2 start"),
        ("device start end|0 0 20", {}, "delimiter"),
        (APART, {"columns": {"time": ["Date", "Hour"]}}, "Hour columns.time"),
        (APART + "|2024-03-05,,1", {"timeout_s": 5, "columns": {"time": ["Date", "Time"]}}, "log.csv:4"),
        (DATED, {"columns": {"end": "end", "duration": "start"}}, "participation.columns"),
        (DATED, {"encoding": "unknown"}, "encoding"),
        (DATED, {"timeout_s": 5}, "timeout_s"),
        (DATED, {"online": ["up"]}, "columns.state"),
        (DATED, {"columns": {"client": "van"}}, "columns.client"),
        (DATED, {"columns": {"client": 0}}, "participation.columns"),
        (DATED, {"between": [0, 10]}, "participation.between"),
        (DATED, {"between": ["2025-01-01", "2025-02-01"]}, "participation.between 2024-03-04"),
        (DATED, {"offset_s": "random", "cycle": False}, "participation.cycle"),
        (DATED, {"dataset": "phones"}, "participation.file"),
    ],
)
def test_bad_input(text, keys, words, describe, tmp_path, capsys):
    (tmp_path / "s.yaml").write_text(json.dumps(describe(text, **keys)))
    assert main(["validate", str(tmp_path / "s.yaml")]) == 2
    message = "".join(capsys.readouterr())
    assert [word for word in words.split() if word not in message] == []


@pytest.mark.parametrize("shape", ["numbers", "zones", "durations", "parts"])
def test_parquet_keeps_the_meaning_of_its_types(shape, replay, tmp_path):
    start = pd.to_datetime(["2024-03-31 00:59:40", "2024-03-31 01:00:10"])
    length = pd.to_timedelta([20, 10], unit="s")
    columns = {
        "numbers": {"start": [1.125, 31.125], "end": [21.125, 41.125], "online": True, "tags": [[1], []]},
        "zones": {"start": start.tz_localize("UTC").tz_convert("CET"), "end": (start + length).tz_localize("UTC")},
        "durations": {"start": start, "duration": length},
        "parts": {"day": start.normalize(), "clock": start.time, "duration": [20, 10]},
    }
    pd.DataFrame(columns[shape]).rename_axis("device").to_parquet(tmp_path / "log.parquet")
    keys = {"columns": {"start": ["day", "clock"]}} if shape == "parts" else {}
    assert draw(replay("", file=str(tmp_path / "log.parquet"), **keys), 4) == ["xx..", "...x"]


def test_a_folder_has_a_file_for_each_device(describe, replay, tmp_path):
    folder = tmp_path / "logs"
    folder.mkdir()
    with pytest.raises(ScenarioError, match="without tables"):
        replay("", file=str(folder))
    for name, text in {"0.csv": "start,end\n0,20", "1.tsv": "end\tstart\n40\t30", "2.csv": "start,end"}.items():
        (folder / name).write_text(text)
    assert draw(replay("", 3, file=str(folder)), 4) == ["xx..", "...x", "...."]
    before = scenario_hash(from_dict(describe("", 3, file=str(folder))))
    (folder / "2.csv").write_text("start,end\n10,20")
    assert draw(replay("", 3, file=str(folder)), 4)[2] == ".x.."
    assert scenario_hash(from_dict(describe("", 3, file=str(folder)))) != before
    for text, line in {"start,end\n10,20\n9,5": 3, "start,end\n1,2,3\n1,2": 2, "start,duration\n1,2": 1}.items():
        (folder / "2.csv").write_text(text)
        with pytest.raises(ScenarioError, match=f"2.csv:{line}"):
            replay("", 3, file=str(folder))


@pytest.mark.parametrize(
    ("texts", "keys", "expected"),
    [
        (["time\n0\n10", "time\n30"], {}, "xx.. ...x"),
        (["0\n10", "30"], {"columns": {"time": 0}}, "xx.. ...x"),
        (["time,user\n0,1\n10,0", "time,user\n30,0"], {"columns": {"client": ""}}, "xx.. ...x"),
        (["time,user\n0,1\n10,0", "time,user\n30,0"], {"columns": {"client": "user"}}, ".x.x x..."),
    ],
)
def test_a_folder_of_heartbeats_asks_if_a_column_names_other_devices(texts, keys, expected, replay, tmp_path):
    (tmp_path / "logs").mkdir()
    for device, text in enumerate(texts):
        (tmp_path / f"logs/{device}.csv").write_text(text)
    assert draw(replay("", file=str(tmp_path / "logs"), timeout_s=10, **keys), 4) == expected.split()
    if "user" in texts[0]:
        with pytest.raises(ScenarioError, match=r"columns\.client"):
            replay("", file=str(tmp_path / "logs"), timeout_s=10)


def test_fedscales_file_is_read_once_for_each_content(replay, tmp_path):
    caches = fedscale._load_entries, fedscale._build_log
    for end in (5, 15):
        before = [cache.cache_info().misses for cache in caches]
        (tmp_path / "trace").write_bytes(pickle.dumps({0: {"active": [0], "inactive": [end], "finish_time": 40}}))
        for seed in range(3):
            process = replay("", 1, seed, file=str(tmp_path / "trace"), assign="random")
            assert len(process.cohort(2)) == (end > 10)
        assert [cache.cache_info().misses - 1 for cache in caches] == before


def write_office(days, workdays=5):
    return write_sessions(np.repeat(np.arange(days)[:, None] % 7 < workdays, 4, axis=1), DAY)


def test_copies_keep_the_weekend(describe, caplog):
    scenario = from_dict(describe(write_office(24), 12, round_s=DAY, assign="random"))

    def count_online():
        return sample_availability(scenario.participation.process(EnvironmentInfo(1, 12)), 24).sum(axis=1).tolist()

    assert count_online() == [12 if day % 7 < 5 else 0 for day in range(24)]
    assert not caplog.text


@pytest.mark.parametrize(
    ("days", "workdays", "clients", "words"),
    [(15, 5, 8, ["weekly"]), (15, 5, 4, []), (15, 7, 8, []), (24, 5, 13, ["coincide"]), (2, 7, 9, ["coincide"])],
)
def test_a_warning_says_if_copies_blur_the_week_or_coincide(days, workdays, clients, words, replay, caplog):
    replay(write_office(days, workdays), clients, assign="random")
    assert [word for word in ("weekly", "coincide") if word in caplog.text] == words


def test_a_large_log_is_read_whole(replay):
    online = draw_fleet(2000, 120)
    text = write_sessions(online, 10)
    assert len(text) > 1 << 20
    assert replay(text, 120).compute_shares() == pytest.approx(online.mean(axis=0))


def draw_fleet(hours, devices):
    online = np.random.default_rng(0).random((hours, devices)) < 0.4
    online[[0, -1], 0] = True
    return online


def test_each_seed_deals_other_devices_and_the_log_is_read_once(replay):
    online = draw_fleet(40, 12)
    before = log._read_log.cache_info().misses
    deals = set()
    for seed in range(5):
        found = sample_availability(replay(write_sessions(online, 10), 6, seed, assign="random"), 40)
        deals.add(tuple(online.T.tolist().index(row) for row in found.T.tolist()))
    assert [len(set(deal)) for deal in deals] == [6] * 5
    assert log._read_log.cache_info().misses == before + 1


def test_copies_are_shifted_by_different_whole_days(replay):
    online = draw_fleet(96, 2)
    found = sample_availability(replay(write_sessions(online, 3600), 8, round_s=3600, assign="random"), 96)
    assert sorted(found.T.tolist()) == sorted(np.roll(row, 24 * day).tolist() for row in online.T for day in range(4))


@pytest.mark.parametrize("cycle", [True, False])
def test_copies_keep_the_time_of_day_in_a_log_of_broken_days(replay, cycle):
    online = draw_fleet(83, 2)
    process = replay(write_sessions(online, 3600), 6, round_s=3600, assign="random", cycle=cycle)
    assert not any(np.ptp(process.compute_round_times(round) % DAY) for round in range(1, 200))
    found = sample_availability(process, 200)
    assert process.compute_shares() == pytest.approx(found[:83].mean(axis=0))
    assert found[83:].any() == cycle
    assert not found[np.arange(1, 201)[:, None] > find_last_rounds(process, tight=True)].any()


def test_copies_of_a_short_log_are_shifted_by_random_times(replay):
    rows = draw(replay("device,start,end|van,0,10|van,980,1000", 4, assign="random"), 100)
    assert len(set(rows)) == 4
    assert all(row in 2 * rows[0] for row in rows)


def test_random_starts_cover_the_stretch_which_repeats(replay):
    text = write_sessions(np.eye(6), 10)
    firsts = set()
    for seed in range(16):
        process = replay(text, 6, seed, between=[10, 40], offset_s="random")
        turns = [process.cohort(round).item() for round in range(1, 8)]
        assert turns == [1 + (turns[0] - 1 + k) % 3 for k in range(7)]
        firsts.add(turns[0])
    assert firsts == {1, 2, 3}


@pytest.mark.slow
def test_participation_shows_the_log(describe, tmp_path, capsys):
    scenario = describe("device,start,end|0,100,120|0,150,200|1,100,400|2,300,500", between=[100, 300], offset_s=150)
    (tmp_path / "s.yaml").write_text(json.dumps(scenario))
    assert main(["participation", str(tmp_path / "s.yaml"), "--out", str(tmp_path)]) == 0
    numbers = json.loads((tmp_path / "participation.json").read_text())
    (found,) = numbers["logs"]
    assert (found["span"], found["used"]) == (["100", "500"], [["250", "300"], ["100", "150"]])
    assert found["devices_online"] == pytest.approx(570 / 400)
    assert (found["session_s"]["median"], found["absence_s"]["median"]) == (50, 30)
    assert found["leaving_within_a_round"] == pytest.approx(20 / 270)
    assert numbers["run_away_mean"] == 4
    assert "250 to 300" in capsys.readouterr().out
    assert (tmp_path / "online.png").exists()
