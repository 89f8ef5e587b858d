"""Client hooks (`ClientHalf`): the part of a rule or a drift correction that runs on the clients.

With the model, the server sends an `Order`: vectors for all clients, numbers for each, and a proximal term. The hooks
are pure functions of a lane of C clients. `begin` runs before training, and returns a shift for every gradient and the
starting parameters. `remember` runs after training, and returns the vectors that clients store or that enter sums.

Arrays have shape (C, d). Row c belongs to client c of the lane and must not depend on any other row. The stored vectors
stay on the clients' hosts, like h_i. Custom hooks always receive NumPy arrays. On a GPU, built-in hooks receive device
arrays with the same interface (`fedsim.clients.device`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, SupportsIndex

import numpy as np
import numpy.typing as npt

Rows = npt.NDArray[Any]
"""One vector per client, (C, d). Runs use float32, but hooks keep the precision of their arguments."""
OWN_MODEL = "own model"
"""The name of the memory that holds a client's own model; see `Rule.receivers`."""
AHEAD = "own model ahead"
"""The name of a broadcast vector that clients add to the global model before they store it as their own.

It is part of the model's download and adds no traffic.
"""


@dataclass(frozen=True)
class Order:
    """The extra data that the server sends to the clients along with the model in a round. It is empty by default.

    Attributes
    ----------
    shared : vectors (d,) for all clients, by name. They are sent as float32.
    numbers : (|S|,) a number for each client of the cohort, by name.
    pull : the proximal term pull * (w - x) is added to every gradient, where x is the client's starting point.
    rate : a factor for the learning rates of the round.
    silent : the round has no communication. Clients only train locally, and metrics are still recorded.

    >>> Order(pull=0.1).empty, Order().empty  # FedProx's proximal term, and no extra data
    (False, True)
    """

    shared: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)
    numbers: Mapping[str, npt.NDArray[np.float64]] = field(default_factory=dict)
    pull: float = 0.0
    rate: float = 1.0
    silent: bool = False

    def __post_init__(self) -> None:
        numbers = {name: np.asarray(each, np.float64) for name, each in self.numbers.items()}
        object.__setattr__(self, "numbers", numbers)  # Messages hold float64.

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        # Pickling NOTHING by name keeps its identity on hosts, which check it to skip work.
        return "NOTHING" if self is NOTHING else super().__reduce_ex__(protocol)

    def beside(self, other: Order) -> Order:
        """Merge this `Order` with another one. Their vectors and numbers must have different names."""
        twice = set(self.shared) & set(other.shared) | set(self.numbers) & set(other.numbers)
        assert not twice, f"both orders use the names {twice}"
        return Order(
            {**self.shared, **other.shared},
            {**self.numbers, **other.numbers},
            self.pull + other.pull,
            self.rate * other.rate,
            self.silent or other.silent,
        )

    def at(self, places: npt.NDArray[Any]) -> Order:
        """Return a copy that keeps the per-client numbers only for the clients at these positions of the cohort."""
        if not self.numbers:
            return self
        return replace(self, numbers={name: each[places] for name, each in self.numbers.items()})

    def sent(self) -> Order:
        """Return a copy as the clients receive it, with float32 vectors. An empty `Order` returns `NOTHING`."""
        if self.empty:
            return NOTHING
        return replace(self, shared={name: one.astype(np.float32, copy=False) for name, one in self.shared.items()})

    @property
    def empty(self) -> bool:
        """Whether the server sends only the model."""
        return self == NOTHING if not (self.shared or self.numbers) else False  # `==` on arrays has no truth value


NOTHING = Order()


@dataclass(frozen=True)
class Before:
    """The inputs of the client hooks for C clients that train together (a lane), before their training starts.

    Attributes
    ----------
    round : the round, from 1.
    params : (d,) the global model.
    own : the hooks' memories by name, (C, d); zeros for a client that has none yet.
    seen : (C,) whether a client has memories.
    shared, numbers : this lane's part of the order, (d,) and (C,).
    rate : the learning rate of the first local step.
    gradient : (C, d) the gradient of each client's objective at the model, over all its examples. It is only computed
        for hooks that set `gradients`.
    """

    round: int
    params: npt.NDArray[Any]
    own: Mapping[str, Rows]
    seen: npt.NDArray[np.bool_]
    shared: Mapping[str, npt.NDArray[Any]]
    numbers: Mapping[str, npt.NDArray[np.float64]]
    rate: float = 0.0
    gradient: Rows | None = None


@dataclass(frozen=True)
class Trained:
    """The result of a lane's local training.

    Attributes
    ----------
    delta : (C, d) local minus global parameters.
    steps : (C,) local steps K_i.
    way : (C,) the distance that these steps cover under a constant gradient of 1. It is the sum of their learning
        rates (K_i lr at a constant rate), and more with momentum.
    shift : (C, d) the shift that `begin` of the same object returned; None after a failure in the lane.
    fisher : (C, d) the diagonal Fisher information of each client's examples at its trained model. It is only
        computed for hooks that set `informed`.
    """

    delta: Rows
    steps: npt.NDArray[np.int64]
    way: npt.NDArray[np.float64]
    shift: Rows | None = None
    fisher: Rows | None = None


