"""States from several columns, devices that were recorded at different times, and the shipped sensing study."""

import json
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from benchmarks import sensing
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.participation.traces import log
from fedsim.scenario import find_warnings, from_dict

SMALL = {"sensors": 4, "labels": 8, "step_s": 300}


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def describe(text, clients, rounds=4, **keys):
    if text is not None:
        Path("log.csv").write_text(text)
    return {
        "name": "log",
        "rounds": rounds,
        "data": {"dataset": "quadratic", "centers": [[0.0]] * clients},
        "model": {"name": "point", "init": [0.0]},
        "participation": {"kind": "trace", "file": "log.csv", "round_s": 3600} | keys,
        "engine": {"kind": "serial", "nodes": 1},
    }


def list_cohorts(text, clients, rounds=4, **keys):
    process = build_experiment(from_dict(describe(text, clients, rounds, **keys))).process
    return [process.cohort(round).tolist() for round in range(1, rounds + 1)]


STATES = "0,0,1,yes\n1,0,1.0,no\n2,0,0,no\n3,0,1,\n4,0,nan,yes\n5,0,,NA\n"


@pytest.mark.parametrize("has_header", [True, False])
@pytest.mark.parametrize(("how", "online"), [("any", [0, 1, 3, 4]), ("all", [0])])
def test_a_missing_value_is_offline_in_its_column(how, online, has_header):
    columns = {"state": {how: ["charging", "wifi"]}} if has_header else {"client": 0, "time": 1, "state": {how: [2, 3]}}
    text = "device,time,charging,wifi\n" * has_header + STATES
    assert list_cohorts(text, 6, 1, columns=columns, timeout_s=60) == [online]


def test_online_lists_the_states_of_all_columns(caplog):
    text = "device,time,power,net\n0,0,ac,wifi\n1,0,ac,cell\n2,0,battery,wifi\n"
    keys = {"columns": {"state": {"all": ["power", "net"]}}, "timeout_s": 60}
    assert list_cohorts(text, 3, 1, online=["ac", "wifi"], **keys) == [[0]]
    assert not caplog.text
    with pytest.raises(ScenarioError, match="'net'"):
        list_cohorts(text, 3, 1, online=["ac"], **keys)
    with pytest.raises(ScenarioError, match=r"(?s)log\.csv:2.*power.*net"):
        list_cohorts(text, 3, 1, **keys)


@pytest.mark.parametrize("state", [{}, {"any": []}, {"any": ["a"], "all": ["b"]}, {"any": ["a", "c"]}, {"one": ["a"]}])
def test_an_unclear_state_is_refused(state):
    with pytest.raises(ScenarioError, match=r"columns\.state"):
        list_cohorts("device,time,a,b\n" + STATES, 6, columns={"state": state}, timeout_s=60)


# A Wednesday and a Tuesday
MONTHS = [(0, "2024-01-03 08:00", "2024-01-03 10:00"), (1, "2024-05-07 07:00", "2024-05-07 09:00")]


@pytest.mark.parametrize("unit", [None, "s", "ms"])
@pytest.mark.parametrize(
    ("align", "expected"), [("day", {0: [1], 1: [0, 1], 2: [0]}), ("week", {0: [1], 1: [1], 25: [0], 26: [0]})]
)
def test_aligned_devices_keep_their_time_of_day(align, expected, unit):
    def write(time):
        return time if unit is None else pd.Timestamp(time).value // {"s": 10**9, "ms": 10**6}[unit]

    text = "device,start,end\n" + "".join(f"{device},{write(start)},{write(end)}\n" for device, start, end in MONTHS)
    cohorts = list_cohorts(text, 2, 40, align=align, cycle=False, time_unit=unit)
    assert {slot: cohort for slot, cohort in enumerate(cohorts) if cohort} == expected


def test_between_uses_the_aligned_times():
    text = "device,start,duration_h\n" + "".join(f"{device},{start},2\n" for device, start, _ in MONTHS)
    keys = {"align": "day", "between": ["2024-01-03 08:00", "2024-01-03 10:00"]}
    assert list_cohorts(text, 2, **keys) == [[0, 1], [0]] * 2


def test_numbers_from_zero_have_weeks_from_zero():
    text = "client,start_s,end_s\n0,0,3600\n1,432000,435600\n2,1209600,1213200\n"
    cohorts = list_cohorts(text, 3, 121, align="week")
    assert (cohorts[0], cohorts[120]) == ([0, 2], [1])


