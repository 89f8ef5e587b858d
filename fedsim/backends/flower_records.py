"""Convert training tasks and replies to and from Flower records. Ids and coefficients are sent as exact raw bytes."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, RecordDict

from fedsim.backends import flower_arrays
from fedsim.core import Failure, Reply, Task
from fedsim.core.aggregation_requests import NodeRequest, deserialize_sum_request
from fedsim.core.client_hooks import NO_INSTRUCTIONS, ClientInstructions
from fedsim.core.messages import AsyncTrainingJobs, ClientTrainingJob
from fedsim.core.row_blocks import RowBlocks

MODEL = "model"
TASK = "task"
SUMS = "sums"
REPLY = "reply"
PARAMS = "params"
SHARED = "shared:"
VERSION = "version:"
HEADER = "words"
RAW = "raw"
TRIAL = "trial"


def build_model_record(params_record: ArrayRecord, order: ClientInstructions) -> ArrayRecord:
    """Return a Flower record with the model parameters and any other vectors that all clients receive in a round."""
    if not order.shared:
        return params_record
    shared = {SHARED + name: array for name, array in order.shared.items()}
    return flower_arrays.build_array_record(**{PARAMS: params_record[PARAMS].numpy(), **shared})


def build_async_model_versions_record(task: Task) -> ArrayRecord:
    """Return the versions of the model from which asynchronous clients train, with the vectors sent beside each."""
    assert task.buffered is not None
    versions = {f"{VERSION}{version}": params for version, params in task.buffered.models.items()}
    for version, order in task.buffered.instructions.items():
        versions |= {f"{VERSION}{version}:{name}": array for name, array in order.shared.items()}
    return flower_arrays.build_array_record(**{PARAMS: task.params, **versions})


def _decode_async_training_work(header: Mapping[str, Any], model: Any) -> AsyncTrainingJobs:
    orders = {
        version: ClientInstructions(
            {name: model[f"{VERSION}{version}:{name}"].numpy() for name in names}, {}, pull, rate
        )
        for version, names, pull, rate in header["orders"]
    }
    models = {version: model[f"{VERSION}{version}"].numpy() for version in header["versions"]}
    arrivals, ahead = (tuple(map(ClientTrainingJob._make, header[key])) for key in ("arrivals", "ahead"))
    return AsyncTrainingJobs(arrivals, ahead, models, orders)


def encode_task(task: Task, model: Any) -> RecordDict:
    """Encode a node's task. All messages of a round share the record `model`."""
    header: dict[str, Any] = {
        "round": task.round,
        "attempt": task.attempt,
        "remember": task.store_updates,
        "sums": [[name, *sum_request.serialized_fields] for name, sum_request in task.sums.items()],
    }
    # The ids come first, where `read_task_clients` expects them.
    columns: list[npt.NDArray[Any]] = [task.clients.astype(np.int64, copy=False)]
    for sum_request in task.sums.values():
        columns += sum_request.coefficients
    if not task.instructions.is_empty:
        order = task.instructions
        header["order"] = [list(order.per_client), order.proximal_mu, order.lr_factor, order.skips_communication]
        columns += [rows.reshape(-1) for rows in order.per_client.values()]
        if shapes := {name: rows.shape for name, rows in order.per_client.items() if rows.ndim > 1}:
            header["shapes"] = shapes
    if task.all_clients is not None:
        columns += [task.all_clients.astype(np.int64, copy=False)]
        header["everyone"] = True
    if task.receivers is not None:
        header["receivers"] = task.receivers.tolist()
    if task.offline is not None:
        header["offline"] = task.offline.tolist()
    if task.offline_steps is not None:
        header["offline_steps"] = task.offline_steps.tolist()
    if (work := task.buffered) is not None:
        orders = [
            [version, [*order.shared], order.proximal_mu, order.lr_factor]
            for version, order in work.instructions.items()
        ]
        header["buffered"] = {
            "arrivals": work.arrivals,
            "ahead": work.early_jobs,
            "versions": [*work.models],
            "orders": orders,
        }
    header["lengths"] = [len(column) for column in columns]
    raw = b"".join(column.tobytes() for column in columns)
    content = RecordDict({MODEL: model, TASK: ConfigRecord({HEADER: json.dumps(header), RAW: raw})})
    if task.from_trial is not None:
        content[TRIAL] = flower_arrays.build_array_record(**task.from_trial)
    return content


def read_trial_results(content: RecordDict) -> dict[str, npt.NDArray[Any]] | None:
    """Return `Task.from_trial` of a task, or of the instruction of a Flower strategy."""
    record: Any = content.get(TRIAL)
    return None if record is None else {name: array.numpy() for name, array in record.items()}


