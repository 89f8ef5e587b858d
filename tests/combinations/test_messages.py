"""The byte counts and the simulated clock follow the true size of each message."""

import numpy as np
import pytest

import fedsim
from tests.combinations.cases import Result, write_data
from tests.combinations.features import plugin

BASE = {
    "name": "case",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "linear"},
    "client": {"local_steps": 1, "lr": 0.2},
    "engine": {"kind": "serial", "nodes": 2},
}
MODEL = 4 * 650
EF21 = {"codec": "topk", "k": 0.1, "feedback": "ef21"}
TOP_K = 65 * (4 + 4)
INSTANT = {"steps_per_s": 1e15, "up_bytes_per_s": 1e15, "down_bytes_per_s": 1e15}
UPLINK = INSTANT | {"up_bytes_per_s": 1.0}
DOWNLINK = INSTANT | {"down_bytes_per_s": 1.0}
ONE_AT_A_TIME = {"kind": "buffered", "concurrency": 1}


@pytest.fixture
def run(tmp_path):
    def run(**sections):
        return Result(fedsim.run(BASE | sections, out=tmp_path / "run", overwrite=True))

    return run


def read(result, metric):
    return np.array([*result.read(metric).values()])


def read_seconds(result):
    return np.diff(read(result, "virtual_s"), prepend=0.0)


@pytest.mark.parametrize(
    ("sections", "discarded"),
    [
        ({"devices": {"steps_per_s": [4.0, 3.0, 2.0, 1.0], "deadline_s": 0.4}}, "num_late"),
        ({"devices": {"steps_per_s": [4.0, 3.0, 2.0, 1.0], "invite": 2.0}}, "num_surplus"),
        ({"faults": {"message_loss": 0.5}}, "num_lost"),
        ({"faults": {"nan": 0.5}}, "num_crashed"),
        ({"server": {"kind": "buffered", "max_staleness": 1}}, "num_late"),
        ({"server": {"kind": "buffered"}, "faults": {"message_loss": 0.5}}, "num_lost"),
        ({"server": {"kind": "buffered", "buffer": 2}, "faults": {"nan": 0.5}}, "num_crashed"),
    ],
)
@pytest.mark.slow
def test_a_reply_that_the_server_discards_is_counted(sections, discarded, run):
    result = run(**sections, on_client_error="drop")
    assert read(result, discarded).any()
    np.testing.assert_equal(read(result, "bytes_up"), MODEL * (read(result, "cohort_size") + read(result, discarded)))


@pytest.mark.parametrize("server", [{"kind": "rounds"}, {"kind": "buffered"}])
def test_a_client_that_crashes_receives_the_model_and_sends_nothing(server, run):
    result = run(server=server, faults={"crash": 0.5}, on_client_error="drop")
    assert read(result, "num_crashed").any()
    np.testing.assert_equal(read(result, "bytes_up"), MODEL * read(result, "cohort_size"))
    np.testing.assert_equal(read(result, "bytes_down"), MODEL * read(result, "num_invited"))


def test_a_flower_strategy_sends_the_model_only_to_the_clients_that_it_samples(run):
    strategy = {"name": "stock", "flower": "FedAvg", "options": {"fraction_train": 0.5}}
    result = run(strategy=strategy, engine={"kind": "serial", "nodes": 4})
    assert read(result, "bytes_down").tolist() == read(result, "bytes_up").tolist() == [2 * MODEL] * 3


@pytest.mark.parametrize(("strategy", "vectors"), [("mifa", 1), ("scaffold", 2)])
def test_the_first_upload_under_ef21_takes_the_time_of_a_whole_vector(strategy, vectors, run):
    cohorts = {"kind": "schedule", "cohorts": [[0], [0], [0, 1]]}
    result = run(strategy=strategy, uplink=EF21, devices=UPLINK, participation=cohorts)
    np.testing.assert_equal(read(result, "bytes_up") / vectors, [MODEL, TOP_K, MODEL + TOP_K])
    np.testing.assert_allclose(read_seconds(result) / vectors, [MODEL, TOP_K, MODEL])


