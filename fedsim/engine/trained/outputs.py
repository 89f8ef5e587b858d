"""Turn a model's outputs into classes, probabilities, or values in the label's unit."""

from __future__ import annotations

from collections.abc import Mapping
from math import prod
from typing import Any

import numpy as np
import pandas as pd
import torch

from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids, Vector
from fedsim.core.outputs import Outputs

USE_MODULE = "call the module that `run.load_model()` returns, with inputs that are prepared as the run's were"


def check_task(record: Mapping[str, Any]) -> None:
    """Raise ScenarioError unless an example's target is a class, or a row of numbers or of binary labels."""
    model = record["model"]
    kind = model["output_kind"]
    axes = len(model["target_shape"])
    if kind == "risk" or axes > 1 or (axes and (kind == "classes" or model["num_classes"] > 2)):
        task = "survival" if kind == "risk" else "targets that are sequences or masks"
        raise ScenarioError(f"predict covers classification and regression, but not {task}; {USE_MODULE}")


def decode_outputs(
    values: Vector, outputs: Outputs, record: Mapping[str, Any], owners: Ids | None = None
) -> pd.DataFrame:
    """Return a row for each example's flat outputs. `owners` select the clients' own scales of the label."""
    model = record["model"]
    raw = torch.from_numpy(values)
    if model["num_classes"] and not model["target_shape"]:
        return _decode_classes(outputs.to_logits(raw).numpy(), record["classes"])
    _require_width(values, prod(model["target_shape"]))
    names = record["label"] if isinstance(record["label"], list | tuple) else range(values.shape[1])
    if outputs.meaning == "distribution":
        return _decode_classes(outputs.to_logits(raw).numpy(), list(names))
    suffixes = [f"_{name}" for name in names] if values.shape[1] > 1 else [""]
    columns: dict[str, Any]
    if outputs.meaning == "labels":
        logits = outputs.to_logits(raw).numpy()
        columns = {"prediction": (logits > 0).astype(np.int64), "probability": np.exp(-np.logaddexp(0, -logits))}
    else:
        columns = {"prediction": outputs.to_prediction(raw).numpy()}
        if scale := record.get("label_scale"):
            mean, std = np.array([scale["mean"], scale["std"]])
            clients = owners if mean.ndim == 2 else ...
            columns["prediction"] = columns["prediction"] * std[clients] + mean[clients]
    return pd.DataFrame(
        {name + suffix: column[:, k] for name, column in columns.items() for k, suffix in enumerate(suffixes)}
    )


def _decode_classes(logits: Vector, classes: list[Any]) -> pd.DataFrame:
    if logits.shape[1] == 1 and len(classes) == 2:
        logits = np.hstack([np.zeros_like(logits), logits])
    _require_width(logits, len(classes))
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    frame = pd.DataFrame(odds / odds.sum(axis=1, keepdims=True), columns=[f"probability_{name}" for name in classes])
    frame.insert(0, "prediction", pd.Index(classes)[logits.argmax(axis=1)])
    return frame


def _require_width(outputs: Vector, width: int) -> None:
    if outputs.shape[1] != width:
        problem = f"the model has {outputs.shape[1]} outputs for {width} classes or targets"
        raise ScenarioError(f"{problem}, so only its loss knows what they mean; {USE_MODULE}")
