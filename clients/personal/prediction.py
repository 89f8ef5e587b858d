"""Evaluate a client's model with the outputs that its personalization method defines."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.clients.kernels.step_hooks.models import LayerRecorder
from fedsim.core.outputs import Outputs
from fedsim.core.personalization import PersonalMethod

Predictor = Callable[[nn.Module, Tensor], Tensor]


def create_predictor(method: PersonalMethod, shared: Mapping[str, Any], outputs: Outputs | None) -> Predictor | None:
    """Return the function that runs a module for `method.predict`, or None if the module's output serves."""
    if type(method).predict is PersonalMethod.predict:
        return None
    layer = getattr(method, "feature_layer", None)

    def predict(module: nn.Module, x: Tensor) -> Tensor:
        recorder = LayerRecorder(module)
        with recorder.attached(() if layer is None else (layer,)):
            prediction = replace(recorder.record(lambda: module(x)), feature_layer=layer)
        tensors = {name: torch.tensor(np.asarray(array), device=x.device) for name, array in shared.items()}
        output: Tensor = method.predict(prediction, tensors)
        are_logits = getattr(method, "_predicts_logits", False) and output is not prediction.output
        if are_logits and outputs is not None and outputs.scale == "probabilities":
            output = outputs.from_logits(output)
        return output

    return predict
