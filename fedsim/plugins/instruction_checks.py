"""Check the instructions that a custom rule or correction sends to the clients."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core.client_hooks import SENT_MODELS, ClientInstructions, detach
from fedsim.core.contracts import Cohort
from fedsim.plugins.errors import PluginError
from fedsim.plugins.reference import PluginRef


def add_instruction_checks(build: Callable[..., Any], plugin_ref: PluginRef) -> Callable[..., ClientInstructions]:
    """Wrap `build_instructions`, so that a mistake names the user's code, and tensors and numbers become arrays."""
    where = f"{plugin_ref.text}: {plugin_ref.location}: build_instructions"

    @wraps(build)
    def checked_build(self: Any, state: Any, cohort: Cohort) -> ClientInstructions:
        result = build(self, state, cohort)
        if not isinstance(result, ClientInstructions):
            raise PluginError(f"{where} must return ClientInstructions, got {type(result).__name__}")
        if SENT_MODELS in result.per_client and result.per_client[SENT_MODELS].shape[:1] != (len(cohort),):
            raise PluginError(f"{where}: `models` must have one row for each of the {len(cohort)} `cohort.clients`")
        for name, rows in result.per_client.items():
            text = f"{where}: per_client[{name!r}] must have one row for each of `cohort.clients`"
            if rows.shape[:1] != (len(cohort),):
                raise PluginError(f"{text}, which are {len(cohort)}; got the shape {rows.shape}")
        if not result.shared:
            return result
        return replace(result, shared={name: _to_array(where, name, value) for name, value in result.shared.items()})

    return checked_build


def _to_array(where: str, name: str, value: Any) -> npt.NDArray[Any]:
    try:
        array = np.asarray(detach(value))
    except (TypeError, ValueError, RuntimeError):
        array = np.array(None)
    if array.dtype.kind not in "biuf":
        raise PluginError(f"{where}: shared[{name!r}] must be an array of numbers, got {type(value).__name__}")
    return array
