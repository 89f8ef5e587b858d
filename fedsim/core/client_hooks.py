"""Client hooks: the part of an aggregation rule or a drift correction that runs on the clients.

Along with the model, the server sends `ClientInstructions`: vectors for all clients, numbers for each client, and a
proximal term. The hooks are pure functions of a lane, a batch of C clients that train together. `before_training`
returns a term to add to every gradient, and the starting parameters. `after_training` returns the vectors that clients
store or send.

Arrays have shape (C, d), where d is the number of parameters. Row c belongs to client c of the lane and must not depend
on any other row. The stored vectors stay on the workers. Custom hooks always receive NumPy arrays. On a GPU, built-in
hooks receive device arrays with the same interface (`fedsim.clients.device_arrays`).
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
"""The name of the stored vector that holds a client's own model, in strategies such as FedAWE."""
OWN_MODEL_OFFSET = "own model ahead"
"""The name of a broadcast vector that clients add to the global model before they store it as their own.

It is part of the model's download and adds no traffic.
"""


@dataclass(frozen=True)
class ClientInstructions:
    """The extra data that the server sends to the clients along with the model in a round. It is empty by default.

    Attributes
    ----------
    shared : a dict of model-sized vectors that all clients receive, such as a control variate. They are sent as
        float32.
    per_client : a dict of arrays, each with one number per participant.
    proximal_mu : FedProx's coefficient. Clients add proximal_mu * (local model - starting model) to every gradient.
    lr_factor : a factor for the clients' learning rate in this round.
    skips_communication : the round has no communication. Clients only train locally, and metrics are still recorded.

    Examples
    --------
    >>> fedprox = ClientInstructions(proximal_mu=0.1)
    >>> fedprox.is_empty, ClientInstructions().is_empty
    (False, True)
    """

    shared: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)
    per_client: Mapping[str, npt.NDArray[np.float64]] = field(default_factory=dict)
    proximal_mu: float = 0.0
    lr_factor: float = 1.0
    skips_communication: bool = False

    def __post_init__(self) -> None:
        numbers = {name: np.asarray(values, np.float64) for name, values in self.per_client.items()}
        object.__setattr__(self, "per_client", numbers)  # Messages hold float64.

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        # Pickling NO_INSTRUCTIONS by name keeps its identity on workers, which check it to skip work.
        return "NO_INSTRUCTIONS" if self is NO_INSTRUCTIONS else super().__reduce_ex__(protocol)

    def merge(self, other: ClientInstructions) -> ClientInstructions:
        """Combine two sets of extra data that the server sends to the clients along with the model.

        For example, one set may come from the aggregation rule and the other from the drift correction. The two sets
        must use different names for their vectors and per-client numbers.
        """
        duplicates = set(self.shared) & set(other.shared) | set(self.per_client) & set(other.per_client)
        assert not duplicates, f"the rule and its correction both send {duplicates} to the clients; rename one"
        return ClientInstructions(
            {**self.shared, **other.shared},
            {**self.per_client, **other.per_client},
            self.proximal_mu + other.proximal_mu,
            self.lr_factor * other.lr_factor,
            self.skips_communication or other.skips_communication,
        )

    def select_clients(self, places: npt.NDArray[Any]) -> ClientInstructions:
        """Restrict the extra data that the server sends with the model to the participants at the given positions."""
        if not self.per_client:
            return self
        return replace(self, per_client={name: values[places] for name, values in self.per_client.items()})

    def to_float32(self) -> ClientInstructions:
        """Return the extra data that the server sends with the model, with its vectors in float32 as transmitted."""
        if self.is_empty:
            return NO_INSTRUCTIONS
        return replace(
            self, shared={name: vector.astype(np.float32, copy=False) for name, vector in self.shared.items()}
        )

    @property
    def is_empty(self) -> bool:
        """Whether there are no instructions for the clients, so that the server sends only the model."""
        return (
            self == NO_INSTRUCTIONS if not (self.shared or self.per_client) else False
        )  # `==` on arrays has no truth value


NO_INSTRUCTIONS = ClientInstructions()


