"""Splits that do not depend on the seed or the copy: `indices`, `data.order` and the hospitals of `heart-disease`."""

import json

import numpy as np
import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.engine.trained.record import describe_data
from fedsim.participation.schedules.file import read_schedule
from fedsim.scenario import from_dict, override, scenario_hash
from tests.data.stand_ins import write_cifar, write_heart_disease

SPLIT = {"kind": "indices", "path": "split.json"}


def build(folder, **data):
    return from_dict({"name": "s", "rounds": 1, "model": "linear", "data": data}, folder=str(folder))


def split_digits(folder, split, partition=SPLIT, **keys):
    (folder / "split.json").write_text(split if isinstance(split, str) else json.dumps(split))
    return build(folder, dataset="digits", partition=partition, **keys)


def list_rows(data):
    return [sorted(part.tolist()) for part in np.split(data.order, data.offsets[1:-1])]


def test_numeric_keys_are_ids_and_the_file_sets_the_clients(tmp_path):
    lists = [[client, 1796 - client] for client in range(12)]
    by_id = {key: lists[int(key)] for key in sorted(map(str, range(12)))}
    for split in (lists, by_id, {f"site {k}": [float(i) for i in rows] for k, rows in enumerate(lists)}):
        scenario = split_digits(tmp_path, split)
        data = scenario.load_data()
        assert (scenario.num_clients, list_rows(data), len(data.test.y)) == (12, lists, 1797 - 24)


def test_indices_keep_their_meaning_in_a_part_of_the_data(tmp_path):
    split = [[*range(0, 1797, 2)], [*range(1, 1797, 2)]]
    data = split_digits(tmp_path, split, {"kind": "fraction", "share": 0.5, "of": SPLIT}).load_data()
    assert [{row % 2 for row in rows} for rows in list_rows(data)] == [{0}, {1}]
    assert (len(data.order), len(data.test.y)) == (719, 359)


@pytest.mark.parametrize("wrong", [[1797], [-1], [1.5], ["2"], [True], [float("nan")], [10**30], [], [0], [2, 2], 3])
def test_bad_index_names_its_client(tmp_path, wrong):
    with pytest.raises(ScenarioError, match=r"data\.partition\.path: .*client lyon") as raised:
        split_digits(tmp_path, {"oslo": [0], "lyon": wrong}).load_data()
    assert "data.clients" not in str(raised.value)


@pytest.mark.parametrize("text", ["", "[]", "3", '{"1": [0], "01": [1]}', '{"a": [0], "a": [1]}'])
def test_bad_split_file_is_rejected(tmp_path, text):
    with pytest.raises(ScenarioError, match=r"data\.partition\.path"):
        split_digits(tmp_path, text)


def test_split_file_is_part_of_the_run(tmp_path):
    with pytest.raises(ScenarioError, match=r"data\.clients"):
        split_digits(tmp_path, [[0], [1]], clients=3).load_data()
    before = scenario_hash(split_digits(tmp_path, [[0], [1]]))
    scenario = split_digits(tmp_path, [[0], [2]])
    assert scenario_hash(scenario) != before
    fedsim.run(scenario, out=tmp_path / "run")
    assert main(["verify", str(tmp_path / "run")]) == 0


@pytest.mark.parametrize("dataset", ["cifar10", "npz"])
def test_content_order_gives_shuffled_copies_the_same_clients(tmp_path, dataset):
    def load(shuffle, order):
        path = tmp_path / f"{shuffle}{order}.npz"
        if dataset == "cifar10":
            write_cifar(path, 10, shuffle)
        else:  # Equal features have different labels.
            rows = np.random.default_rng(shuffle).permutation(30)
            np.savez(path, x=rows[:, None] % 7 / 7, y=rows % 3, x_test=rows[:, None] / 30, y_test=rows % 3)
        data = build(tmp_path, dataset=dataset, path=path.name, clients=3, order=order).load_data()
        return [array.tobytes() for array in (data.x[data.order], data.y[data.order], data.test.x, data.test.y)]

    assert load(1, "content") == load(2, "content")
    assert load(1, "file") != load(2, "file")


def test_each_hospital_is_a_client_with_its_own_scale_and_test_set(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSIM_DATA", str(tmp_path / "cache"))
    write_heart_disease(tmp_path / "other")
    assert main(["data", "get", "heart-disease", "--from", str(tmp_path / "other")]) == 2
    write_heart_disease(tmp_path / "cache" / "heart-disease")
    data = build(tmp_path, dataset="heart-disease").load_data()
    assert data.num_examples.tolist() == [199, 172, 30, 85]
    assert data.own_test.num_examples.tolist() == [104, 89, 16, 45]
    for rows in list_rows(data):
        np.testing.assert_allclose(data.x[rows].mean(axis=0), np.zeros(13), atol=1e-5)
        np.testing.assert_allclose(data.x[rows].std(axis=0, ddof=1), np.ones(13), atol=1e-5)


def test_schedule_reads_a_matrix_of_clients_by_rounds(tmp_path):
    path = tmp_path / "matrix.csv"
    for text in ("1,0,1\n0,0,1\n", ",0,1,2\nOslo,1,0,1.0\nLyon,0,0,1\n"):
        path.write_text(text)
        assert np.unpackbits(read_schedule(path).matrix, axis=1, count=2).tolist() == [[1, 0], [0, 0], [1, 1]]
    for text in ("1,0,1\n0,2,1\n", "1,0,1\n0,1\n"):
        path.write_text(text)
        with pytest.raises(ScenarioError, match=r"matrix\.csv:2"):
            read_schedule(path)


def test_clients_weighted_by_examples_give_the_accuracy_on_the_whole_test_set(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSIM_DATA", str(tmp_path))
    write_heart_disease(tmp_path / "heart-disease")
    scenario = override(build(tmp_path, dataset="heart-disease"), ["evaluate={clients: all, client_weights: examples}"])
    final = fedsim.run(scenario, out=tmp_path / "run").summary["final"]
    assert final["client_accuracy_mean"] == pytest.approx(final["test_accuracy"])
    assert final["client_accuracy_sd"] > 0


def test_the_record_has_each_hospitals_scale(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSIM_DATA", str(tmp_path))
    write_heart_disease(tmp_path / "heart-disease")
    data = build(tmp_path, dataset="heart-disease").load_data()
    record = describe_data(data)
    for rows, mean, std in zip(list_rows(data), record["mean"], record["std"], strict=True):
        one_hot = (data.x[rows] * std + mean)[:, -5:]
        assert {*one_hot.round(4).flat} == {0, 1}
