"""Files may name the users whom a split leaves no training row, against plain calculations with pandas."""

import pickle
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.data.client_naming import get_client_names
from fedsim.graphs.topology import EdgeList, list_edges
from fedsim.participation.devices import build_process_and_clock
from fedsim.participation.named_groups import find_members
from fedsim.scenario import from_dict

TABLE = {"dataset": "table", "path": "events.csv", "client": "user", "time": "time", "label": "y", "features": ["x"]}
TRACE = {"kind": "trace", "file": "log.csv", "round_s": 10, "cycle": False}
IDS = {
    "from 0": list(range(10)),
    "from 1": list(range(1, 11)),
    "gaps": [0, 1, 2, 4, 5, 7, 8, 9, 12, 30],
    "text": ["ann", "bob", "cy", "dee", "Eve", "eva", "fay lee", "gus", "7", "0"],
}


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_events(first_times):
    """A user has a row at each tenth time from the first. The whole part of `y` is the row's number."""
    rows = [(user, time) for user, first in first_times.items() for time in range(first, 100, 10)]
    events = pd.DataFrame(rows, columns=["user", "time"])
    events = events.assign(x=events.index % 7, y=events.index + 0.5)
    events.to_csv("events.csv", index=False)
    return events


def describe(split=None, **sections):
    data = TABLE | ({"test_after": 80} if split is None else split)
    return {"name": "users", "rounds": 3, "model": "linear-regression", "data": data, "engine": "serial"} | sections


def open_world(scenario):
    """Return the environment, and each client's ID as text."""
    data = scenario.load_data()
    world = EnvironmentInfo(0, data.num_clients, folder=scenario.folder, client_names=get_client_names(data))
    return world, np.array(data.names_of_clients)


def save_devices(users, speeds):
    table = {"client": users, "steps_per_s": speeds, "up_bytes_per_s": 1000, "down_bytes_per_s": 1000}
    pd.DataFrame(table).to_csv("devices.csv", index=False)


def read_speeds(**sections):
    scenario = from_dict(describe(**{"devices": {"file": "devices.csv"}} | sections))
    world, names = open_world(scenario)
    _, clock = build_process_and_clock(scenario.participation, scenario.devices, world)
    return dict(zip(names.tolist(), clock.steps_per_s.tolist(), strict=True))


@pytest.mark.parametrize("ids", IDS)
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.full) for seed in range(3, 24))])
def test_the_users_who_train_are_those_of_pandas(seed, ids):
    rng = np.random.default_rng([seed, list(IDS).index(ids)])
    users = IDS[ids]
    firsts = [0, 0, 0, 0, 0, 0, 70, 70, 90, 90]
    events = save_events(dict(zip(users, firsts if seed % 3 == 2 else rng.permutation(firsts).tolist(), strict=True)))
    events["user"] = events.user.astype(str)
    everyone = events.user.unique()
    split = {"test_rows": "pooled", "test_fraction": 0.6} if seed % 3 == 1 else {"test_after": 80}

    def find_trained(validation):
        if "test_after" not in split:
            data = from_dict(describe(split, validation=validation)).load_data()
            return set(events.user[data.y[data.order].astype(int).ravel()])
        train = events[events.time < 80]
        if validation:
            train = train[train.time < train.time.nlargest(int(validation * len(train))).min()]
        return set(train.user)

    clients = find_trained(None)
    assert len(clients) < len(everyone) or "test_after" not in split
    # A table needs every client of the final run. A log or a graph may list anybody.
    listed = rng.permutation([user for user in everyone if user in clients or rng.random() < 0.6])
    values = pd.Series(rng.permutation(len(listed)) + 1.0, listed)
    save_devices(listed, values)
    pd.DataFrame({"client": listed, "p": values / 16}).to_csv("chances.csv", index=False)
    online = pd.DataFrame(rng.random((len(listed), 3)) < 0.6, listed).astype(int)
    online.rename_axis("user").add_prefix("round ").to_csv("matrix.csv")
    some = [*dict.fromkeys([min(find_trained(0.1)), *rng.choice(everyone, 5)])]
    log = pd.DataFrame({"user": some, "start": 10 * rng.integers(3, size=len(some))})
    log.loc[0, "start"] = 0
    log.assign(end=log.start + 10).to_csv("log.csv", index=False)
    edges = pd.DataFrame({"source": some[1:], "target": some[:-1], "time": range(len(some) - 1)})
    edges[["source", "target"]].to_csv("edges.csv", index=False)
    edges.to_csv("contacts.csv", index=False)

    for validation in (None, 0.1):
        trained = find_trained(validation)
        assert read_speeds(split=split, validation=validation) == values[sorted(trained)].to_dict()
        world, names = open_world(from_dict(describe(split, validation=validation)))

        def build(participation, validation=validation, world=world):
            return from_dict(describe(split, validation=validation, participation=participation)).participation.process(
                world
            )

        trace = build(TRACE | {"client_ids": "names"})
        matrix = build({"kind": "schedule", "file": "matrix.csv"})
        for round in range(3):
            assert set(names[trace.cohort(round + 1)]) == set(log.user[log.start == 10 * round]) & trained
            assert set(names[matrix.cohort(round + 1)]) == set(online.index[online[round] == 1]) & trained
        chances = build({"kind": "bernoulli", "probabilities": {"law": "table", "file": "chances.csv", "column": "p"}})
        assert chances.probabilities.tolist() == (values[names] / 16).tolist()
        kept = edges[edges.source.isin(trained) & edges.target.isin(trained)]
        named = {"directed": True, "client_ids": "names"}
        for graph in EdgeList(path="edges.csv", **named), EdgeList(path="contacts.csv", round_s=1, **named):
            arcs = list_edges(graph, world)
            assert {*zip(names[arcs.senders], names[arcs.receivers], strict=True)} == {
                *zip(kept.source, kept.target, strict=True)
            }
        groups = {"some": {"clients": [str(user) for user in some[:3]], "client_ids": "names"}, "rest": {}}
        members = find_members(from_dict(describe(split, groups=groups)).groups, world).get_members(0)
        assert set(names[members]) == set(some[:3]) & trained


