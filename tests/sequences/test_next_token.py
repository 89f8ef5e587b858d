"""One next character, LEAF's alphabet, and LEAF's files."""

import json
from pathlib import Path

import numpy as np
import pytest

from fedsim.core import ScenarioError
from fedsim.data.reading.token_windows import LEAF_ALPHABET
from tests.sequences.helpers import build, final, own, scenario, train

TEXT = {"dataset": "text", "path": "t.txt", "window": 5, "clients": 2}
LEAF = {"dataset": "leaf", "path": "."}


def decode(x, y):
    return ["".join(LEAF_ALPHABET[token] for token in row) for row in np.column_stack([x[:], y])]


def test_the_last_target_is_that_of_the_last_position():
    Path("t.txt").write_text("abcdefg" * 200)
    every, last = (scenario(TEXT | {"targets": targets}).load_data() for targets in ("all", "last"))
    np.testing.assert_equal([last.x[:], last.y, last.test.y], [every.x, every.y[:, -1], every.test.y[:, -1]])
    model = {"name": "embedding-gru", "outputs": "last"}
    with pytest.raises(ScenarioError, match=r"data.targets: last"):
        build(TEXT, model)
    assert final(train(TEXT | {"targets": "last"}, model)) == 1


def test_leafs_alphabet_keeps_its_numbers(caplog):
    assert [LEAF_ALPHABET.index(character) for character in "\n 0A[a}"] == [0, 1, 11, 25, 51, 53, 79]
    Path("t.txt").write_text("To\tbe!" * 50)
    keys = TEXT | {"targets": "last", "alphabet": "leaf"}
    for size in 80, 90:
        data = build(keys, own("Last", size=size)).data
        assert (data.num_classes, decode(data.x, data.y)[0]) == (size, "To be!")
    assert "data.alphabet" in caplog.text


def write_leaf(part, starts, users=("ROMEO", "JULIET")):
    records = {}
    for user in users:
        text = "".join(np.random.default_rng(len(user)).choice(list(LEAF_ALPHABET), 120))
        records[user] = {"x": [text[k : k + 8] for k in starts], "y": [text[k + 8] for k in starts]}
    Path(part).mkdir(exist_ok=True)
    Path(part, "all.json").write_text(json.dumps({"users": users, "user_data": records}))
    return [x + y for record in records.values() for x, y in zip(record["x"], record["y"], strict=True)]


def test_leafs_folders_keep_their_split(caplog):
    training, test = write_leaf("train", range(80)), write_leaf("test", range(87, 100), ("JULIET", "MERCUTIO"))
    data = build(LEAF, "lstm").data
    assert (decode(data.x, data.y), decode(data.test.x, data.test.y)) == (training, test)
    assert (data.names_of_clients, data.own_test.num_examples.tolist()) == (("ROMEO", "JULIET"), [0, 13])
    tuned = scenario(LEAF | {"clients": 1}, validation=0.25).load_data()
    assert (decode(tuned.test.x, tuned.test.y), tuned.order.tolist()) == (training[60:80], [*range(53)])
    assert not caplog.text
    write_leaf("train", range(0, 100, 2))
    write_leaf("test", range(1, 100, 2))
    with pytest.raises(ScenarioError, match="allow_overlap"):
        scenario(LEAF).load_data()
    assert len(scenario(LEAF | {"allow_overlap": True}).load_data().test.y) == 100


@pytest.mark.parametrize("record", [{"x": [[0.5]], "y": [1]}, {"x": ["short"], "y": ["a"]}, {"x": ["a"]}, []])
def test_other_files_are_refused_with_the_user(record):
    write_leaf("train", range(10))
    with pytest.raises(ScenarioError, match=r"data.path.*test"):
        scenario(LEAF)
    Path("test").mkdir()
    Path("test/bad.json").write_text(json.dumps({"users": ["NURSE"], "user_data": {"NURSE": record}}))
    with pytest.raises(ScenarioError, match=r"bad.json.*NURSE"):
        scenario(LEAF).load_data()
