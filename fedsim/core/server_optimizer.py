"""The interface for server optimizers, which transform the aggregated update before it is applied."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt

from fedsim.core.config.catalogue import lazy_catalogue
from fedsim.core.config.tagged import OneOf
from fedsim.core.layout import Layout

Vector = npt.NDArray[np.float64]
Parameters = npt.NDArray[np.float32]


@dataclass(frozen=True)
class Server:
    """What a server optimizer may know before a step: the round, the parameters and the learning rate.

    Attributes
    ----------
    round : the round number, from 1.
    params : (d,) the parameters x.
    rate : the server learning rate, which multiplies the transformed update before it is added to x.
    layout : the tensors in x. None treats x as a single tensor.
    """

    round: int
    params: Parameters
    rate: float = 1.0
    layout: Layout | None = None


@dataclass(frozen=True)
class Moments:
    """First and second moment estimates of the update, each (d,), or (0,) if the optimizer does not use it."""

    first: Vector
    second: Vector


@dataclass(frozen=True)
class CountedMoments:
    """Moment estimates and the number of updates that they include."""

    moments: Moments
    count: int


@dataclass(frozen=True, kw_only=True)
class Transform(ABC):
    """Base class of server optimizers, selected by `server_optimizer:`.

    The fields are the options. The methods are pure functions of an explicit state, which is saved in checkpoints.
    """

    @abstractmethod
    def init(self, params: Parameters) -> Any:
        """Return the initial state, given the initial parameters (d,)."""

    @abstractmethod
    def apply(self, state: Any, update: Vector, server: Server) -> tuple[Any, Vector]:
        """Transform one round's update.

        Parameters
        ----------
        state : the optimizer's state before the step.
        update : (d,) the aggregated update. It points in the direction of descent, unlike a gradient.
        server : the round, the current parameters and the server learning rate.

        Returns
        -------
        The next state and the transformed (d,) update, which the server multiplies by `server.rate` and adds.
        """

    def rest(self, state: Any, server: Server) -> tuple[Any, Vector | None]:
        """Handle a round in which the rule returned no update. Return the next state and an update, or None."""
        return state, None


ServerOptimizer = Annotated[
    Transform,
    OneOf(
        "kind", lazy_catalogue("fedsim.optimizers.server", "kind"), "fedsim.optimizers.server.plugin:EXTENSION_POINT"
    ),
]
"""The type of a key that accepts any server optimizer, selected by `kind`."""
