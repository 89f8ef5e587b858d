"""The time on a log under both paces, against a plain event loop."""

import json
from math import ceil
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.cli import main
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.flower_app import parse_participation
from fedsim.participation.client_selection import sample_clients
from fedsim.participation.departures import Departures
from fedsim.participation.traces.pace import LogTime, Pace, assume_short_rounds
from fedsim.run_folder.reader import read_folder
from fedsim.scenario import from_dict
from tests import commands

TRACE = {"kind": "trace", "file": "log.csv", "round_s": 10}
READY = TRACE | {"pace": "ready"}
NIGHTS = [(0, 0, 30), (1, 0, 15), (2, 95, 130), (3, 100, 130), (0, 300, 320)]
FAST = {"steps_per_s": 1, "up_bytes_per_s": 1e30, "down_bytes_per_s": 1e30}
SLOW = FAST | {"steps_per_s": 0.125}
SIZE = 16


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def describe(sessions=NIGHTS, clients=4, **sections):
    Path("log.csv").write_text("device,start,end\n" + "".join(f"{k},{start},{end}\n" for k, start, end in sessions))
    return {
        "name": "pace",
        "rounds": 6,
        "data": {"dataset": "quadratic", "centers": [[k + 1.0] * SIZE for k in range(clients)]},
        "model": {"name": "point", "init": [0.0] * SIZE},
        "client": {"local_steps": 2, "lr": 0.1},
        "participation": READY,
        "engine": {"kind": "serial", "nodes": 2},
    } | sections


def read_times(run):
    return read_rounds_csv(run.folder)["virtual_s"].tolist()


def save(scenario):
    Path("s.yaml").write_text(json.dumps(scenario))
    return "s.yaml"