def is_training_task(request: Task | RecordDict) -> bool:
    """Return whether a request is a fedsim task, encoded or not, rather than a message of Flower's strategies."""
    return isinstance(request, Task) or TASK in request


def read_task_clients(request: Task | RecordDict) -> npt.NDArray[np.int64]:
    """Return the ascending ids of the clients that a task, encoded or not, may train."""
    if isinstance(request, Task):
        return request.clients_to_train
    header, columns = _read_task_header_and_arrays(request)
    return decode_task(request).clients_to_train if "buffered" in header else columns[0].view(np.int64)


def list_clients_to_train(request: Task | RecordDict) -> npt.NDArray[np.int64] | None:
    """Return the clients, also absent ones, that a task or a `train` command trains. Return None for other messages."""
    if is_training_task(request):
        task = request if isinstance(request, Task) else decode_task(request)
        return task.clients_to_train if task.offline is None else np.concatenate([task.clients_to_train, task.offline])
    assert not isinstance(request, Task)
    if is_node_command(request) and request.config_records[ACTION_RECORD]["action"] == "train":
        return decode_node_command(request)[2]["clients"]
    return None


def mark_clients_failed(request: Task | RecordDict, failures: Mapping[int, tuple[str, str]]) -> Task | RecordDict:
    """Copy a task with each failed client's kind and text, so that a retry skips it. Other requests stay."""
    if not is_training_task(request):
        return request
    failed = [(client, *failures[client]) for client in read_task_clients(request).tolist() if client in failures]
    if isinstance(request, Task):
        return replace(request, crashed=tuple(Failure(*failure) for failure in failed))
    config_record: Any = request[TASK]
    header = {**json.loads(config_record[HEADER]), "struck": failed}
    return RecordDict({**request, TASK: ConfigRecord({HEADER: json.dumps(header), RAW: config_record[RAW]})})


def _decode_request(options: Sequence[Any], columns: Iterator[Any]) -> NodeRequest:
    if options[0] == "blocks":
        return RowBlocks(next(columns) if options[1] else None, *options[2:])
    return deserialize_sum_request(options, columns)


def decode_task(content: RecordDict) -> Task:
    """Decode a training task from the Flower records that `encode_task` produced."""
    model: Any = content[MODEL]
    header, block = _read_task_header_and_arrays(content)
    columns = iter(block)
    clients = next(columns).view(np.int64)
    sums = {name: _decode_request(options, columns) for name, *options in header["sums"]}
    order = NO_INSTRUCTIONS
    if "order" in header:
        shared = {name.removeprefix(SHARED): array.numpy() for name, array in model.items() if name.startswith(SHARED)}
        numbers, *others = header["order"]  # The other fields of `ClientInstructions`: pull, rate, silent.
        shapes = header.get("shapes", {})
        order = ClientInstructions(
            shared, {name: next(columns).reshape(shapes.get(name, -1)) for name in numbers}, *others
        )
    return Task(
        round=header["round"],
        params=model[PARAMS].numpy(),
        clients=clients,
        sums=sums,
        store_updates=header["remember"],
        attempt=header["attempt"],
        crashed=tuple(Failure(client, kind, text) for client, kind, text in header.get("struck", ())),
        instructions=order,
        # The last column, after those of the order.
        all_clients=next(columns).view(np.int64) if "everyone" in header else None,
        buffered=_decode_async_training_work(header["buffered"], model) if "buffered" in header else None,
        receivers=np.array(header["receivers"], np.int64) if "receivers" in header else None,
        offline=np.array(header["offline"], np.int64) if "offline" in header else None,
        offline_steps=np.array(header["offline_steps"], np.int64) if "offline_steps" in header else None,
        from_trial=read_trial_results(content),
    )


def encode_reply(reply: Reply) -> RecordDict:
    """Encode a node's reply to a training task (update sums, statistics and failures) as Flower records."""
    header = {
        "node": reply.node,
        "round": reply.round,
        "statistics": dict(reply.statistics),
        "seconds": dict(reply.seconds),
        "failures": [[f.client, f.kind, f.text] for f in reply.failures],
        "scalars": [len(array) for array in reply.scalars],
        **({"jobs": reply.jobs, "postponed": reply.postponed} if reply.jobs or reply.postponed else {}),
    }
    raw = b"".join(
        [reply.clients.astype(np.int64, copy=False).tobytes(), *(array.tobytes() for array in reply.scalars)]
    )
    return RecordDict(
        {
            SUMS: flower_arrays.build_array_record(**reply.sums),
            REPLY: ConfigRecord({HEADER: json.dumps(header), RAW: raw}),
        }
    )


