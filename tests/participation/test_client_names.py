"""Every input file finds a client by the name that the data give it."""

import json
import pickle

import numpy as np
import pytest
from PIL import Image

from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict

COUNT, ROUNDS = 5, 6
TABLE = {"dataset": "table", "path": "data.csv", "label": "y", "client": "site"}
TRACE = {"kind": "trace", "file": "trace.csv", "round_s": 1}
NAMINGS = {
    "words": lambda rng: rng.permutation(["Long Beach", "Malmö", "oslo", "Cork", "Zug"]).tolist(),
    "from 1": lambda rng: rng.permutation(np.arange(1, COUNT + 1)).tolist(),
    "from 0": lambda rng: rng.permutation(COUNT).tolist(),
    "sparse": lambda rng: rng.choice(10**6, COUNT, replace=False).tolist(),
}


def write(path, header, rows, rng=None):
    rows = rows if rng is None else [rows[index] for index in rng.permutation(len(rows))]
    path.write_text("".join(",".join(map(str, row)) + "\n" for row in [header, *rows]), encoding="utf-8")


def write_data(folder, kind, names, rng):
    """Give client k four examples whose feature is k. Return the section `data`."""
    owners = rng.permutation(np.repeat(np.arange(len(names)), 4))
    labels = np.arange(len(owners)) % 2
    if kind == "table":
        write(folder / "data.csv", ["site", "x", "y"], [[names[k], k, y] for k, y in zip(owners, labels, strict=True)])
        return TABLE | {"test_fraction": 0.25}
    if kind == "image_folder":
        for number, (k, y) in enumerate(zip(owners, labels, strict=True)):
            (parent := folder / "images" / str(names[k]) / str(y)).mkdir(parents=True, exist_ok=True)
            Image.new("L", (2, 2), int(k)).save(parent / f"{number}.png")
        return {"dataset": kind, "path": "images", "size": 2, "normalise": None, "test_fraction": 0.25}
    np.savez(folder / "data.npz", x=owners[:, None] * 1.0, y=labels, client=np.array(names)[owners])
    split = {str(names[k]): np.flatnonzero(owners == k).tolist() for k in rng.permutation(len(names))}
    (folder / "split.json").write_text(json.dumps(split))
    partition = {"kind": "natural"} if kind == "npz" else {"kind": "indices", "path": "split.json"}
    count = {"clients": len(names)} if kind == "npz" else {}
    return {"dataset": "npz", "path": "data.npz", "partition": partition, "test_fraction": 0.25, **count}


def load(folder, **sections):
    return from_dict({"name": "n", "rounds": ROUNDS, "model": "linear", **sections}, folder=str(folder))


def identify(data):
    """Return the k of each position."""
    x = data.rows(np.arange(data.num_clients), np.tile(np.arange(4), (data.num_clients, 1))).x
    values = np.rint(x * data.divisor).astype(int).reshape(data.num_clients, -1)
    assert (values == values[:, :1]).all()
    return values[:, 0]


@pytest.mark.parametrize("naming", NAMINGS)
@pytest.mark.parametrize("kind", ["table", "npz", "split", "image_folder"])
@pytest.mark.slow
def test_renaming_and_shuffling_leave_each_client_its_data_availability_device_and_neighbors(tmp_path, kind, naming):
    for seed in range(3):
        rng = np.random.default_rng([seed, len(kind), len(naming)])
        (folder := tmp_path / str(seed)).mkdir()
        names = NAMINGS[naming](rng)
        in_matrix, in_trace = rng.random((2, COUNT, ROUNDS)) < 0.7
        write(folder / "m.csv", ["", *range(ROUNDS)], [[name, *in_matrix[k]] for k, name in enumerate(names)], rng)
        windows = [[names[k], round, round + 1] for k, round in np.argwhere(in_trace)]
        write(folder / "trace.csv", ["client", "start_s", "end_s"], windows, rng)
        speeds = ["client", "steps_per_s", "up_bytes_per_s", "down_bytes_per_s"]
        write(folder / "devices.csv", speeds, [[name, k + 1, 1, 1] for k, name in enumerate(names)], rng)
        write(folder / "edges.csv", ["a", "b"], [names[k : k + 2] for k in range(COUNT - 1)], rng)
        processes = [{"kind": "schedule", "file": "m.csv"}, TRACE | {"cycle": False}]
        scenario = load(
            folder,
            data=write_data(folder, kind, names, rng),
            participation={"kind": "all_of", "processes": processes},
            devices={"file": "devices.csv"},
            strategy={"name": "gossip", "topology": {"kind": "edges", "path": "edges.csv"}},
        )
        experiment = build_experiment(scenario)
        who = identify(experiment.data)
        for round in range(ROUNDS):
            expected = np.flatnonzero(in_matrix[:, round] & in_trace[:, round])
            assert sorted(who[experiment.process.cohort(round + 1)]) == expected.tolist()
        assert experiment.clock.steps_per_s.tolist() == (who + 1).tolist()
        graph = scenario.strategy.get_graph(experiment.environment_info, 1)
        assert np.abs(who[graph.senders] - who[graph.receivers]).tolist() == [1] * (2 * COUNT - 2)


