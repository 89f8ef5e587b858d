"""Predict from raw data: encode them as the run did, apply its model in batches, and decode the outputs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.core.outputs import Outputs
from fedsim.core.wording import join_names_for_message
from fedsim.data import get_catalog
from fedsim.data.fetched.heart_disease import HeartDisease
from fedsim.data.fetched.tables import DownloadedTable
from fedsim.data.new_data.arrays import ARRAY_SUFFIXES, read_inputs, scale_in_batches
from fedsim.data.new_data.table import encode_table
from fedsim.data.reading.arrays import Array
from fedsim.data.reading.table_folder import FILE_COLUMN
from fedsim.data.reading.table_options import TableOptions
from fedsim.engine.trained.model import TrainedModel
from fedsim.engine.trained.outputs import USE_MODULE, check_task, decode_outputs
from fedsim.models.huggingface import HuggingFace
from fedsim.models.modules import random_generators
from fedsim.plugins.errors import format_error
from fedsim.run_folder.migrations.outputs import recover_outputs
from fedsim.scenario.loading import load_section

_FORMAT_KEYS = ("columns", "decimal", "delimiter", "encoding", "quoting", "sheet", "time_format")
READING_KEYS = tuple(
    f"data.{key}" for key in (*_FORMAT_KEYS, "max_step", "missing", "missing_values", "repeated_times")
)
"""The keys in which a new table may differ from the run's."""
MAX_BATCH_EXAMPLES = 1024
MAX_BATCH_VALUES = 1 << 19


def predict(
    model: TrainedModel, module: torch.nn.Module, data: Any, client: int | None, reading: Mapping[str, Any]
) -> pd.DataFrame:
    """Return the result of `Run.predict`. `reading` has the caller's values of `READING_KEYS`."""
    record = model.record
    settings = model.metadata.scenario["data"]
    _check_inputs(model)
    check_task(record)
    size = int(np.clip(MAX_BATCH_VALUES // prod(record["model"]["input_shape"]), 1, MAX_BATCH_EXAMPLES))
    is_table_file = isinstance(data, str | os.PathLike) and Path(data).suffix.lower() not in ARRAY_SUFFIXES
    if record["features"] and (is_table_file or isinstance(data, pd.DataFrame)):
        table = encode_table(data, _load_table_options(settings, record, reading), record, client)
        batches = (table.x[first : first + size] for first in range(0, len(table.x), size))
        result = _predict_batches(model, module, batches, table.owners).set_axis(table.positions)
        if len(result) < len(table.frame):
            # Empty cells would turn the class 1 into 1.0.
            result = result.astype(dict.fromkeys(result.select_dtypes("integer"), "Int64"))
            result = result.reindex(range(len(table.frame)))
        return pd.concat([table.frame, result.set_axis(table.frame.index)], axis=1)
    # An array can stand for a frame only if each column was one input.
    frame_keys = record.get("table") or {}
    is_encoded = any(feature["categories"] for feature in record["features"] or ()) or "window" in record
    if settings["dataset"] == "table" or is_encoded or frame_keys.get("normalise") == "client":
        columns = join_names_for_message(feature["column"] for feature in record["features"])
        raise ScenarioError(f"data: the run read a table, so give a table's file or a pandas frame with {columns}")
    if reading:
        raise ScenarioError(f"{', '.join(reading)}: applies only to tables; leave it out")
    return _predict_batches(model, module, iter(scale_in_batches(read_inputs(data, record), record, size)))


def _predict_batches(
    model: TrainedModel, module: torch.nn.Module, batches: Iterator[Array], owners: Ids | None = None
) -> pd.DataFrame:
    first = next(batches)
    values = _apply(module, chain([first], batches))
    shapes = model.record["model"]
    if "scale" in shapes:
        outputs = Outputs(shapes["meaning"], shapes["scale"])
    else:
        output = torch.from_numpy(values[:2])
        # Autograd's graph shows the last layer, but some models run only without it.
        with suppress(Exception), torch.enable_grad(), random_generators.restoring_generators(torch.device("cpu")):
            output = module(torch.tensor(np.ascontiguousarray(first[:2])))
        outputs = recover_outputs(model.metadata.scenario.get("task"), shapes, model.objects, output)
    return decode_outputs(values, outputs, model.record, owners)


def _check_inputs(model: TrainedModel) -> None:
    name = model.metadata.scenario["data"]["dataset"]
    if isinstance(model.config, HuggingFace) or model.record["model"]["fields"]:
        raise ScenarioError(f"predict does not cover Hugging Face models, or inputs that are a dict; {USE_MODULE}")
    lacks_columns = name == "table" and not model.record["features"]
    is_encoded = issubclass(get_catalog().get(name, object), DownloadedTable | HeartDisease)
    if lacks_columns or is_encoded or name in ("quadratic", "shakespeare", "text"):
        raise ScenarioError(f"predict cannot encode new examples for this run's dataset, {name}; {USE_MODULE}")


def _load_table_options(
    settings: Mapping[str, Any], record: Mapping[str, Any], reading: Mapping[str, Any]
) -> TableOptions:
    is_table = settings["dataset"] == "table"
    # The partition may name files or plugins that are gone.
    section = {key: value for key, value in settings.items() if is_table and key != "partition"}
    section |= record.get("table") or {}
    if reading.get("data.missing") == "impute" and section.get("missing") != "impute":
        remedy = "write `drop`, fill the cells, or train with `impute`"
        raise ScenarioError(f"data.missing: the run has learned no values to impute; {remedy}")
    options: TableOptions = load_section("data", section | {"dataset": "table", "path": "new"}, ".", [*reading.items()])
    return replace(options, client=FILE_COLUMN) if is_table and record["clients"] and not options.client else options


def _apply(module: torch.nn.Module, batches: Iterable[Array]) -> Vector:
    parts = []
    with torch.no_grad(), random_generators.restoring_generators(torch.device("cpu")):
        for batch in batches:
            try:
                output = module(torch.tensor(np.ascontiguousarray(batch)))
                parts.append(output.reshape(len(batch), -1).double().numpy())
            except Exception as error:
                raise ScenarioError(f"model: fails on these inputs: {format_error(error)}") from error
    outputs: Vector = np.concatenate(parts)
    # A logit of minus infinity only rules out its class.
    if len(broken := np.flatnonzero(~np.isfinite(outputs.max(axis=1)))):
        problem = f"the output for example {broken[0]} is not finite"
        raise ScenarioError(f"model: {problem}; check its values, and that the run did not diverge")
    return outputs