def decode_reply(content: RecordDict) -> Reply:
    """Decode a node's reply to a training task from the Flower records that `encode_reply` produced."""
    config_record: Any = content[REPLY]
    sums: Any = content[SUMS]
    header = json.loads(config_record[HEADER])
    ends = [0, *accumulate(header["scalars"])]
    numbers = np.frombuffer(
        config_record[RAW][len(config_record[RAW]) - 4 * ends[-1] :], np.float32
    )  # The scalars follow the ids.
    return Reply(
        node=header["node"],
        round=header["round"],
        clients=np.frombuffer(config_record[RAW][: len(config_record[RAW]) - 4 * ends[-1]], np.int64),
        sums={name: record.numpy() for name, record in sums.items()},
        statistics=header["statistics"],
        failures=tuple(Failure(c, kind, text) for c, kind, text in header["failures"]),
        seconds=header["seconds"],
        scalars=tuple(numbers[first:end] for first, end in pairwise(ends)),
        jobs=tuple(header.get("jobs", ())),
        postponed=tuple(header.get("postponed", ())),
    )


def _read_task_header_and_arrays(content: RecordDict) -> tuple[dict[str, Any], list[npt.NDArray[np.float64]]]:
    """Return the JSON header and the arrays of a training task that is encoded as Flower records.

    The first array holds the client ids. Its dtype is float64, but its bytes must be read as int64. Each further array
    holds the clients' weights in one of the weighted sums that the server needs.
    """
    # All arrays are packed into one entry of the record and the header into another, because Flower spends time on
    # checking the type of every entry.
    config_record: Any = content[TASK]
    header: dict[str, Any] = json.loads(config_record[HEADER])
    block = np.frombuffer(config_record[RAW], np.float64)
    ends = [0, *accumulate(header["lengths"])]
    return header, [block[first:end] for first, end in pairwise(ends)]


ACTION_RECORD = "peer"


def encode_node_command(action: str, fields: Mapping[str, Any], /, **arrays: npt.NDArray[Any]) -> RecordDict:
    """Encode a command from the server to a node (group of clients), or the node's reply, as a Flower record.

    `action` is the command's name. Its data is given as JSON values in `fields` and as 1-D arrays in `arrays`.

    >>> decode_node_command(encode_node_command("merge", {"round": 3}, clients=np.array([1, 2])))
    ('merge', {'round': 3}, {'clients': array([1, 2])})
    """
    config: dict[str, Any] = {"action": action, "told": json.dumps(fields)}
    for name, values in arrays.items():
        config[f"{values.dtype.str}|{name}"] = values.tobytes()  # The key holds the dtype.
    return RecordDict({ACTION_RECORD: ConfigRecord(config)})


def is_node_command(content: RecordDict) -> bool:
    """Return whether `encode_node_command` wrote this message."""
    return ACTION_RECORD in content


def decode_node_command(content: RecordDict) -> tuple[str, dict[str, Any], dict[str, npt.NDArray[Any]]]:
    """Return the name, JSON values and arrays of a command or its reply."""
    config = content[ACTION_RECORD]
    arrays = {}
    for key, value in config.items():
        dtype, bar, name = key.rpartition("|")
        if bar:
            assert isinstance(value, bytes)
            arrays[name] = np.frombuffer(value, np.dtype(dtype.removeprefix("|")) if dtype != "|b1" else np.bool_)
    return str(config["action"]), json.loads(str(config["told"])), arrays


def encode_remote_call_values(action: str, values: Sequence[Any]) -> RecordDict:
    """Encode the arguments or results of a remote call. Each is an array, a dict of arrays, or another JSON value.

    >>> decode_remote_call_values(encode_remote_call_values("read", [3, np.array([[1, 2]]), {"a": np.ones(1)}]))
    [3, array([[1, 2]]), {'a': array([1.])}]
    """
    arrays = {}

    def set_aside(key: str, value: Any) -> Any:
        if isinstance(value, Mapping):
            return {name: set_aside(f"{key}.{name}", part) for name, part in value.items()}
        if isinstance(value, np.ndarray):
            arrays[key] = value
            return value.shape
        return value

    plain = [set_aside(str(index), value) for index, value in enumerate(values)]
    return encode_node_command(action, {"values": plain}, **arrays)


def decode_remote_call_values(content: RecordDict) -> list[Any]:
    """Read the arguments or results of a remote call from a Flower record; inverts `encode_remote_call_values`."""
    _, fields, arrays = decode_node_command(content)

    def put_back(key: str, value: Any) -> Any:
        if isinstance(value, dict):
            return {name: put_back(f"{key}.{name}", part) for name, part in value.items()}
        return arrays[key].reshape(value) if key in arrays else value

    return [put_back(str(index), value) for index, value in enumerate(fields["values"])]