@pytest.mark.slow
@pytest.mark.parametrize("is_staggered", [True, False])
def test_the_warning_names_align_if_devices_hardly_overlap(is_staggered, caplog):
    rows = [f"{k},2024-0{k + 1}-01,2024-0{k + 1}-03\n" for k in range(4)]
    if not is_staggered:
        rows += [f"{k},2024-08-01,2024-08-03\n" for k in range(4)]
    fedsim.run(describe("device,start,end\n" + "".join(rows), 4))
    assert "3 of 4 clients never train" in caplog.text
    assert ("participation.align" in caplog.text) == is_staggered


@pytest.mark.parametrize("unit", [None, "d"])
def test_a_log_that_is_shorter_than_a_round_names_time_unit(unit, caplog):
    text = "node,time,event\n0,3.25,down\n0,12.5,up\n1,40.25,down\n1,299.5,up\n"
    list_cohorts(text, 2, round_s=86400, initially="online", time_unit=unit)
    assert ("time_unit" in caplog.text) == (unit is None)


def write_parts(name, client):
    rows = [(phone, 3600 * hour, 3600 * hour + 3600) for phone in range(12) for hour in range(phone % 4, 8, 4)]
    Path("log").mkdir()
    for part in range(3):
        frame = pd.DataFrame(rows[8 * part : 8 * part + 8], columns=[client, "start", "end"])
        frame.to_parquet(Path("log", name.format(part)), index=False)


@pytest.mark.parametrize("name", ["part-0000{}-5f1c2a7e-c000.snappy.parquet", "0123456789abcdef" * 2 + "-{}.parquet"])
def test_parts_of_a_table_are_no_devices(name, caplog):
    write_parts(name, "phone_id")
    Path("log/_SUCCESS").touch()
    keys = {"file": "log", "assign": "random"}
    with pytest.raises(ScenarioError, match="client"):
        list_cohorts(None, 12, **keys)
    assert [len(one) for one in list_cohorts(None, 12, **keys, columns={"client": "phone_id"})] == [3] * 4
    assert len(list_cohorts(None, 3, **keys, columns={"client": ""})[0]) == 3
    assert not caplog.text


@pytest.mark.parametrize("client", ["phone_id", "device"])
def test_files_that_may_be_parts_are_doubted_as_devices(client):
    write_parts("part.{}.parquet", client)
    with pytest.raises(ScenarioError, match=r"columns\.client") if client == "phone_id" else nullcontext():
        list_cohorts(None, 3, file="log", assign="random")


def test_a_numpy_matrix_is_refused_with_the_remedy():
    np.save("matrix.npy", np.eye(2))
    with pytest.raises(ScenarioError, match="savetxt"):
        build_experiment(from_dict(describe(None, 2) | {"participation": {"kind": "schedule", "file": "matrix.npy"}}))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return sensing.write_users(tmp_path_factory.mktemp("sensing") / "users", 4, 300, **SMALL)


def test_the_shipped_scenario_equals_pandas(folder):
    assert "4 users" in sensing.check(folder)
    assert [warning.key for warning in find_warnings(sensing.load_scenario(folder))] == ["data.missing"]


@pytest.mark.slow
def test_wide_files_equal_pandas():
    assert "223 features" in sensing.check(sensing.write_users(Path("users"), 2, 600))


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_all_labels_train_with_all_users_and_a_study_reads_the_log_once(folder, monkeypatch):
    read, calls = log.read_rows, []
    monkeypatch.setattr(log, "read_rows", lambda *arguments: calls.append(1) or read(*arguments))
    log._read_log.cache_clear()
    task = {"loss": "bce", "ignore_index": -1, "metrics": ["f1_macro"]}
    keys = {"data.label": ["label:*"], "data.one_hot_label": False, "task": task, "rounds": 4, "seeds": 2}
    fedsim.compare(sensing.load_scenario(folder, *keys.items()), parallel=1, out="study")
    assert len(calls) == 1
    run = next(Path("study").glob("*/preprocessing.json")).parent
    assert fedsim.open_run(run).clients.examples.tolist() == [240] * 4
    assert len(json.loads((run / "preprocessing.json").read_text())["label"]) == 8
    Path("s.yaml").write_text(json.dumps({"extends": str(sensing.SCENARIO)}))
    paths = [f"--set={key}={folder}" for key in ("data.path", "participation.file")]
    assert main(["participation", "s.yaml", *paths, "--out", "report"]) == 0