@dataclass(frozen=True)
class ClientHookInputs:
    """The data that a strategy's hooks `before_training` and `after_training` receive for a batch of C clients.

    Attributes
    ----------
    round : the round number. The first round is 1.
    params : (d,) the global model.
    stored : a dict of the vectors (C, d) that the clients stored in earlier rounds. A client without any gets zeros.
    has_stored : (C,) whether each client has stored vectors.
    shared : a dict of the vectors (d,) that the server sent to all clients.
    per_client : a dict of the arrays (C,) in which the server sent one number to each client.
    lr : the learning rate of the first local step.
    gradient : (C, d) each client's gradient at the global model, over all its examples. It is only computed for hooks
        that set `needs_full_gradient`.
    """

    round: int
    params: npt.NDArray[Any]
    stored: Mapping[str, Rows]
    has_stored: npt.NDArray[np.bool_]
    shared: Mapping[str, npt.NDArray[Any]]
    per_client: Mapping[str, npt.NDArray[np.float64]]
    lr: float = 0.0
    gradient: Rows | None = None


@dataclass(frozen=True)
class TrainedClients:
    """The result of local training for a batch of C clients, as the hook `after_training` receives it.

    Attributes
    ----------
    delta : (C, d) local minus global parameters.
    steps : (C,) the number of local steps of each client.
    effective_lr : (C,) the sum of the learning rates of these steps, increased by the effect of momentum. It equals the
        distance that a parameter would move if its gradient were always 1.
    shift : (C, d) the term that the hook `before_training` added to every gradient; None if a client failed.
    fisher : (C, d) the diagonal Fisher information of each client's examples at its trained model. It is only
        computed for hooks that set `needs_fisher`.
    """

    delta: Rows
    steps: npt.NDArray[np.int64]
    effective_lr: npt.NDArray[np.float64]
    shift: Rows | None = None
    fisher: Rows | None = None


@dataclass(frozen=True)
class AdaptiveLrSettings:
    """The settings of FedHyper's scheduler, which adapts each client's learning rate after every local step.

    Attributes
    ----------
    bound : limits the adaptation. The learning rate is scaled by a factor between 1/bound and bound.
    epsilon : how strongly the server's previous update influences the clients' learning rates.
    server_update : (d,) the server's previous update, or None to ignore it.
    """

    bound: float
    epsilon: float = 0.0
    server_update: npt.NDArray[Any] | None = None


@dataclass(frozen=True)
class LocalStep:
    """The information that an `on_step` callback receives before each local training step.

    Several clients train together in a batch. A is the number of those clients that still have steps to take.

    Attributes
    ----------
    rows : (A,) the clients' positions in the batch.
    params : (A, d) a copy of the clients' current parameters.
    lr : the step's learning rate.
    gradient : a function that returns the loss gradients (A, d) on this step's examples, at any parameters (A, d).

    Examples
    --------
    >>> def look_ahead(step):  # Use the gradient after a trial step, as the extragradient method does.
    ...     return step.gradient(step.params - step.lr * step.gradient(step.params))
    >>> look_ahead(LocalStep(np.array([0]), np.array([[2.0]]), 0.5, lambda params: params)).tolist()
    [[1.0]]
    """

    rows: npt.NDArray[np.int64]
    params: Rows
    lr: float
    gradient: Callable[[Rows], Rows]


StepHook = Callable[[LocalStep], Rows | None]
"""A callback that runs before each local step. It returns None, or rows (A, d) that replace the loss gradients."""


