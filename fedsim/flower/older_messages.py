"""Convert between the records of Flower's message API and the values of its older one, whose arrays have no names."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from numbers import Integral, Real
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.common import (
    Code,
    EvaluateIns,
    EvaluateRes,
    FitIns,
    FitRes,
    Parameters,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)

from fedsim import flower_private
from fedsim.flower.replies import CLIENT_ID_KEY, NUM_EXAMPLES_KEY, InvalidReplyError

MISSING_RECORD = "fitins.parameters"
"""What the error of a `NumPyClient` names, if it gets a message in the newer form."""


def to_parameters(arrays: ArrayRecord) -> Parameters:
    """Drop the names."""
    return ndarrays_to_parameters(arrays.to_numpy_ndarrays())


def to_arrays(parameters: Parameters, names: Iterable[str] = ()) -> ArrayRecord:
    """Name the arrays in order, or else by their positions."""
    values = parameters_to_ndarrays(parameters)
    keys = list(names) or [*map(str, range(len(values)))]
    if len(keys) != len(values):
        raise InvalidReplyError(f"the reply has {len(values)} arrays, but the model has {len(keys)}")
    return ArrayRecord({key: Array(one) for key, one in zip(keys, values, strict=True)})


def to_arguments(content: RecordDict) -> tuple[Parameters, dict[str, Any]]:
    """Return what `fit` and `evaluate` get."""
    config = {name: value for name, value in content.config_records["config"].items() if not isinstance(value, list)}
    return to_parameters(content.array_records["arrays"]), config


def to_metrics(metrics: Mapping[str, Any]) -> MetricRecord:
    """Keep the numbers."""
    numbers = {name: value for name, value in metrics.items() if isinstance(value, Real)}
    return MetricRecord({name: int(one) if isinstance(one, Integral) else float(one) for name, one in numbers.items()})


def to_reply(result: FitRes | EvaluateRes, names: Iterable[str]) -> RecordDict:
    """Return the records of a client's result, or raise InvalidReplyError."""
    if result.status.code is not Code.OK:
        raise InvalidReplyError(f"the client reported a failure: {result.status.message}")
    metrics = {**result.metrics, NUM_EXAMPLES_KEY: result.num_examples}
    if isinstance(result, EvaluateRes):
        return RecordDict({"metrics": to_metrics({**metrics, "loss": result.loss})})
    content = RecordDict({"arrays": to_arrays(result.parameters, names), "metrics": to_metrics(metrics)})
    if isinstance(identity := result.metrics.get(CLIENT_ID_KEY), str):
        content["identity"] = ConfigRecord({CLIENT_ID_KEY: identity})
    return content


def pack_for_older_client(content: RecordDict, *, trains: bool) -> RecordDict:
    """Return a message's content as a ClientApp with a `client_fn` expects it."""
    if trains:
        return flower_private.fitins_to_recorddict(FitIns(*to_arguments(content)), keep_input=False)
    return flower_private.evaluateins_to_recorddict(EvaluateIns(*to_arguments(content)), keep_input=False)


def unpack_reply(content: RecordDict, names: Iterable[str]) -> RecordDict:
    """Return a reply's content in the newer form, whichever it has."""
    if "fitres.status" in content:
        return to_reply(flower_private.recorddict_to_fitres(content, keep_input=True), names)
    if "evaluateres.status" in content:
        return to_reply(flower_private.recorddict_to_evaluateres(content), names)
    return content
