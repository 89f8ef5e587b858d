"""Values survive a message unchanged, including float64 values and pickling."""

from __future__ import annotations

import pickle
from typing import Any

import numpy as np
import pytest
from flwr.app import ConfigRecord, RecordDict
from ray import cloudpickle

from fedsim.backends import flower_arrays, flower_record_pickling, flower_records
from fedsim.core import Failure, LinearSum, Reply, Task
from fedsim.core.aggregation_requests import Dot, plan_requested_update_sums
from fedsim.core.client_hooks import ClientInstructions

AWKWARD = np.array([1 / 3, -0.0, 5e-324, np.pi * 1e300])


@pytest.mark.parametrize("pickler", [None, pickle, cloudpickle], ids=["plain", "pickle", "cloudpickle"])
@pytest.mark.parametrize("stale", [None, -AWKWARD], ids=["fresh", "fresh-and-stale"])
def test_task_survives_encoding(pickler: object, stale: np.ndarray | None) -> None:
    flower_record_pickling.register_record_picklers()
    params = np.arange(3, dtype=np.float32)
    sums = {"update": LinearSum(AWKWARD), "innovation": LinearSum(AWKWARD[::-1].copy(), stale, stored=True)}
    task = Task(7, params, np.array([2, 5, 2**40, 2**62]), sums, store_updates=True, attempt=2)
    content = flower_records.encode_task(task, flower_arrays.build_array_record(params=params))
    found = flower_records.decode_task(content if pickler is None else pickler.loads(pickler.dumps(content)))
    assert (found.round, found.store_updates, found.attempt) == (7, True, 2)
    assert found.clients.tolist() == task.clients.tolist()
    assert found.params.tobytes() == params.tobytes()
    assert list(found.sums) == ["update", "innovation"]
    for name, asked in sums.items():
        other = found.sums[name]
        assert other.fresh.tobytes() == asked.fresh.tobytes()
        assert (other.stale is None) == (asked.stale is None)
        assert asked.stale is None or other.stale is not None
        assert asked.stale is None or other.stale.tobytes() == asked.stale.tobytes()
        assert other.stored == asked.stored


@pytest.mark.parametrize("given", [np.array([5, 7]), np.array([5, 7], np.float32), [5, 7]])
def test_coefficients_of_any_type_arrive_as_numbers(given: Any) -> None:
    sums = {"sum": LinearSum(given, stale=given), "dot": Dot(given)}
    sent = plan_requested_update_sums(sums, 2, rounds_stored=False, needs_cohort_sum=False).requests
    task = Task(
        1,
        np.zeros(1, np.float32),
        np.array([0, 1]),
        sent,
        instructions=ClientInstructions(per_client={"visits": given}),
    )
    found = flower_records.decode_task(
        flower_records.encode_task(task, flower_arrays.build_array_record(params=task.params))
    )
    arrived = [
        found.sums["sum"].fresh,
        found.sums["sum"].stale,
        found.sums["dot"].weights,
        found.instructions.per_client["visits"],
    ]
    assert np.array_equal(arrived, [[5, 7]] * 4)


def test_reply_survives_encoding() -> None:
    flower_record_pickling.register_record_picklers()
    failure = Failure(4, "raised", "Traceback ...\nValueError: ünsound")
    reply = Reply(1, 7, np.array([3, 9]), {"update": AWKWARD}, {"loss": 1 / 3}, (failure,), {"train": 0.1})
    found = flower_records.decode_reply(pickle.loads(pickle.dumps(flower_records.encode_reply(reply))))
    assert found.sums["update"].tobytes() == AWKWARD.tobytes()
    assert found.clients.tolist() == [3, 9]
    assert (found.node, found.round, found.statistics, found.failures) == (1, 7, {"loss": 1 / 3}, (failure,))


def test_empty_task_and_empty_reply_survive_encoding() -> None:
    params = np.zeros(1, np.float32)
    task = Task(1, params, np.array([0]), {})
    assert (
        flower_records.decode_task(
            flower_records.encode_task(task, flower_arrays.build_array_record(params=params))
        ).sums
        == {}
    )
    empty = Reply(0, 1, np.zeros(0, np.int64), {"update": np.zeros(1)})
    assert flower_records.decode_reply(flower_records.encode_reply(empty)).clients.tolist() == []


def test_unpickled_record_still_validates_its_values() -> None:
    flower_record_pickling.register_record_picklers()
    record = pickle.loads(pickle.dumps(RecordDict({"told": ConfigRecord({"round": 1})})))
    with pytest.raises(TypeError):
        record["told"]["round"] = object()
    with pytest.raises(TypeError):
        record["more"] = 3


def test_records_are_small_when_pickled() -> None:
    flower_record_pickling.register_record_picklers()
    content = RecordDict({"told": ConfigRecord({"round": 1})})
    assert len(cloudpickle.dumps(content)) < 200
