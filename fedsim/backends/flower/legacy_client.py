"""ClientApps of the older kind, `ClientApp(client_fn)` around a `Client` or `NumPyClient`: what they hear and say.

They get arrays in the order of the `state_dict()`, without names, and answer with as many, a number of examples, and
metrics. Here that becomes what an app of today gets and answers, so that nobody else has to know of them.
"""

from __future__ import annotations

from collections.abc import Sequence

from flwr.app import Array, ArrayRecord, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common import Code, FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.compat.common.recorddict_compat import fitins_to_recorddict, recorddict_to_fitres

from fedsim.plugins.errors import ForeignError


def is_older(app: ClientApp) -> bool:
    """Return whether an app was made with a `client_fn`."""
    return app._call is not None  # Flower itself tells the two kinds apart by nothing else


def asked(content: RecordDict) -> RecordDict:
    """Return what `fit` is called with, from the `arrays` and the `config` of a message of today."""
    arrays = [array.numpy() for array in content.array_records["arrays"].values()]
    told = {name: value for name, value in content.config_records["config"].items() if not isinstance(value, list)}
    return fitins_to_recorddict(FitIns(ndarrays_to_parameters(arrays), told), keep_input=False)


def answered(content: RecordDict, names: Sequence[str], examples: str, where: str) -> RecordDict:
    """Return what `fit` came to as a reply of today: arrays by their names, and metrics with the number of `examples`.

    Raises
    ------
    ForeignError : the client refused, or returned another number of arrays; it names the app's place, `where`.
    """
    found = recorddict_to_fitres(content, keep_input=False)
    if found.status.code is not Code.OK:
        raise ForeignError(f"{where}: the client refused to fit: {found.status.message}")
    arrays = parameters_to_ndarrays(found.parameters)
    if len(arrays) != len(names):
        wanted = f"{len(names)}: {', '.join(names)}"
        raise ForeignError(f"{where}: `fit` returned {len(arrays)} arrays, the model's state_dict() has {wanted}")
    numbers = {name: value for name, value in found.metrics.items() if isinstance(value, int | float)}
    return RecordDict(
        {
            "arrays": ArrayRecord({name: Array(one) for name, one in zip(names, arrays, strict=True)}),
            "metrics": MetricRecord({**numbers, examples: found.num_examples}),
        }
    )