FIRST = {"ann": 0, "bob": 70, "cy": 0, "dee": 90, "eve": 0}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["fedavg", {"name": "gossip", "topology": {"kind": "edges", "path": "edges.csv"}}])
def test_one_set_of_files_serves_the_trials_and_the_final_runs(strategy):
    save_events(FIRST)
    save_devices(list(FIRST), 10)
    Path("log.csv").write_text("user,start,end\nbob,0,30\ncy,0,10\ndee,0,30\neve,0,20\n")
    Path("edges.csv").write_text("ann,cy\ncy,eve\nbob,eve\ndee,bob\n")
    groups = {"phones": {"clients": ["bob", "dee", "eve"], "participation": TRACE}, "rest": {}}
    scenario = describe(devices={"file": "devices.csv"}, participation=TRACE, groups=groups, strategy=strategy)
    for validation, expected in (None, {"ann": 0, "bob": 3, "cy": 1, "eve": 2}), (0.1, {"ann": 0, "cy": 1, "eve": 2}):
        clients = fedsim.run(scenario | {"validation": validation}, out=f"run{validation}").clients
        assert dict(zip(clients["name"], clients["participations"], strict=True)) == expected


def test_positions_are_those_of_the_run_without_validation():
    save_events(FIRST)
    save_devices(range(4), [1, 2, 3, 4])
    assert read_speeds() == {"ann": 1, "bob": 2, "cy": 3, "eve": 4}
    assert read_speeds(validation=0.1) == {"ann": 1, "cy": 3, "eve": 4}
    Path("speeds.pkl").write_bytes(
        pickle.dumps({k: {"computation": 1000 / 3 / k, "communication": 1} for k in range(1, 6)})
    )
    fedscale = {"file": "speeds.pkl", "batch_size": 1}
    assert read_speeds(validation=0.1, devices=fedscale) == pytest.approx({"ann": 1, "cy": 3, "eve": 4})
    for header in ("", "a,b\n"):
        Path("matrix.csv").write_text(header + "0,1\n1,1\n1,0\n0,1\n")
        scenario = from_dict(
            describe(validation=0.1, rounds=2, participation={"kind": "schedule", "file": "matrix.csv"})
        )
        world, names = open_world(scenario)
        assert names[scenario.participation.process(world).cohort(1)].tolist() == ["cy"]
    # This table fits only the clients that remain.
    save_devices(range(3), [1, 2, 3])
    assert read_speeds(validation=0.1) == {"ann": 1, "cy": 2, "eve": 3}


def test_such_a_user_needs_no_values_but_a_stranger_or_a_missing_client_is_an_error():
    save_events(FIRST)
    for value in (0, None):
        save_devices(list(FIRST), [1, 2, 3, value, 5])
        assert read_speeds() == {"ann": 1, "bob": 2, "cy": 3, "eve": 5}
    for users, named in ([*FIRST, "zed"], "zed"), (["ann", "bob", "dee", "eve"], "cy"):
        save_devices(users, 1)
        with pytest.raises(ScenarioError, match=named):
            read_speeds()


def test_users_of_the_test_file_and_dropped_short_clients_are_known():
    events = save_events(FIRST)
    save_devices(list(FIRST), [1, 2, 3, 4, 5])
    assert read_speeds(
        split={"window": 3, "test_fraction": 0.5, "short_clients": "drop", "test_rows": "per_client"}
    ) == {
        "ann": 1,
        "cy": 3,
        "eve": 5,
    }
    events[events.time < 80].to_csv("events.csv", index=False)
    events[events.time >= 80].to_csv("test.csv", index=False)
    assert read_speeds(split={"test_path": "test.csv"}) == {"ann": 1, "bob": 2, "cy": 3, "eve": 5}
    arrays = {"x": np.ones((2, 1)), "y": [0.5, 1.5], "x_test": np.ones((2, 1)), "y_test": [0.5, 1.5]}
    np.savez("data.npz", **arrays, user=["ann", "cy"], user_test=["ann", "dee"])
    save_devices(["dee", "cy", "ann"], [1, 2, 3])
    data = {"dataset": "npz", "path": "data.npz", "partition": {"kind": "natural", "column": "user"}}
    assert read_speeds(data=data) == {"ann": 3, "cy": 2}
