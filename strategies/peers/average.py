"""`strategy.average`: the weighted mean, or a user's function that turns a client's models into one."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import numpy as np

from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.contracts import Vector
from fedsim.plugins.extension_point import ExtensionPoint, build_plugin_config
from fedsim.plugins.functions import PluginFunction
from fedsim.plugins.reference import PluginRef
from fedsim.strategies.peers.model_averaging import Models, add_models


@dataclass(frozen=True, kw_only=True)
class WeightedMean:
    """The mean of a client's own and received models, with the mixing weights."""

    kind: Literal["mean"] = "mean"

    @staticmethod
    def suggest_usage(name: str) -> str:
        """Return the hint for an unknown name."""
        return "for another average, name your function of (models, weights), such as ./mine.py:median"


@dataclass(frozen=True, kw_only=True)
class CustomAverage(ABC):
    """The base of the config class of a user's function."""

    @abstractmethod
    def compute(self, models: Sequence[Models], weights: Vector, *, own: int, key: tuple[int, int, int]) -> Vector:
        """Return one model. `own` is the position of the client's own, and `key` is (seed, round, client)."""

    def bind(self, size: int, own: int, key: tuple[int, int, int]) -> Callable[[Sequence[Models], Vector], Vector]:
        """Return one merge's average of whole models. The buffers after the `size` parameters get the weighted mean."""

        def average(models: Sequence[Models], weights: Vector) -> Vector:
            total = np.empty(len(models[0]))
            total[:size] = self.compute([model[:size] for model in models], weights, own=own, key=key)
            add_models([model[size:] for model in models], weights, total[size:])
            return total

        return average


def build_config_class(extension_point: ExtensionPoint, plugin_ref: PluginRef) -> type:
    """Validate a user's function, and return its config class."""
    function = PluginFunction(
        extension_point, plugin_ref, ("models", "weights"), ("own", "round", "client"), foreign="present"
    )

    def compute(self: Any, models: Sequence[Models], weights: Vector, *, own: int, key: tuple[int, int, int]) -> Vector:
        _, round, client = key
        copies = np.array(models, np.float64)
        result = function.call(self.options(), key, copies, weights.copy(), own=own, round=round, client=client)
        where = f"for client {client} in round {round}"
        expected = f"{where}, it must return one model of shape {models[0].shape}, got"
        try:
            average: Vector = np.asarray(result, np.float64)
        except (TypeError, ValueError):
            raise function.build_error(f"{expected} {result!r:.80}") from None
        if average.shape != models[0].shape:
            raise function.build_error(f"{expected} {f'the shape {average.shape}' if average.ndim else result}")
        # An entry that was not finite before is not the function's fault.
        if not (is_finite := np.isfinite(average)).all() and np.any(np.isfinite(models).all(axis=0) & ~is_finite):
            raise function.build_error(f"{where}, it turned finite models into NaN or infinity")
        return average

    return build_plugin_config(
        extension_point, plugin_ref, "kind", CustomAverage, options=function.options, methods={"compute": compute}
    )


def get_catalog() -> Mapping[str, type]:
    """Return the built-in averages by name."""
    return {"mean": WeightedMean}


EXTENSION_POINT = ExtensionPoint(
    "fedsim.averages", "an average: a function of (models, weights) that returns one model", build_config_class
)
AnyAverage = Annotated[Any, OneOf("kind", get_catalog, EXTENSION_POINT)]
WEIGHTED_MEAN = WeightedMean()