def prepare_trace(folder, names, label, **keys):
    data = write_data(folder, "table", names, np.random.default_rng(0))
    write(folder / "trace.csv", ["client", "start_s", "end_s"], [[label, 0, 9]])
    return load(folder, data=data, participation=TRACE | keys)


@pytest.mark.parametrize(
    ("label", "ids", "position", "warns"),
    [
        (1, "names", 0, False),
        (1, "positions", 1, False),
        (0, None, 0, True),
        ("4.0", None, 3, False),
    ],
)
def test_a_run_says_how_it_read_numbers_that_can_be_names_or_positions(tmp_path, caplog, label, ids, position, warns):
    experiment = build_experiment(prepare_trace(tmp_path, [1, 2, 3, 4], label, client_ids=ids))
    assert experiment.process.cohort(1).tolist() == [position]
    assert ("client_ids" in caplog.text) == warns


def test_a_number_that_fits_both_ways_is_refused(tmp_path):
    with pytest.raises(ScenarioError, match="client_ids"):
        build_experiment(prepare_trace(tmp_path, [1, 2, 3, 4], 1))


@pytest.mark.parametrize(("label", "ids"), [("Oslo", None), (7, None), (0, "names"), ("Cork", "positions")])
def test_an_unknown_client_is_rejected_with_its_line(tmp_path, label, ids):
    with pytest.raises(ScenarioError, match=r"trace\.csv:2:1: client"):
        build_experiment(prepare_trace(tmp_path, ["Cork", "Zug"], label, client_ids=ids))


def test_a_group_finds_its_clients_by_name(tmp_path):
    prepare_trace(tmp_path, ["a", "b", "c"], "c")
    groups = [{"size": 1, "process": {"kind": "full"}}, {"size": 2, "process": TRACE}]
    scenario = load(tmp_path, data=TABLE | {"test_fraction": 0.25}, participation={"kind": "groups", "groups": groups})
    assert build_experiment(scenario).process.cohort(1).tolist() == [0, 2]


def test_fedscale_devices_are_found_by_their_keys(tmp_path):
    data = write_data(tmp_path, "table", [2, 3], np.random.default_rng(0))
    devices = {key: {"computation": 1, "communication": 8 * key} for key in (1, 2, 3)}
    (tmp_path / "capacity").write_bytes(pickle.dumps(devices))
    with pytest.raises(ScenarioError, match="client_ids"):
        build_experiment(load(tmp_path, data=data, devices={"file": "capacity", "batch_size": 1}))
    for ids, keys in (("names", [2, 3]), ("positions", [1, 2])):
        scenario = load(tmp_path, data=data, devices={"file": "capacity", "batch_size": 1, "client_ids": ids})
        assert (build_experiment(scenario).clock.up_bytes_per_s / 1024).tolist() == keys


@pytest.mark.slow
def test_a_trace_with_names_can_be_fitted(tmp_path):
    windows = [[name, start, start + 3] for name in ("Oslo", "Cork") for start in range(len(name), 60, 7)]
    write(tmp_path / "trace.csv", ["client", "start_s", "end_s"], windows)
    arguments = ["fit", str(tmp_path / "trace.csv"), "--kind", "markov", "--out", str(tmp_path / "fit.png")]
    assert main(["participation", *arguments]) == 0


def test_a_matrix_may_have_a_header_without_a_column_of_names(tmp_path):
    (tmp_path / "m.csv").write_text("r1,r2,r3\n1,1,1\n0,0,1\n0,1,0\n")
    sections = {"data": {"dataset": "digits", "clients": 3}, "participation": {"kind": "schedule", "file": "m.csv"}}
    scenario = load(tmp_path, **sections)
    assert build_experiment(scenario).process.cohort(1).tolist() == [0]


def test_a_misspelled_name_in_an_edge_list_is_not_blamed_on_connectivity(tmp_path):
    data = write_data(tmp_path, "table", ["Cork", "Oslo", "Zug"], np.random.default_rng(0))
    write(tmp_path / "edges.csv", ["from", "to"], [["Cork", "Oslo"], ["Olso", "Zug"]])
    strategy = {"name": "gossip", "topology": {"kind": "edges", "path": "edges.csv"}}
    with pytest.raises(ScenarioError, match=r"edges\.csv:3:") as raised:
        build_experiment(load(tmp_path, data=data, strategy=strategy))
    assert "allow_disconnected" not in str(raised.value)
