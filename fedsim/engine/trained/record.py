"""Build a run's *record*, the content of preprocessing.json: what its model takes, and what the outputs mean."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import numpy as np

from fedsim.core import ClientData, TargetSpec
from fedsim.core.model_input_fields import find_input_fields
from fedsim.core.personalization import PersonalMethod
from fedsim.data import Partitioned
from fedsim.data.lazy import LazyData
from fedsim.data.plugin import get_builtin_data_option
from fedsim.data.reading.table_encoding import ColumnEncoding, EncodedTable
from fedsim.engine.experiment.task_choice import TaskChoice
from fedsim.models.recurrent_network import RecurrentNetwork
from fedsim.scenario import Scenario
from fedsim.task import choose_default_loss
from fedsim.task.outputs import get_outputs


def build_record(scenario: Scenario, data: ClientData, choice: TaskChoice | None) -> dict[str, Any]:
    """Return all that `load_model` and `predict` would otherwise learn from the training data."""
    targets = TargetSpec.from_data(data)
    fields = find_input_fields(data)
    loss = (choice and choice.task.loss) or choose_default_loss(targets)
    form = scenario.model.form if isinstance(scenario.model, RecurrentNetwork) else None
    personal = scenario.personal
    model = {
        "input_shape": [int(size) for size in data.input_shape],
        "target_shape": [int(size) for size in targets.shape],
        "num_classes": int(targets.num_classes),
        "outputs": int(loss.count_output_units(targets)),
        "output_kind": loss.model_output_kind,
        **asdict(choice.outputs if choice else get_outputs(loss, targets)),
        "tokens": targets.has_integer_inputs,
        "fields": fields and asdict(fields),
        "sequence": form and asdict(form),
        "own_predictor": isinstance(personal, PersonalMethod) and type(personal).predict is not PersonalMethod.predict,
    }
    layout = get_builtin_data_option(scenario.data, "layout")
    return describe_data(data) | {"layout": layout if isinstance(layout, str) else None, "model": model}


def describe_data(data: ClientData) -> dict[str, Any]:
    """Return the columns, the scaling and the classes."""
    record: dict[str, Any] = dict.fromkeys(("label", "features", "classes", "mean", "std", "clients"))
    record |= {"divide_by": 1.0, "bytes": False}
    if isinstance(data, EncodedTable):
        record |= data.describe_preprocessing()
    elif isinstance(data, Partitioned):
        arrays = {"classes": data.values, "mean": data.mean, "std": data.std}
        record |= {name: np.asarray(array).tolist() for name, array in arrays.items()}
        record |= {"divide_by": float(data.divisor), "clients": data.names_of_clients}
        record |= data.applied_encoding or {}
        record["bytes"] = bool(data.x.dtype == np.uint8 or (isinstance(data, LazyData) and data.divisor == 255))
        columns = data.given_arrays.columns if data.given_arrays else ()
        if data.input_shape == (len(columns),):
            record["features"] = [asdict(ColumnEncoding(str(name), None, None)) for name in columns]
    if record["classes"] is None and TargetSpec.from_data(data).kind == "labels":
        record["classes"] = list(range(data.num_classes))
    return record