@dataclass(frozen=True)
class TrainingAdjustments:
    """Changes to the local training of a batch of C clients, such as a term that is added to their gradients.

    The default values leave training unchanged. w stands for a client's current parameters.

    Attributes
    ----------
    shift : (C, d) added to every gradient.
    start : (C, d) each client's starting parameters, instead of the global model.
    proximal_mu : proximal_mu * (w - start) is added to every gradient.
    lr_factor : a factor for the learning rates.
    completed_rounds : (C,) the number of rounds that each client has trained in. It is set if a client continues its
        sequence of batches from one round to the next.
    adaptive_lr : how each client's learning rate adapts to its gradients; None for no adaptation.
    frozen : the indices of the model's tensors that do not train. Their update is exactly zero.
    private : the indices of the tensors that are not sent to the server. No proximal term applies to them.
    on_step : a callback that runs before each local step.
    draw_rounds : (C,) the round number that seeds each client's random draws, if it is not the current round.
    decay : decay * w is added to every gradient along with `shift`. With shift = -decay * anchor, this is a proximal
        term toward any anchor.
    delta_from_start : measure the updates from `start`. By default they are measured from the global model.
    """

    shift: Rows | None = None
    start: Rows | None = None
    proximal_mu: float = 0.0
    lr_factor: float = 1.0
    completed_rounds: npt.NDArray[np.int64] | None = None
    adaptive_lr: AdaptiveLrSettings | None = None
    frozen: frozenset[int] = frozenset()
    private: frozenset[int] = frozenset()
    on_step: StepHook | None = None
    draw_rounds: npt.NDArray[np.int64] | None = None
    delta_from_start: bool = False
    decay: float = 0.0

    def get_rounds_for_rng_seed(self, round: int) -> int | npt.NDArray[np.int64]:
        """Return the round number that seeds the randomness of local training, such as the order of the examples.

        Usually this is the current round. If clients that train together need different round numbers, the result is an
        array with one number per client.
        """
        if self.draw_rounds is None:
            return round
        return self.draw_rounds if (self.draw_rounds != self.draw_rounds[0]).any() else int(self.draw_rounds[0])


NO_ADJUSTMENTS = TrainingAdjustments()


class ClientHooks:
    """The methods of a strategy or a drift correction that run on the clients, before and after local training.

    By default the hooks do nothing. The object is sent to the workers, so it must be a frozen dataclass of options,
    without other state.

    Examples
    --------
    >>> class RepeatDirection(ClientHooks):
    ...     stored_vectors = ("previous",)
    ...
    ...     def before_training(self, lane):
    ...         # Push the model along the client's previous update.
    ...         return TrainingAdjustments(shift=-0.5 * lane.stored["previous"])
    ...
    ...     def after_training(self, lane, trained):
    ...         return {"previous": trained.delta}
    >>> RepeatDirection().has_no_hooks
    False
    """

    stored_vectors: ClassVar[tuple[str, ...]] = ()
    """The names of the vectors (d,) that each client stores between rounds. For `delta`, use `stores_updates`."""
    needs_full_gradient: ClassVar[bool] = False
    """Whether the hooks need each client's gradient at the global model, which costs one more pass over its data."""
    needs_fisher: ClassVar[bool] = False
    """Whether the hooks need each client's Fisher information, which costs one pass over its data for each class."""
    trains_offline: ClassVar[bool] = False
    """Whether absent clients train too. They run the hooks without per-client numbers, and send nothing."""
    single_model_reason: ClassVar[str | None] = None
    """The reason why the hooks cannot be used in a clustered strategy, for the error message; None if they can."""

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Run on the clients before local training, and return changes to it, such as a term added to the gradients."""
        return NO_ADJUSTMENTS

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        """Run on a batch of C clients after local training, and return named vectors (C, d), such as control variates.

        The clients store these vectors, or the server sums them. The result must include every vector that the class
        lists in its attribute `stored_vectors`.
        """
        return {}

    def get_reference_vectors(self, lane: ClientHookInputs) -> Mapping[str, Rows]:
        """Return the baselines (C, d) for compressing the vectors that clients store, such as control variates.

        A baseline is a vector that both the client and the server know. The client compresses and uploads only the
        difference from this baseline.

        By default, the baseline is the vector that the client stored last, or zero if it has not stored one yet.
        Override this method if a stored vector does not start at zero.
        """
        return lane.stored

    @property
    def has_no_hooks(self) -> bool:
        """Whether this strategy or correction runs no code on the clients, so that fedsim can skip its hooks.

        This is the case if it overrides neither `before_training` nor `after_training`.
        """
        cls = type(self)
        return cls.before_training is ClientHooks.before_training and cls.after_training is ClientHooks.after_training