def test_a_first_upload_under_ef21_can_miss_the_deadline(run):
    result = run(uplink=EF21, devices=UPLINK | {"up_bytes_per_s": [1.0, 1.0, 1.0, 10.0], "deadline_s": 1000.0})
    assert read(result, "num_late").tolist() == [3, 3, 3]
    assert read(result, "bytes_up").tolist() == [4 * MODEL, 3 * MODEL + TOP_K, 3 * MODEL + TOP_K]


@pytest.mark.parametrize(
    "sections",
    [
        {"server": ONE_AT_A_TIME | {"buffer": 3}},
        {"server": ONE_AT_A_TIME, "faults": {"nan": 0.3, "message_loss": 0.3}, "on_client_error": "drop"},
        {"server": {"kind": "buffered", "arrivals": [[[step % 3, step]] for step in range(8)]}},
    ],
)
@pytest.mark.slow
def test_a_buffered_server_waits_for_the_bytes_that_it_counts(sections, run):
    result = run(**sections, rounds=8, uplink=EF21, devices=UPLINK)
    assert read(result, "bytes_up")[0] >= MODEL
    assert (read(result, "bytes_up") % MODEL).any()
    np.testing.assert_allclose(read_seconds(result), read(result, "bytes_up"))


@pytest.mark.parametrize(("server", "clients"), [({"kind": "rounds"}, 4), (ONE_AT_A_TIME, 1)])
@pytest.mark.slow
def test_arrays_of_any_size_travel_with_the_model(server, clients, run, tmp_path):
    sections = {
        "strategy": {"name": plugin("messages.py:Broadcasts"), "first": 2},
        "server": server,
        "devices": DOWNLINK,
    }
    result = run(**sections)
    sizes = MODEL + 4 * np.array([3, 13, 13])
    np.testing.assert_equal(read(result, "bytes_down"), clients * sizes)
    np.testing.assert_allclose(read_seconds(result), sizes)
    fedsim.run(BASE | sections, rounds=2, checkpoint={"every": 1}, out=tmp_path / "half")
    np.testing.assert_equal(
        read(Result(fedsim.resume(tmp_path / "half", rounds=3)), "virtual_s"), read(result, "virtual_s")
    )


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedex", "rolora"])
def test_the_clock_follows_the_changing_messages_of_lora(method, run, tmp_path):
    model = {"name": plugin("nets.py:Plain"), "lora": {"rank": 1, "targets": ["hidden"], "method": method}}
    write_data(tmp_path)
    data = {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 4}
    result = run(model=model, data=data, devices=UPLINK | {"down_bytes_per_s": 1.0})
    sizes = (read(result, "bytes_down") + read(result, "bytes_up")) / 4
    assert sizes[0] != sizes[1]
    np.testing.assert_allclose(read_seconds(result), sizes)


def test_declared_uploads_are_counted_and_not_compressed(run):
    client = BASE["client"] | {"hooks": [{"name": plugin("messages.py:Reports")}]}
    result = run(client=client, uplink={"codec": "topk", "k": 0.1}, devices=UPLINK)
    assert read(result, "bytes_up").tolist() == [4 * (TOP_K + 4 * 7)] * 3
    np.testing.assert_allclose(read_seconds(result), TOP_K + 4 * 7)


@pytest.mark.parametrize(
    "sections",
    [
        {"participation": {"kind": "schedule", "cohorts": [[0], [3], [2]]}},
        {"server": {"kind": "buffered", "arrivals": [[[0, 0]], [[3, 1]], [[2, 2]]]}},
    ],
)
def test_a_mask_shrinks_the_messages_of_each_client(sections, run):
    client = BASE["client"] | {"hooks": [{"name": plugin("messages.py:Window"), "shrinks": True}]}
    result = run(**sections, client=client, devices=UPLINK | {"down_bytes_per_s": 1.0})
    sizes = [MODEL, MODEL // 5, MODEL // 5]
    assert read(result, "bytes_down").tolist() == read(result, "bytes_up").tolist() == sizes
    np.testing.assert_allclose(read_seconds(result), 2 * np.array(sizes))


def test_a_custom_loop_announces_how_many_scalars_it_sends(run):
    result = run(client=BASE["client"] | {"work": plugin("messages.py:ThreeScalars")}, devices=UPLINK)
    assert read(result, "bytes_up").tolist() == [4 * 12] * 3
    np.testing.assert_allclose(read_seconds(result), 12)