@pytest.mark.slow
@pytest.mark.parametrize("pace", ["fixed", "ready"])
@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(8, 32))])
def test_cohorts_and_times_equal_a_plain_event_loop(seed, pace):
    rng = np.random.default_rng(seed)
    has_deadline, invites, dropouts, compresses, has_groups, selects = (rng.random(6) < 0.55).tolist()
    has_devices = seed % 8 != 7
    round_s = [3, 10, 25][seed % 3]
    offset_s = int(rng.integers(400))
    sessions = [(k, day + rng.integers(20), day + rng.integers(25, 90)) for k in range(8) for day in (0, 200)]
    speeds = rng.uniform(0.1, 1, 8)
    deadline = 20 if has_deadline else None
    invite = 1.5 if invites and has_devices else 1
    trace = TRACE | {"round_s": round_s, "offset_s": offset_s, "between": [0, 400], "pace": pace, "dropouts": dropouts}
    scenario = describe(sessions, 8, rounds=30, seed=seed, participation=trace)
    needed = 2 / speeds + 4 * SIZE / 32 + (2 if compresses else 4) * SIZE / 8
    if has_devices:
        links = {"up_bytes_per_s": 8, "down_bytes_per_s": 32}
        scenario["devices"] = links | {"steps_per_s": speeds.tolist(), "deadline_s": deadline, "invite": invite}
    if compresses:
        # Each kept entry has a value and an index.
        scenario["uplink"] = {"codec": "topk", "k": SIZE // 4}
    if has_groups:
        scenario["groups"] = {
            "early": {"size": 4, "leaves_at": 20},
            "late": {"joins_at": 5, "participation": {**trace}},
        }
    if selects:
        trace["select"] = {"size": 2}

    def stays(client, round, now):
        if has_groups and (round >= 20 if client < 4 else round < 5):
            return 0
        time = (now + offset_s) % 400
        last = max(end for *_, end in sessions)
        ends = [end for k, start, end in sessions if k == client and start <= time < end]
        return np.inf if last in ends else sum(end - time for end in ends)

    expected = []
    start = -round_s
    now = work = 0
    for round in range(1, 31):
        start += round_s
        while pace == "ready" and (start < now or not any(stays(k, round, start) for k in range(8))):
            start += round_s
        invited = np.array([k for k in range(8) if stays(k, round, start)], int)
        wanted = max(1, int(len(invited) / invite))
        if selects:
            invited = sample_clients(invited, ceil(2 * invite), seed, "participation.select", round)
            wanted = 2
        cohort = [
            k for k in invited if not dropouts or stays(k, round, start) >= (needed[k] if has_devices else round_s)
        ]
        duration = round_s
        if has_devices:
            cohort = sorted((k for k in cohort if needed[k] <= (deadline or np.inf)), key=needed.__getitem__)[:wanted]
            is_short = deadline and len(cohort) < min(wanted, len(invited))
            duration = deadline if is_short else max(needed[cohort], default=0)
        now = start + duration if pace == "ready" else now + max(round_s, duration)
        work += duration
        expected.append((sorted(cohort), now, work))

    run = fedsim.run(scenario, out="a")
    cohorts, times, works = zip(*expected, strict=True)
    vectors = read_folder(run.folder, vector_round=0).vectors
    assert [vectors[round]["participants"].tolist() for round in range(1, 31)] == list(cohorts)
    assert read_times(run) == pytest.approx(times, rel=1e-12)
    if has_devices:
        assert read_rounds_csv("a")["virtual_work_s"].tolist() == pytest.approx(works, rel=1e-12)
    assert ("unreliable" in run.summary["virtual_s"]) == (pace == "fixed" and now > 1.05 * 30 * round_s)


@pytest.mark.parametrize("seed", range(12))
def test_waiting_skips_exactly_the_empty_rounds_of_a_fixed_pace(seed):
    rng = np.random.default_rng(seed)
    unit = [0.1, 3000, 25_000][seed % 3]
    sessions = [(k % 2, start * unit, (start + rng.integers(5, 15)) * unit) for k, start in enumerate(range(0, 99, 17))]
    keys = {"round_s": unit * [1, 0.7][seed % 2], "assign": "random", "cycle": seed < 9, "offset_s": 5 * unit}

    def build(trace):
        participation = {"kind": "all_of", "processes": [trace | keys] * (1 + seed % 4 // 2)}
        return from_dict(describe(sessions, participation=participation)).participation.process(
            EnvironmentInfo(seed, 4)
        )

    expected = [cohort.tolist() for cohort in map(build(TRACE).cohort, range(1, 200)) if len(cohort)]
    ready = build(READY)
    assume_short_rounds(ready, len(expected))
    assert expected
    assert [ready.cohort(round + 1).tolist() for round in range(len(expected))] == expected


@pytest.mark.parametrize(
    ("sessions", "sections", "times"),
    [
        (NIGHTS, {"participation": READY | {"cycle": False}, "devices": SLOW}, [16, 36, 116, 136, 316]),
        ([(0, 1, 9), (1, 11, 19)], {"participation": READY | {"between": [0, 20]}}, []),
        (
            NIGHTS,
            {
                "participation": READY | {"cycle": False},
                "groups": {"a": {"clients": [1]}, "b": {"joins_at": 4, "leaves_at": 5}},
            },
            [10, 20, 30, 110],
        ),
    ],
)
def test_a_run_ends_if_nobody_comes_again(sessions, sections, times):
    run = fedsim.run(describe(sessions, evaluate={"every": 100}, **sections), out="a")
    assert (run.summary["status"], run.summary["rounds"], run.final["round"]) == ("stopped", len(times), len(times))
    assert "online" in run.summary["reason"]
    assert not times or read_times(run) == times


def test_departures_follow_the_time_on_the_log():
    process = from_dict(describe(participation=READY | {"cycle": False})).participation.process(EnvironmentInfo(0, 4))
    departures = Departures(process)
    Pace(process).restore(LogTime(slots=np.array([0, 1, 12, 30])))
    assert [int(departures.find_departed(round).sum()) for round in range(1, 5)] == [0, 0, 1, 3]


@pytest.mark.parametrize(("trace", "times"), [(TRACE, [10, 20, 30, 40, 50]), (READY, [10, 20, 30])])
def test_the_stop_and_a_budget_use_the_time_on_the_log_without_devices(trace, times, capsys):
    run = fedsim.run(describe(participation=trace, stop={"max_virtual_s": 45}, evaluate={"every": 1}), out="a")
    assert read_times(run) == times
    capsys.readouterr()
    tables = []
    for budget in ("seconds=25", "round=2"):
        assert main(["table", "a", "--at", budget, "--format", "csv"]) == 0
        tables.append(capsys.readouterr().out.splitlines()[1])
    assert tables[0] == tables[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("participation", "times", "word"),
    [
        (TRACE | {"round_s": 15.5}, [16, 32, 47.5], None),
        (TRACE, [16, 32, 48], "pace: ready"),
        ({"kind": "all_of", "processes": [TRACE, TRACE | {"round_s": 20}]}, [16, 32, 32], "disagree"),
    ],
)
def test_views_mark_a_time_that_is_not_that_of_the_log(participation, times, word, capsys):
    from fedsim.analysis.results.run_set import RunSet
    from fedsim.analysis.results.run_sources import open_runs
    from fedsim.analysis.views.curves import MetricCurvesFigure
    from fedsim.analysis.views.dashboard import Drawing
    from fedsim.scenario.figure import Figure

    run = fedsim.run(
        describe(participation=participation, devices=SLOW, rounds=3, evaluate={"every": 1}), out="a", verbose=True
    )
    assert read_times(run) == times
    assert (f"{times[-1]}, unreliable" in "".join(capsys.readouterr())) == bool(word)
    texts = []
    for options in (["--at", "seconds=20"], ["--metric", "virtual_s"]):
        capsys.readouterr()
        assert main(["table", "a", *options]) == 0
        texts.append(" ".join(capsys.readouterr().out.split()))
    with open_runs([run.summary["run"]], run.summary["store"]) as (store, rows):
        runs = RunSet(store, rows)
        curve = Drawing("virtual").average(runs, runs.runs, "test_loss")
        assert curve.rounds.tolist() == [0, *times]
        charts = [Drawing("virtual").chart(runs, "test_loss", {"a": curve}, {})]
        charts += MetricCurvesFigure(store, tuple(rows), Figure(x="virtual_s")).panels
    assert ["unreliable" in (chart.x.label or "") for chart in charts] == [bool(word)] * 2
    for text in *texts, *(" ".join(chart.notes) for chart in charts):
        assert word in text if word else "unreliable" not in text


def test_a_gossip_client_must_stay_for_an_upload_and_a_download():
    sessions = [(0, 0, 1), (1, 0, 7.5), (2, 0, 8), (3, 0, 10)]
    devices = {"steps_per_s": 1, "up_bytes_per_s": SIZE, "down_bytes_per_s": 2 * SIZE}
    sections = {"participation": TRACE | {"dropouts": True}, "strategy": "gossip", "checkpoint": {"every": 1}}
    fedsim.run(describe(sessions, devices=devices, rounds=1, **sections), out="a")
    fedsim.resume("a", rounds=2)
    assert read_rounds_csv("a")["num_dropped_out"].iloc[-1] == 2


DIGITS = {"data": {"dataset": "digits", "clients": 4}, "model": "linear"}
LOCAL_PRIVACY = {"kind": "local", "clip": 1, "noise": 5, "budget": 4, "delta": 1e-5}
FURTHER = [
    {"strategy": {"name": "gossip", "preset": "rare"}},
    {"strategy": "fedstale_recent"},
    {"strategy": "median"},
    {"participation": READY | {"select": {"how": "oldest", "size": 1}}},
    DIGITS | {"participation": READY | {"select": {"how": "power_of_choice", "size": 1}}},
    DIGITS | {"evaluate": {"held_out": 0.25, "clients": "all"}},
    DIGITS | {"privacy": LOCAL_PRIVACY},
    DIGITS | {"client": {"work": {"name": "zeroth_order"}}},
    {"participation": TRACE},
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "sections",
    [{"strategy": "fedau"}, {"strategy": "gossip"}, *(pytest.param(one, marks=pytest.mark.full) for one in FURTHER)],
)
def test_hosts_resumes_and_branches_have_the_same_bits(sections, two_hosts):
    trace = READY | {"dropouts": True, "select": {"size": 2}}
    scenario = describe(participation=trace, devices={"steps_per_s": 0.2, "jitter": 0.5}, rounds=8) | sections
    serial = fedsim.run(scenario, out="serial")
    fedsim.run(scenario | {"rounds": 4, "checkpoint": {"every": 1}}, out="short")
    runs = [fedsim.branch("short", rounds=8, out="branch"), fedsim.resume("short", rounds=8)]
    for run in *runs, fedsim.run(scenario | {"engine": two_hosts | {"nodes": 2}}, out="hosts"):
        for key in ("params_sha256", "schedule_hash", "virtual_s"):
            assert run.summary[key] == serial.summary[key]
        assert read_times(run) == read_times(serial)
    assert main(["verify", "short"]) == 0


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize("kind", ["ray", "flower"])
def test_ray_and_flower_wait_and_stop_as_the_serial_engine_does(kind, request):
    devices = {"steps_per_s": 0.2, "jitter": 0.5}
    scenario = describe(participation=READY | {"dropouts": True}, devices=devices, strategy="fedvarp", rounds=20)
    scenario["stop"] = {"max_virtual_s": 250}
    serial = fedsim.run(scenario, out="serial")
    assert 100 < read_times(serial)[-1] < 250
    engine = {"kind": kind, "nodes": 2}
    if kind == "ray":
        engine |= {"hosts": 2, "address": request.getfixturevalue("cluster")}
    # In this process, the files that Ray leaves open would cause warnings.
    done = commands.fedsim("run", Path(save(scenario | {"engine": engine})).absolute(), "--out", Path(kind).absolute())
    assert done.returncode == 0, done.stderr
    summary = json.loads(Path(kind, "summary.json").read_text())
    assert summary["engine"]["kind"] == kind
    for key in ("params_sha256", "schedule_hash", "virtual_s", "rounds", "reason"):
        assert summary[key] == serial.summary[key]
    assert read_rounds_csv(kind)["virtual_s"].tolist() == read_times(serial)


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after", "times"), [(TRACE, "full", [10, 12]), ("full", TRACE, [2, 20])])
def test_a_branch_that_adds_or_removes_the_trace_is_marked(before, after, times):
    fedsim.run(describe(participation=before, devices=FAST, rounds=1, checkpoint={"every": 1}), out="a")
    run = fedsim.branch("a", rounds=2, participation=after, out="b")
    assert read_times(run) == times
    assert "unreliable" in run.summary["virtual_s"]
    with pytest.raises(ScenarioError, match="pace"):
        fedsim.branch("a", rounds=2, participation=READY, out="c")


@pytest.mark.parametrize(
    "sections",
    [
        {"probe": {"every": 1}},
        {"server": {"kind": "buffered", "buffer": 1, "round_s": 10}},
        {"privacy": LOCAL_PRIVACY | {"noise": "auto"}},
        {"privacy": {"kind": "central", "clip": 1, "noise": 0.01, "adaptive": {}}},
        {"participation": {"kind": "separation", "of": READY, "rounds": 1, "size": 1}},
        {"participation": {"kind": "all_of", "processes": [READY, TRACE]}},
        {"groups": {"a": {"size": 2}, "b": {"participation": READY | {"round_s": 20}}}},
        {"strategy": {"name": "gossip", "topology": {"kind": "edges", "path": "contacts.csv", "round_s": 10}}},
    ],
)
def test_ready_is_refused_where_it_cannot_hold(sections):
    Path("contacts.csv").write_text("source,target,time\n0,1,0\n1,2,10\n2,3,20\n")
    with pytest.raises(ScenarioError, match="ready"):
        from_dict(describe(**sections))


def test_nothing_reads_the_schedule_in_advance(capsys):
    assert main(["schedule", save(describe()), "--out", "s.npz"]) == 2
    assert "participation.pace" in capsys.readouterr().err
    with pytest.raises(ScenarioError, match="pace"):
        parse_participation(str(READY), 4, 0)
    with pytest.raises(ScenarioError, match="pace"):
        build_experiment(from_dict(describe())).process.cohort(1)


@pytest.mark.slow
def test_a_comparison_equals_single_runs_and_says_that_methods_may_meet_different_clients(quick_studies, capsys):
    scenario = describe(devices={"steps_per_s": 1, "up_bytes_per_s": 10}, compare=["fedavg", "scaffold"])
    assert main(["compare", save(scenario), "--seeds", "1", "--parallel", "1", "--out", "study"]) == 0
    assert "different clients" in " ".join(capsys.readouterr().out.split())
    found = sorted(read_rounds_csv(path.parent)["virtual_s"].tolist() for path in Path("study").rglob("rounds.csv"))
    assert found == [read_times(fedsim.run(scenario | {"strategy": name}, out=name)) for name in scenario["compare"]]
    assert found[0] != found[1]


@pytest.mark.full
@pytest.mark.parametrize("command", [["participation"], ["plan"], ["explain", "--seeds", "2", "--parallel", "1"]])
def test_other_commands_take_the_ready_pace(command, quick_studies):
    assert main([*command, save(describe(devices=SLOW))]) == 0
