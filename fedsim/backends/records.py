"""Convert tasks and replies to and from Flower records. Ids and coefficients are raw bytes, which keeps them exact."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, RecordDict

from fedsim.backends import arrays
from fedsim.core import Failure, Reply, Task
from fedsim.core.client_hooks import NOTHING, Order
from fedsim.core.messages import Assignment, BufferedWork
from fedsim.core.sums import restore_request

MODEL = "model"
TASK = "task"
SUMS = "sums"
REPLY = "reply"
PARAMS = "params"
SHARED = "shared:"
VERSION = "version:"
WORDS = "words"
RAW = "raw"


def build_model_record(given: ArrayRecord, order: Order) -> ArrayRecord:
    """Return the record of a round's large arrays: the model parameters and the vectors sent to all clients."""
    if not order.shared:
        return given
    shared = {SHARED + name: one for name, one in order.shared.items()}
    return arrays.record(**{PARAMS: given[PARAMS].numpy(), **shared})


def build_versions_record(task: Task) -> ArrayRecord:
    """Return the record of an asynchronous step's large arrays: each model version and the vectors sent with it."""
    assert task.buffered is not None
    found = {f"{VERSION}{version}": params for version, params in task.buffered.models.items()}
    for version, order in task.buffered.orders.items():
        found |= {f"{VERSION}{version}:{name}": one for name, one in order.shared.items()}
    return arrays.record(**{PARAMS: task.params, **found})


def _decode_buffered_work(words: Mapping[str, Any], model: Any) -> BufferedWork:
    orders = {
        version: Order({name: model[f"{VERSION}{version}:{name}"].numpy() for name in names}, {}, pull, rate)
        for version, names, pull, rate in words["orders"]
    }
    models = {version: model[f"{VERSION}{version}"].numpy() for version in words["versions"]}
    arrivals, ahead = (tuple(map(Assignment._make, words[key])) for key in ("arrivals", "ahead"))
    return BufferedWork(arrivals, ahead, models, orders)


def encode_task(task: Task, model: Any) -> RecordDict:
    """Encode a task as records. `model` is the round's `ArrayRecord`, which the messages of all nodes share."""
    words: dict[str, Any] = {
        "round": task.round,
        "attempt": task.attempt,
        "remember": task.remember,
        "sums": [[name, *asked.options] for name, asked in task.sums.items()],
    }
    # The ids come first, where `clients` expects them.
    columns: list[npt.NDArray[Any]] = [task.clients.astype(np.int64, copy=False)]
    for asked in task.sums.values():
        columns += asked.coefficients
    if not task.order.empty:
        order = task.order
        words["order"] = [list(order.numbers), order.pull, order.rate, order.silent]
        columns += task.order.numbers.values()
    if task.everyone is not None:
        columns += [task.everyone.astype(np.int64, copy=False)]
        words["everyone"] = True
    if task.receivers is not None:
        words["receivers"] = task.receivers.tolist()
    if task.offline is not None:
        words["offline"] = task.offline.tolist()
    if (work := task.buffered) is not None:
        orders = [[version, [*order.shared], order.pull, order.rate] for version, order in work.orders.items()]
        words["buffered"] = {
            "arrivals": work.arrivals,
            "ahead": work.ahead,
            "versions": [*work.models],
            "orders": orders,
        }
    words["lengths"] = [len(column) for column in columns]
    raw = b"".join(column.tobytes() for column in columns)
    return RecordDict({MODEL: model, TASK: ConfigRecord({WORDS: json.dumps(words), RAW: raw})})


def is_task(asked: Task | RecordDict) -> bool:
    """Return whether this is a fedsim task, plain or encoded, and not a built-in Flower strategy's instruction."""
    return isinstance(asked, Task) or TASK in asked


def clients(asked: Task | RecordDict) -> npt.NDArray[np.int64]:
    """Return the clients that a task may train, in ascending order."""
    if isinstance(asked, Task):
        return asked.trainees
    words, columns = _read_header_and_columns(asked)
    return decode_task(asked).trainees if "buffered" in words else columns[0].view(np.int64)


def mark_clients_failed(asked: Task | RecordDict, struck: Mapping[int, tuple[str, str]]) -> Task | RecordDict:
    """Return a copy of a task that marks clients as failed, so that they are not trained again.

    `struck` maps a client to the kind and message of its failure. Other Flower messages are returned unchanged.
    """
    if not is_task(asked):
        return asked
    mine = [(client, *struck[client]) for client in clients(asked).tolist() if client in struck]
    if isinstance(asked, Task):
        return replace(asked, struck=tuple(Failure(*one) for one in mine))
    small: Any = asked[TASK]
    words = {**json.loads(small[WORDS]), "struck": mine}
    return RecordDict({**asked, TASK: ConfigRecord({WORDS: json.dumps(words), RAW: small[RAW]})})