SAVED_AGAIN = {
    "German": lambda frame, path: frame.to_csv(path, index=False, sep=";", decimal=",", lineterminator="\r\n"),
    "tabs": lambda frame, path: frame.to_csv(path, index=False, sep="\t", na_rep="#N/A"),
    "quoted": lambda frame, path: frame.to_csv(
        path, index=False, quoting=1, encoding="utf-8-sig", float_format="%.15g"
    ),
    "R": lambda frame, path: frame.to_csv(path, quoting=2, na_rep="NA"),
    "booleans": lambda frame, path: frame.astype(
        dict.fromkeys([*sensing.CHARGING, *sensing.ACTIVITIES], "boolean")
    ).to_csv(path, index=False),
    "dates": lambda frame, path: frame.assign(timestamp=pd.to_datetime(frame["timestamp"], unit="s")).to_csv(
        path, index=False, date_format="%d.%m.%Y %H:%M:%S"
    ),
    "reversed": lambda frame, path: frame.iloc[::-1].to_csv(path, index=False),
}


@pytest.mark.slow
@pytest.mark.parametrize("form", SAVED_AGAIN)
def test_files_that_are_saved_again_read_alike(form, folder):
    def read(path):
        experiment = build_experiment(sensing.load_scenario(path))
        rows = experiment.data.select_examples(experiment.data.order)
        return rows.x, rows.y, [experiment.process.cohort(round) for round in range(1, 100)]

    Path("users").mkdir()
    for file in folder.iterdir():
        SAVED_AGAIN[form](pd.read_csv(file), Path("users", file.stem))
    np.testing.assert_equal(read(Path("users")), read(folder))


def write_heartbeats(form, step_s=60):
    return "device;time\n" + "".join(f"{k};{form(1440000000 + step_s * row)}\n" for k in (0, 1) for row in range(400))


@pytest.mark.parametrize(
    "form", ["{:.5E}".format, "{:.2E}".format, "{:g}".format, lambda time: f"{1000 * time:.5E}".replace(".", ",")]
)
def test_rounded_unix_times_are_refused(form):
    with pytest.raises(ScenarioError, match=r"log\.csv:2.*rounded"):
        list_cohorts(write_heartbeats(form), 2, timeout_s=600)


@pytest.mark.parametrize("header", ["device,start,end", "device,time,state"])
def test_rounding_is_the_cause_if_nobody_is_online(header):
    last = ["1.44E+09"] * 3 if "end" in header else [1, 0, 1]
    with pytest.raises(ScenarioError, match="rounded") as caught:
        list_cohorts(header + "".join(f"\n0,1.44E+09,{cell}" for cell in last), 1)
    assert "initially" not in str(caught.value)


def test_one_rounded_file_of_a_folder_is_named():
    Path("log").mkdir()
    for device, form in enumerate(["d", ".5E"]):
        Path(f"log/{device}.csv").write_text("time\n" + "".join(f"{1440000000 + k:{form}}\n" for k in range(9)))
    with pytest.raises(ScenarioError, match=r"1\.csv:2.*rounded"):
        list_cohorts(None, 2, file="log", timeout_s=600)


@pytest.mark.parametrize(
    ("form", "step_s", "is_doubted"), [(".9E", 60, False), (".18e", 60, False), (".9g", 60, False), (".6E", 1000, True)]
)
def test_exact_times_in_scientific_notation_are_read(form, step_s, is_doubted, caplog):
    expected = list_cohorts(write_heartbeats(str, step_s), 2, timeout_s=30)
    assert list_cohorts(write_heartbeats(lambda time: format(time, form), step_s), 2, timeout_s=30) == expected
    assert ("rounded" in caplog.text) == is_doubted


@pytest.mark.slow
@pytest.mark.parametrize(("how", "cells", "other"), [("any", "nan,", 1), ("all", "1,", 1), ("any", ",", 0)])
def test_a_device_without_any_state_is_named(how, cells, other, caplog):
    text = f"device,time,a,b\n0,0,1,1\n1,0,{cells}\n2,0,{other},{other}\n0,20000,1,1\n"
    fedsim.run(describe(text, 3, columns={"state": {how: ["a", "b"]}}))
    on_reading, on_training = [line for line in caplog.messages if "1 device ('1')" in line]
    assert "columns.state" in on_reading
    assert "never train" in on_training
    assert ("busier" in on_training) == (other == 0)
