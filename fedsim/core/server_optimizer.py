"""The interface for server optimizers, which transform the aggregated update before it is applied."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import numpy as np
import numpy.typing as npt

from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.model_layout import Layout

Vector = npt.NDArray[np.float64]
Parameters = npt.NDArray[np.float32]


@dataclass(frozen=True)
class ServerStepInfo:
    """The information that a server optimizer receives for one step.

    Attributes
    ----------
    round : the round number. The first round is 1.
    params : the global model's parameters, as a flat vector.
    lr : the server learning rate, which multiplies the transformed update before it is added to the parameters.
    layout : the tensors in the flat vector. None treats the vector as a single tensor.

    Examples
    --------
    >>> ServerStepInfo(round=1, params=np.zeros(3, np.float32)).lr
    1.0
    """

    round: int
    params: Parameters
    lr: float = 1.0
    layout: Layout | None = None


@dataclass(frozen=True)
class Moments:
    """The state of an adaptive server optimizer: moving averages of the update and of its square.

    Attributes
    ----------
    first, second : the two moment estimates, with one entry per parameter. An unused moment is an empty array.

    Examples
    --------
    >>> Moments(first=np.zeros(3), second=np.zeros(0)).second.size  # Momentum needs no second moment.
    0
    """

    first: Vector
    second: Vector


@dataclass(frozen=True)
class MomentsWithStepCount:
    """A server optimizer's moment estimates, with the number of steps so far for bias correction."""

    moments: Moments
    count: int


@dataclass(frozen=True, kw_only=True)
class UpdateTransform(ABC):
    """Base class of server optimizers, which transform the aggregated update before the server applies it.

    A subclass is a frozen dataclass whose fields are its options. The methods are pure functions of an explicit state,
    which is saved in checkpoints.

    Examples
    --------
    >>> class Sign(UpdateTransform):
    ...     def init(self, params):
    ...         return ()
    ...
    ...     def apply(self, state, update, server):
    ...         return state, np.sign(update)
    >>> Sign().apply((), np.array([0.3, -2.0]), ServerStepInfo(1, np.zeros(2, np.float32)))
    ((), array([ 1., -1.]))
    """

    is_adaptive: ClassVar[bool] = False
    """Whether it divides out the size of the update, and with it the clients' rate. Tuning then varies the server's."""

    default_lr: ClassVar[float] = 1.0
    """The default of `server_lr`. An optimizer that normalizes the update needs a small one."""

    @abstractmethod
    def init(self, params: Parameters) -> Any:
        """Return the server optimizer's initial state, given the model's initial parameters."""

    @abstractmethod
    def apply(self, state: Any, update: Vector, server: ServerStepInfo) -> tuple[Any, Vector]:
        """Apply the server optimizer to the aggregated update of one round.

        Parameters
        ----------
        state : the optimizer's state before the step.
        update : (d,) the aggregated update. It points in the direction of descent, unlike a gradient.
        server : the round, the current parameters and the server learning rate.

        Returns
        -------
        The next state and the transformed (d,) update, which the server multiplies by `server.lr` and adds.
        """

    def apply_without_update(self, state: Any, server: ServerStepInfo) -> tuple[Any, Vector | None]:
        """Advance the server optimizer in a round that produced no aggregated update, such as one without participants.

        Return the optimizer's next state, and an update for the model or None to leave the model unchanged.
        """
        return state, None


ServerOptimizer = Annotated[
    UpdateTransform,
    OneOf(
        "kind",
        create_lazy_catalog("fedsim.optimizers.server", "kind"),
        "fedsim.optimizers.server.plugin:EXTENSION_POINT",
        default_tag="momentum",
    ),
]
"""The type of a key that accepts any server optimizer, selected by `kind`. Without one, it is `momentum`."""
