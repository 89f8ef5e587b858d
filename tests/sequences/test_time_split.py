"""Splitting the user's examples by time, and the warnings without it."""

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_digits

import fedsim
from fedsim.core import ScenarioError
from fedsim.data.reading.series_doubts import Overlap, find_overlap
from fedsim.study.tuning.held_out import SplitFixer
from tests.sequences.helpers import final, npz, scenario, train, warnings_of, windows

BY_TIME = {"split_by": "time", "gap": 3, "test_per_client": 0.1}
SAVED = {"dataset": "tests.sequences.networks:Saved", "clients": 2}


def numbered(count, **arrays):
    return npz(x=np.arange(count)[:, None] + 0.5, y=np.arange(count) % 2, **arrays)


def numbers(x):
    return sorted(np.asarray(x)[:, 0].astype(int))


def test_each_part_is_the_end_of_what_remains_of_a_client():
    data = numbered(200, client=np.arange(200) % 2) | BY_TIME
    plain, tuned = scenario(data).load_data(), scenario(data, validation=0.25).load_data()
    assert numbers(plain.test.x) == [*range(160, 200)]
    assert sorted(plain.own[0]) == [*range(140, 154)]
    assert sorted(plain.order) == [*range(134)]
    assert numbers(tuned.test.x) == [*range(102, 134)]
    assert sorted(tuned.order) == [*range(96)]


@pytest.mark.parametrize("source", ["npz", "dataset", "lazy", "table"])
def test_clients_that_share_a_recording_share_its_cuts(source):
    np.savetxt("t.csv", np.c_[np.arange(100), np.arange(100) % 2], "%d", ",", header="a,y", comments="")
    table = {"dataset": "table", "path": "t.csv", "label": "y", "clients": 2, "features": ["a"]}
    data = {"npz": numbered(100), "dataset": SAVED, "lazy": SAVED | {"lazy": True}, "table": table}[source] | BY_TIME
    plain, tuned = scenario(data).load_data(), scenario(data, validation=0.25).load_data()
    assert numbers(plain.test.x) == [*range(80, 100)]
    assert sorted(plain.own[0]) == [*range(70, 77)]
    assert numbers(tuned.test.x) == [*range(51, 67)]
    assert sorted(tuned.order) == [*range(48)]
    assert not list(SplitFixer(True).list_caveats(scenario(data)))


def test_each_domain_is_a_recording():
    data = numbered(100, domain=np.arange(100) // 50) | {"partition": {"kind": "domains"}, "split_by": "time", "gap": 2}
    loaded = scenario(data).load_data()
    assert numbers(loaded.test.x) == [*range(40, 50), *range(90, 100)]
    assert loaded.domains.test.tolist() == [0] * 10 + [1] * 10
    assert sorted(loaded.order) == [*range(38), *range(50, 88)]


def test_arrays_from_python_keep_the_scenarios_split():
    run = fedsim.run(scenario(numbered(100) | BY_TIME), data=(np.ones((60, 2)), np.arange(60) % 2), rounds=1)
    saved = (run.folder / "scenario.yaml").read_text()
    assert "split_by: time" in saved
    assert "gap: 3" in saved


@pytest.mark.parametrize(
    ("keys", "key"), [({"gap": 1}, "gap"), (BY_TIME | {"gap": 80}, "gap"), (BY_TIME | {"order": "content"}, "order")]
)
def test_contradictions_are_refused(keys, key):
    with pytest.raises(ScenarioError, match=f"data.{key}"):
        scenario(numbered(100) | keys).load_data()


@pytest.mark.parametrize("function", ["takes_keys", "takes_any_keys"])
def test_a_dataset_keeps_its_own_parameters(function):
    data = {"dataset": f"tests.sequences.networks:{function}", "clients": 2}
    assert scenario(data | {"split_by": "day", "gap": 0.5}).load_data().x[0].tolist() == [0.5] * 3
    assert scenario(data).load_data().x[0].tolist() == [0] * 4
    with pytest.raises(ScenarioError, match=r"data\.split_by"):
        scenario(data | {"split_by": "time"}).load_data()


def random_text(**arrays):
    rng = np.random.default_rng(0)
    rows = np.concatenate([windows(rng.integers(0, 30, 108), 9) for _ in range(2)])
    return npz(x=rows[:, :-1], y=rows[:, 1:], client=np.repeat([0, 1], 100), **arrays)


def test_overlapping_windows_are_split_by_time_unless_a_key_decides(caplog):
    data = random_text()
    chosen = scenario(data | {"split_by": "time", "gap": 8}).load_data()
    assert scenario(data | {"split_by": "time", "gap": 0}).load_data().time_split.gap == 0
    assert scenario(data | {"split_by": "random"}).load_data().time_split is None
    assert not caplog.text
    for keys, key in (({}, "data.split_by"), ({"split_by": "time"}, "data.gap")):
        assert scenario(data | keys).load_data().order.tolist() == chosen.order.tolist()
        assert caplog.messages[-1].startswith(key)


def test_shuffled_windows_are_refused():
    x = np.random.default_rng(0).permutation(windows(np.random.default_rng(1).normal(size=208), 9))
    data = npz(x=x, y=np.arange(len(x)) % 2)
    with pytest.raises(ScenarioError, match=r"data\.split_by"):
        scenario(data).load_data()
    assert scenario(data | {"split_by": "random"}).load_data()


def test_a_given_test_set_does_not_excuse_the_other_parts():
    data = random_text(x_test=np.ones((4, 8), int), y_test=np.ones((4, 8), int))
    assert scenario(data).load_data().time_split is None
    assert scenario(data | {"test_per_client": 0.2}).load_data().time_split.gap == 8
    assert scenario(data, validation=0.2).load_data().time_split.gap == 8


@pytest.mark.slow
def test_random_tokens_are_unpredictable_once_they_are_split_by_time():
    data = random_text()
    assert final(train(data | {"split_by": "random"}, "gru", rounds=4)) > 0.3
    honest = train(data | BY_TIME | {"gap": 8}, "gru", rounds=4, evaluate={"clients": "all"})
    assert max(final(honest), honest.final["client_accuracy_mean"]) < 0.15


def overlap_of(x):
    return find_overlap(
        scenario(npz(x=x, y=np.arange(len(x)) % 2) | {"divide_by": 1, "split_by": "random"}).load_data()
    )


def test_overlap_is_found_in_any_arrangement():
    rng = np.random.default_rng(0)
    x = windows(rng.normal(size=(2000, 3)).round(2), 16, 8)
    assert overlap_of(x) == overlap_of(x.swapaxes(1, 2)) == overlap_of(x[:, None]) == Overlap(16, 8, True)
    assert overlap_of(x.reshape(len(x), -1)) == Overlap(48, 24, True)
    assert overlap_of(rng.permutation(x)) == Overlap(16, 8, False)
    assert overlap_of(x[::2]) is None


def test_ordinary_images_tables_and_texts_do_not_overlap():
    rng, images = np.random.default_rng(0), load_digits().images
    one_hot = np.eye(4)[rng.integers(0, 4, (2000, 12))].reshape(2000, -1)
    text = np.frombuffer(load_breast_cancer().DESCR.encode(), np.uint8)
    answers = rng.integers(1, 6, (3000, 10))
    for x in images, images.reshape(-1, 64), load_breast_cancer().data, one_hot, answers, windows(text, 16, 16):
        assert overlap_of(x) is None
    assert not warnings_of(npz(x=images, y=np.arange(len(images)) % 2) | {"normalise": "channel"})
