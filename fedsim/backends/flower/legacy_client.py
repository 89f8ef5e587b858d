"""Support legacy ClientApps: `ClientApp(client_fn)` with a `Client` or `NumPyClient`.

They receive unnamed arrays in `state_dict()` order, and return the same arrays, a number of examples, and metrics. This
module converts between that format and Flower's message API, so that no other module has to handle both.
"""

from __future__ import annotations

from flwr.app import ArrayRecord, MetricRecord, RecordDict
from flwr.common import Code, FitIns, ndarrays_to_parameters, parameters_to_ndarrays

from fedsim.flower_private import fitins_to_recorddict, recorddict_to_fitres
from fedsim.plugins.errors import PluginError


def message_to_fit_arguments(content: RecordDict) -> RecordDict:
    """Convert a training message's `arrays` and `config` to the arguments of `Client.fit` in Flower's older API."""
    arrays = [array.numpy() for array in content.array_records["arrays"].values()]
    scalars = {name: value for name, value in content.config_records["config"].items() if not isinstance(value, list)}
    return fitins_to_recorddict(FitIns(ndarrays_to_parameters(arrays), scalars), keep_input=False)


def fit_result_to_reply(content: RecordDict, examples: str, where: str) -> RecordDict:
    """Convert the result of `fit` to a reply whose arrays are named by position, and whose count is under `examples`.

    Raise PluginError, starting with `where`, if the client reported a failure.
    """
    result = recorddict_to_fitres(content, keep_input=False)
    if result.status.code is not Code.OK:
        raise PluginError(f"{where}: the client's `fit` reported a failure: {result.status.message}")
    arrays = parameters_to_ndarrays(result.parameters)
    numbers = {name: value for name, value in result.metrics.items() if isinstance(value, int | float)}
    return RecordDict(
        {
            "arrays": ArrayRecord(arrays),
            "metrics": MetricRecord({**numbers, examples: result.num_examples}),
        }
    )
