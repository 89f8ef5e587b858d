"""Validate the options of Flower's built-in strategies, and construct them."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

from flwr.serverapp import strategy as flower_strategies
from flwr.serverapp.strategy import Strategy as FlowerStrategy

DEFAULT_OPTIONS: Mapping[str, Any] = {
    "fraction_train": 1.0,
    "fraction_evaluate": 0.0,
    "min_train_nodes": 1,
    "min_available_nodes": 1,
}
"""Default options that make a Flower strategy train on all available clients."""
XGBOOST_REASON = (
    "aggregates XGBoost trees, but fedsim's clients send the parameters of a model trained by gradient descent"
)
UNSUPPORTED: Mapping[str, str] = {"FedXgbBagging": XGBOOST_REASON, "FedXgbCyclic": XGBOOST_REASON}
"""Flower strategies that fedsim cannot run, with the reason."""
INNER = "strategy"
"""The constructor argument through which a wrapper receives its inner strategy."""
OBJECT_ARGUMENTS = ("train_metrics_aggr_fn", "evaluate_metrics_aggr_fn", "selection_rule", "accountant")
"""Constructor arguments that take Python objects, which a scenario cannot provide."""


class FlowerStrategyNameAndOptions(Protocol):
    """The name of a Flower strategy and its constructor arguments."""

    @property
    def flower(self) -> str:
        """The name of the strategy's class in `flwr.serverapp.strategy`."""

    @property
    def options(self) -> Mapping[str, Any]:
        """The keyword arguments for the Flower strategy's constructor."""


class FlowerStrategyConfig(FlowerStrategyNameAndOptions, Protocol):
    """The config of a Flower strategy that may wrap another one, as the differential privacy wrappers do."""

    @property
    def inner(self) -> FlowerStrategyNameAndOptions | None:
        """The strategy that a Flower wrapper, such as one for differential privacy, wraps; None if it is not set."""

    @property
    def wrapped_strategy_or_fedavg(self) -> FlowerStrategyNameAndOptions:
        """The strategy that a Flower wrapper, such as one for differential privacy, wraps. The default is FedAvg."""


def list_strategy_names() -> list[str]:
    """Return the names of Flower's built-in strategies."""
    return sorted(name for name in flower_strategies.__all__ if name not in ("Strategy", "Result"))


def _get_strategy_class(name: str) -> type[FlowerStrategy]:
    cls: type[FlowerStrategy] = getattr(flower_strategies, name)
    return cls


def _get_constructor_parameters(name: str) -> Mapping[str, inspect.Parameter]:
    return inspect.signature(_get_strategy_class(name)).parameters


def is_wrapper_strategy(name: str) -> bool:
    """Return whether a Flower strategy wraps another one, as those for differential privacy do."""
    return INNER in _get_constructor_parameters(name)


def build_strategy(config: FlowerStrategyConfig) -> FlowerStrategy:
    """Construct the Flower strategy of a validated config, including its inner strategy."""
    with _silence_flower_warnings():
        if not is_wrapper_strategy(config.flower):
            return _construct_strategy(config.flower, config.options)
        inside = _construct_strategy(
            config.wrapped_strategy_or_fedavg.flower, config.wrapped_strategy_or_fedavg.options
        )
        return _construct_strategy(config.flower, {INNER: inside, **config.options})


def _construct_strategy(name: str, options: Mapping[str, Any]) -> FlowerStrategy:
    defaults = {key: value for key, value in DEFAULT_OPTIONS.items() if key in _get_constructor_parameters(name)}
    return _get_strategy_class(name)(**{**defaults, **options})


def find_strategy_problems(config: FlowerStrategyConfig) -> Iterator[tuple[str, str]]:
    """Yield (option name, error message) if a Flower strategy is unknown, is unsupported or has invalid options."""
    problems = list(_check_flower_strategy_options("", config.flower, config.options))
    known = not any(key == "flower" for key, _ in problems)
    wrapper = known and is_wrapper_strategy(config.flower)
    if wrapper:
        inner = config.wrapped_strategy_or_fedavg
        problems += _check_flower_strategy_options("inner.", inner.flower, inner.options)
        if inner.flower in list_strategy_names() and is_wrapper_strategy(inner.flower):
            problems.append(("inner.flower", f"{inner.flower} is a wrapper itself; give a strategy that aggregates"))
    elif known and config.inner is not None:
        wrappers = ", ".join(name for name in list_strategy_names() if is_wrapper_strategy(name))
        problems.append(("inner", f"{config.flower} does not wrap another strategy; the wrappers are {wrappers}"))
    if not problems:
        try:
            build_strategy(config)  # only the constructor knows which values are valid
        except (TypeError, ValueError) as error:
            # Flower's messages span several lines, but a problem is one line.
            problems.append(("options", f"{config.flower} rejects these options: {' '.join(str(error).split())}"))
    yield from problems


def _check_flower_strategy_options(prefix: str, name: str, options: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    if name in UNSUPPORTED:
        supported = ", ".join(other for other in list_strategy_names() if other not in UNSUPPORTED)
        yield f"{prefix}flower", f"{name} {UNSUPPORTED[name]}; use one of {supported}"
        return
    if name not in list_strategy_names():
        yield f"{prefix}flower", f"Flower has no strategy '{name}'; it has {', '.join(list_strategy_names())}"
        return
    parameters = {
        key: value for key, value in _get_constructor_parameters(name).items() if key not in (INNER, *OBJECT_ARGUMENTS)
    }
    for key, value in options.items():
        if key == INNER:
            yield f"{prefix}options", f"{name} takes its inner strategy as `inner: {{flower: ...}}`, not as an option"
        elif key in OBJECT_ARGUMENTS and key in _get_constructor_parameters(name):
            yield f"{prefix}options", f"{name} takes a Python object for {key}, which a scenario cannot hold; remove it"
        elif key not in parameters:
            yield f"{prefix}options", f"{name} has no option '{key}'; it takes {', '.join(parameters)}"
        elif isinstance(value, str) != isinstance(parameters[key].default, str):
            yield f"{prefix}options", f"{name}: {key} must be a {_infer_option_type(parameters[key])}, got {value!r}"
    missing = [key for key, known in parameters.items() if known.default is known.empty and key not in options]
    if missing:
        yield f"{prefix}options", f"{name} requires these options: {', '.join(missing)}"


def _infer_option_type(parameter: inspect.Parameter) -> str:
    return "string" if isinstance(parameter.default, str) else "number"


@contextmanager
def _silence_flower_warnings() -> Iterator[None]:
    """Suppress the warnings that a Flower strategy logs about fedsim's default options."""
    logger = logging.getLogger("flwr")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)
