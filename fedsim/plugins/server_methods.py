"""Guard the methods that user code runs on the server: seed them, locate their errors, and check their metrics."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import wraps
from typing import Any
from zlib import crc32

import numpy as np

from fedsim.core.client_hooks import detach
from fedsim.core.contracts import Cohort, EnvironmentInfo, Population, StepResult
from fedsim.plugins.errors import PluginError, running_user_code

METRIC_NAME = re.compile(r"[a-z][a-z0-9]*(_[a-z0-9]+)*")
EMPTY_START_NOTE = (
    "fedsim passed an empty parameter vector to `start`, because this command needs only the rule's weights and builds "
    "no model; let `start` accept it"
)


def wrap_server_methods(cls: type, names: Iterable[str], label: str) -> dict[str, Callable[..., Any]]:
    """Return the methods of a user's class, wrapped by `wrap_server_method`."""
    return {name: wrap_server_method(getattr(cls, name), label) for name in names}


def wrap_server_method(method: Callable[..., Any], label: str) -> Callable[..., Any]:
    """Wrap a method so that its errors name the user's line, and its random draws depend on the seed and the round."""
    # The qualified name keeps the draws of a rule and of its correction apart.
    purpose = crc32(getattr(method, "__qualname__", "").encode())
    is_start = getattr(method, "__name__", "") == "start"

    @wraps(method)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        key = _find_seed_key(args)
        try:
            with running_user_code(label, *((purpose, *key) if key else ())):
                return method(self, *args, **kwargs)
        except PluginError as error:
            if is_start and args and isinstance(args[0], np.ndarray) and not args[0].size:
                raise PluginError(f"{error}; {EMPTY_START_NOTE}", error.details) from error
            raise

    return wrapper


def _find_seed_key(arguments: tuple[Any, ...]) -> tuple[int, ...]:
    # The state comes first, and may itself be a population.
    for argument in reversed(arguments):
        if isinstance(argument, Cohort):
            return argument.server.seed, argument.round, argument.server.stream
        if isinstance(argument, Population):
            return (argument.seed,)
        if isinstance(argument, EnvironmentInfo):
            return argument.seed, *(number for number in arguments[1:] if isinstance(number, int))
    return ()


def check_step_result(result: object, where: str) -> tuple[Any, Any]:
    """Return what a user's `step` returned as a pair (state, update), which is a `StepResult` if it has metrics."""
    if not isinstance(result, tuple) or len(result) not in (2, 3):
        got = f"{len(result)} values" if isinstance(result, tuple) else type(result).__name__
        raise PluginError(f"{where} must return (state, update) or (state, update, metrics), got {got}")
    metrics = result[2] if len(result) == 3 else getattr(result, "metrics", None)
    update = np.asarray(detach(result[1])) if hasattr(result[1], "detach") else result[1]
    if metrics is None:
        return result[0], update
    return StepResult(result[0], update, check_reported_metrics(metrics, where), getattr(result, "weights", None))


def check_reported_metrics(metrics: object, where: str) -> dict[str, float]:
    """Return the metrics that user code reported, as floats.

    Raises
    ------
    PluginError : they are not a mapping from snake_case names to single numbers.
    """
    if not isinstance(metrics, Mapping):
        raise PluginError(f"{where}: metrics must be a dict of numbers by name, got {type(metrics).__name__}")
    numbers = {}
    for name, value in metrics.items():
        if not isinstance(name, str) or not METRIC_NAME.fullmatch(name) or name == "round":
            raise PluginError(f"{where}: {name!r} cannot name a metric; use a snake_case name other than `round`")
        # A tensor may require gradients.
        number = np.asarray(value.detach().double() if hasattr(value, "detach") else value)
        if number.size != 1 or number.dtype.kind not in "biuf":
            got = f"shape {number.shape}" if number.size != 1 else type(value).__name__
            raise PluginError(f"{where}: the metric {name} must be one number, got {got}")
        numbers[name] = float(number.item())
    return numbers