@dataclass(frozen=True)
class Pace:
    """How a client's learning rate adapts to its gradients within a round; see `fedsim.optimizers.pacing`.

    The factor stays between 1/bound and bound. `epsilon` is the weight of the server's last update `last` (d,), which
    is ignored if it is None.
    """

    bound: float
    epsilon: float = 0.0
    last: npt.NDArray[Any] | None = None


@dataclass(frozen=True)
class LocalStep:
    """One local step of the A clients of a lane that are still training, before it is taken.

    Attributes
    ----------
    rows : (A,) the clients' rows in the lane.
    params : (A, d) a copy of the clients' current parameters.
    lr : the step's learning rate.
    gradient : returns the gradients (A, d) of the loss on this step's batches, at any parameters (A, d).
    """

    rows: npt.NDArray[np.int64]
    params: Rows
    lr: float
    gradient: Callable[[Rows], Rows]


StepHook = Callable[[LocalStep], Rows | None]
"""Is called before each local step. It returns None, or rows (A, d) that replace the gradients of the loss."""


@dataclass(frozen=True)
class Given:
    """Extra inputs that modify the local training of a lane's C clients, such as a gradient correction.

    By default, training is not modified.

    Attributes
    ----------
    shift : (C, d) added to every gradient.
    start : (C, d) each client's starting parameters, instead of the global model.
    pull : the proximal term pull * (w - start) is added to every gradient.
    rate : a factor for the learning rates.
    taken : (C,) the number of earlier rounds in which each client delivered, if batches carry over between rounds.
    pace : how each client's learning rate adapts to its gradients; None for no adaptation.
    frozen : the indices of the layout's tensors that do not train. Their update is exactly zero.
    private : the indices of the tensors that are not sent to the server. No proximal term applies to them.
    on_step : is called before each local step.
    draws : (C,) for each client, the round that keys its random draws, if that is not the lane's round.
    decay : decay * w is added to every gradient along with `shift`. With shift = -decay * anchor, this is a proximal
        term toward any anchor.
    relative : measure the deltas from `start`. By default they are measured from the global model.
    """

    shift: Rows | None = None
    start: Rows | None = None
    pull: float = 0.0
    rate: float = 1.0
    taken: npt.NDArray[np.int64] | None = None
    pace: Pace | None = None
    frozen: frozenset[int] = frozenset()
    private: frozenset[int] = frozenset()
    on_step: StepHook | None = None
    draws: npt.NDArray[np.int64] | None = None
    relative: bool = False
    decay: float = 0.0

    def get_draw_rounds(self, round: int) -> int | npt.NDArray[np.int64]:
        """Return the round number that seeds the lane's random draws, or one per client (C,) if they differ."""
        if self.draws is None:
            return round
        return self.draws if (self.draws != self.draws[0]).any() else int(self.draws[0])


PLAIN = Given()


class ClientHalf:
    """The client hooks of a strategy or a drift correction. By default they do nothing.

    The object is sent to the hosts, so it must be a frozen dataclass of options, without other state.
    """

    memories: ClassVar[tuple[str, ...]] = ()
    """The names of the vectors (d,) that each client stores between rounds. For `delta`, set `remembers` instead."""
    gradients: ClassVar[bool] = False
    """Whether the hooks need `Before.gradient`, which costs one more pass over each client's examples."""
    informed: ClassVar[bool] = False
    """Whether the hooks need `Trained.fisher`, which costs one pass for each class."""
    trains_offline: ClassVar[bool] = False
    """Whether absent clients train too. They run the hooks without `numbers`, and send nothing."""
    one_model: ClassVar[str | None] = None
    """The reason why the hooks cannot be used when clients move between server models; None if they can."""

    def begin(self, lane: Before) -> Given:
        """Run before local training. Return how to modify it, for example with a term to add to every gradient."""
        return PLAIN

    def remember(self, lane: Before, trained: Trained) -> Mapping[str, Rows]:
        """Run after local training. Return named vectors (C, d) for the clients to store or for the server to sum.

        The result must hold the new value of every name in `memories`.
        """
        return {}

    def known(self, lane: Before) -> Mapping[str, Rows]:
        """Return the server's copy (C, d) of each stored vector before this round. A codec compresses the change.

        By default these are the clients' memories. Override this if a vector does not start from zero.
        """
        return lane.own

    @property
    def idle(self) -> bool:
        """Whether neither `begin` nor `remember` is overridden."""
        kind = type(self)
        return kind.begin is ClientHalf.begin and kind.remember is ClientHalf.remember