def decode_task(content: RecordDict) -> Task:
    """Decode the task in a message."""
    model: Any = content[MODEL]
    words, block = _read_header_and_columns(content)
    columns = iter(block)
    clients = next(columns).view(np.int64)
    sums = {name: restore_request(options, columns) for name, *options in words["sums"]}
    order = NOTHING
    if "order" in words:
        shared = {name.removeprefix(SHARED): each.numpy() for name, each in model.items() if name.startswith(SHARED)}
        numbers, *others = words["order"]  # The other fields of `Order`: pull, rate, silent.
        order = Order(shared, {name: next(columns) for name in numbers}, *others)
    return Task(
        round=words["round"],
        params=model[PARAMS].numpy(),
        clients=clients,
        sums=sums,
        remember=words["remember"],
        attempt=words["attempt"],
        struck=tuple(Failure(client, kind, text) for client, kind, text in words.get("struck", ())),
        order=order,
        # The last column, after those of the order.
        everyone=next(columns).view(np.int64) if "everyone" in words else None,
        buffered=_decode_buffered_work(words["buffered"], model) if "buffered" in words else None,
        receivers=np.array(words["receivers"], np.int64) if "receivers" in words else None,
        offline=np.array(words["offline"], np.int64) if "offline" in words else None,
    )


def encode_reply(reply: Reply) -> RecordDict:
    """Encode a reply as records."""
    words = {
        "node": reply.node,
        "round": reply.round,
        "statistics": dict(reply.statistics),
        "seconds": dict(reply.seconds),
        "failures": [[f.client, f.kind, f.text] for f in reply.failures],
        "scalars": [len(one) for one in reply.scalars],
        **({"jobs": reply.jobs, "postponed": reply.postponed} if reply.jobs or reply.postponed else {}),
    }
    raw = b"".join([reply.clients.astype(np.int64, copy=False).tobytes(), *(one.tobytes() for one in reply.scalars)])
    return RecordDict({SUMS: arrays.record(**reply.sums), REPLY: ConfigRecord({WORDS: json.dumps(words), RAW: raw})})


def decode_reply(content: RecordDict) -> Reply:
    """Decode the reply in a message."""
    small: Any = content[REPLY]
    sums: Any = content[SUMS]
    words = json.loads(small[WORDS])
    ends = [0, *accumulate(words["scalars"])]
    numbers = np.frombuffer(small[RAW][len(small[RAW]) - 4 * ends[-1] :], np.float32)  # The scalars follow the ids.
    return Reply(
        node=words["node"],
        round=words["round"],
        clients=np.frombuffer(small[RAW][: len(small[RAW]) - 4 * ends[-1]], np.int64),
        sums={name: record.numpy() for name, record in sums.items()},
        statistics=words["statistics"],
        failures=tuple(Failure(c, kind, text) for c, kind, text in words["failures"]),
        seconds=words["seconds"],
        scalars=tuple(numbers[first:end] for first, end in pairwise(ends)),
        jobs=tuple(words.get("jobs", ())),
        postponed=tuple(words.get("postponed", ())),
    )


def _read_header_and_columns(content: RecordDict) -> tuple[dict[str, Any], list[npt.NDArray[np.float64]]]:
    """Return a task's JSON header and its columns: the ids (int64 viewed as float64), then the coefficients.

    These take only two entries of the record, because Flower checks the type of every entry.
    """
    small: Any = content[TASK]
    words: dict[str, Any] = json.loads(small[WORDS])
    block = np.frombuffer(small[RAW], np.float64)
    ends = [0, *accumulate(words["lengths"])]
    return words, [block[first:end] for first, end in pairwise(ends)]


RECORD = "peer"


def pack(action: str, fields: Mapping[str, Any], /, **arrays: npt.NDArray[Any]) -> RecordDict:
    """Encode an action's name, JSON values and one-dimensional arrays as a record.

    >>> unpack(pack("merge", {"round": 3}, clients=np.array([1, 2])))
    ('merge', {'round': 3}, {'clients': array([1, 2])})
    """
    config: dict[str, Any] = {"action": action, "told": json.dumps(fields)}
    for name, values in arrays.items():
        config[f"{values.dtype.str}|{name}"] = values.tobytes()  # The key holds the dtype.
    return RecordDict({RECORD: ConfigRecord(config)})


def unpack(content: RecordDict) -> tuple[str, dict[str, Any], dict[str, npt.NDArray[Any]]]:
    """Decode a record made by `pack`: return the action, the values and the arrays."""
    config = content.config_records[RECORD]
    arrays = {}
    for key, value in config.items():
        dtype, bar, name = key.rpartition("|")
        if bar:
            assert isinstance(value, bytes)
            arrays[name] = np.frombuffer(value, np.dtype(dtype.removeprefix("|")) if dtype != "|b1" else np.bool_)
    return str(config["action"]), json.loads(str(config["told"])), arrays


def pack_values(action: str, values: Sequence[Any]) -> RecordDict:
    """Encode the arguments or results of a call. Each is an array of any shape or a JSON value.

    >>> unpack_values(pack_values("read", [3, np.array([[1, 2]])]))
    [3, array([[1, 2]])]
    """
    arrays = {str(place): value for place, value in enumerate(values) if isinstance(value, np.ndarray)}
    plain = [value.shape if isinstance(value, np.ndarray) else value for value in values]
    return pack(action, {"values": plain}, **arrays)


def unpack_values(content: RecordDict) -> list[Any]:
    """Decode a record made by `pack_values`."""
    _, fields, arrays = unpack(content)
    values = enumerate(fields["values"])
    return [arrays[str(place)].reshape(value) if str(place) in arrays else value for place, value in values]


def count_message_bytes(content: RecordDict) -> int:
    """Return the size in bytes of the values in a message's config records."""
    return sum(
        len(value) if isinstance(value, bytes | str) else 8
        for record in content.config_records.values()
        for value in record.values()
    )
