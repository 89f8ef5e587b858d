"""The model `point`: a single vector of parameters, which is optimized on the dataset `quadratic`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import isfinite
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

import numpy as np
from annotated_types import MinLen

from fedsim.core import Layout, ScenarioError
from fedsim.core.contracts import Parameters
from fedsim.models.config import Model

if TYPE_CHECKING:
    from torch import nn


@dataclass(frozen=True, kw_only=True)
class Point(Model):
    """A toy model that is a single parameter vector, for the synthetic quadratic problem (`dataset: quadratic`).

    The option `init` gives the vector's initial value.
    """

    name: Literal["point"] = "point"
    init: Annotated[tuple[float, ...] | tuple[tuple[float, ...], ...], MinLen(1)]
    """The initial vector, as a list of numbers. For gossip (decentralized training), it may be one such list per
    client."""
    training_kernel_name: ClassVar[Literal["quadratic"]] = "quadratic"

    @property
    def initial_parameter_vectors(self) -> tuple[tuple[float, ...], ...]:
        """The starting points of the optimization, from `model.init`: one vector, or one per client in gossip."""
        rows = tuple(tuple(entry) for entry in self.init if not isinstance(entry, int | float))
        return rows or (tuple(entry for entry in self.init if isinstance(entry, int | float)),)

    @property
    def has_per_node_init(self) -> bool:
        """Whether `model.init` gives each client its own initial parameters, which only gossip training allows."""
        return not isinstance(self.init[0], int | float)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (scenario key, error message) pairs for initial vectors that differ in length or are not finite."""
        lengths = sorted({len(start) for start in self.initial_parameter_vectors})
        if lengths[0] == 0 or len(lengths) > 1:
            yield "init", f"every starting point needs the same number of coordinates, at least one; got {lengths}"
        if not all(isfinite(number) for start in self.initial_parameter_vectors for number in start):
            yield "init", "all coordinates must be finite numbers"

    def build_module(self, input_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
        """Build a module whose only parameter is a vector. It outputs that vector's squared distance to each input."""
        from fedsim.models.modules.small_networks import PointModule

        size = len(self.initial_parameter_vectors[0])
        if input_shape != (size,):
            raise ScenarioError(
                f"model.init: the point has {size} coordinates, but the data has shape {input_shape}; "
                "use the model `point` with `dataset: quadratic`, and give `init` one number per dimension of the data"
            )
        return PointModule(size)

    def create_initial_parameters(
        self, layout: Layout, seed: int, *numbers: int, module_values: Parameters | None = None
    ) -> Parameters:
        """Return the initial parameter vector, as given in `model.init`.

        In gossip training, `model.init` may list one vector per client. To select a client's vector, pass the client's
        index as the positional argument after `seed`.

        Raises
        ------
        ScenarioError : `init` lists one vector per client, but the run is not gossip or has more clients than vectors.
        """
        starts: list[Parameters] = [np.array(start, dtype=np.float32) for start in self.initial_parameter_vectors]
        if not self.has_per_node_init:
            return starts[0]
        if not numbers:
            raise ScenarioError(
                "model.init: lists several starting points, which only gossip allows; give a single list of numbers"
            )
        if numbers[0] >= len(starts):
            raise ScenarioError(
                f"model.init: client {numbers[0]} has no starting point, because only {len(starts)} are listed; "
                "list one initial vector for each client"
            )
        return starts[numbers[0]]
