"""Client hooks: the code that a method runs on the clients.

A run has a list of hooks: those under `client.hooks`, those that other keys stand for, and the strategy's. For each
lane, a batch of C clients that train together, fedsim calls

    mask_parameters, before_training             once, for every hook
    adjust_batch, adjust_loss, adjust_gradient   in every local step, in PyTorch, for one client
    after_training, before_upload                once, one hook after the other

Arrays have shape (C, ...), and d is the number of shared parameters. Row c belongs to client c of the lane and must not
depend on any other row. Custom hooks receive NumPy copies. On a GPU, built-in hooks receive device arrays with the same
interface (`fedsim.clients.device_arrays`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import reduce
from math import prod
from operator import add, and_, mul, or_
from typing import Annotated, Any, ClassVar, Self, SupportsIndex

import numpy as np
import numpy.typing as npt

from fedsim.core import rng
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.data import ClientData
from fedsim.core.errors import ScenarioError
from fedsim.core.model_layout import Layout
from fedsim.core.outputs import Outputs

Shape = tuple[int, ...]
_Ids = npt.NDArray[np.int64]
Rows = npt.NDArray[Any]
"""One vector per client, (C, d). Runs use float32, but hooks keep the precision of their arguments."""
OWN_MODEL = "own model"
"""The name of the stored vector that holds a client's own model, in strategies such as FedAWE."""
OWN_MODEL_OFFSET = "own model ahead"
"""The name of a broadcast vector that clients add to the global model before they store it as their own.

It is part of the model's download and adds no traffic.
"""
MAX_STEPS = "steps before the deadline"
"""The reserved name, in `ClientInstructions.per_client`, of the local steps for which each client has time."""
SENT_MODELS = "sent models"
"""The name of the `per_client` array that holds the `models` of `ClientInstructions`."""


def detach(value: Any) -> Any:
    """Return a tensor in a form that NumPy can read, and any other value as it is."""
    return value.detach().cpu() if hasattr(value, "detach") else value


@dataclass(frozen=True)
class ClientInstructions:
    """The extra data that the server sends to the clients along with the model in a round. It is empty by default.

    Attributes
    ----------
    shared : arrays of any shape that all clients receive as float32, such as a control variate or prototypes.
    per_client : arrays with one number or one row per participant.
    proximal_mu : FedProx's coefficient. Clients add proximal_mu * (local model - starting model) to every gradient.
    lr_factor : a factor for the clients' learning rate in this round.
    skips_communication : the round has no communication. Clients only train locally, and metrics are still recorded.
    models : one row (d,) per participant, which it receives instead of the global parameters. It trains from this row,
        and its update is measured from it.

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
    models: Any = field(default=None, repr=False)

    def __post_init__(self) -> None:
        # The models travel like any other array with a row per client.
        arrays = self.per_client if self.models is None else {**self.per_client, SENT_MODELS: self.models}
        object.__setattr__(self, "models", None)
        numbers = {name: np.asarray(detach(values), np.float64) for name, values in arrays.items()}
        object.__setattr__(self, "per_client", numbers)  # Messages hold float64.

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        # Pickling NO_INSTRUCTIONS by name keeps its identity on workers, which check it to skip work.
        return "NO_INSTRUCTIONS" if self is NO_INSTRUCTIONS else super().__reduce_ex__(protocol)

    def merge(self, other: ClientInstructions) -> ClientInstructions:
        """Combine two sets of instructions, whose arrays must have different names."""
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
        """Keep the participants at the given positions."""
        if not self.per_client:
            return self
        return replace(self, per_client={name: values[places] for name, values in self.per_client.items()})

    def to_float32(self) -> ClientInstructions:
        """Round the shared arrays to float32, as they are sent."""
        if self.is_empty:
            return NO_INSTRUCTIONS
        return replace(
            self, shared={name: vector.astype(np.float32, copy=False) for name, vector in self.shared.items()}
        )

    @property
    def is_empty(self) -> bool:
        """Whether the server sends only the model."""
        # `==` on arrays has no truth value.
        return not (self.shared or self.per_client) and self == NO_INSTRUCTIONS


NO_INSTRUCTIONS = ClientInstructions()


@dataclass(frozen=True, eq=False)
class ClientSetup:
    """What a hook can know about a run before it starts.

    Attributes
    ----------
    layout : the names and shapes of the shared parameters. `layout.size` is d.
    seed : the run's seed.
    data : the clients' data, with `num_clients`, `num_classes`, `num_examples` and `input_shape`.
    create_initial_model : returns the initial global model, followed by its buffers.
    find_feature_shape : returns the shape of one example's features, given the name of their layer or None.
    outputs : what the model's outputs stand for, with its `meaning` and `scale`. None if there is no model.

    Examples
    --------
    >>> ClientSetup(Layout(("weight",), ((2, 3),))).layout.size
    6
    """

    layout: Layout
    seed: int = 0
    data: ClientData = field(default=None, repr=False)  # type: ignore[assignment]  # A Flower app has its own data.
    create_initial_model: Callable[[], npt.NDArray[np.float32]] | None = field(default=None, repr=False)
    find_feature_shape: Callable[[str | None], Shape] | None = field(default=None, repr=False)
    outputs: Outputs | None = field(default=None, repr=False)

    @property
    def has_model(self) -> bool:
        """Whether there is a network to run. `fedsim check` has only a vector of parameters."""
        return self.find_feature_shape is not None

    def count_features(self, layer: str | None, subject: str) -> int:
        """Return the number of features of one example. If there are none, the ScenarioError begins with `subject`."""
        try:
            return 0 if self.find_feature_shape is None else prod(self.find_feature_shape(layer))
        except ValueError as error:
            raise ScenarioError(f"{subject} needs the model's features, but {error}") from None

    @property
    def initial_params(self) -> npt.NDArray[np.float32]:
        """The initial global parameters (d,)."""
        assert self.create_initial_model is not None, "this setup has no model"
        return self.create_initial_model()[: self.layout.size]

    def __deepcopy__(self, memo: object) -> Self:
        # A plugin gets copies of its arguments, but the dataset is too large for that.
        return self


@dataclass(frozen=True)
class ClientHookInputs:
    """What a hook knows about a lane of C clients.

    Attributes
    ----------
    round : the round number. The first round is 1.
    params : (d,) the global model, or (C, d) if each client has received its own.
    stored : the arrays (C, ...) that the clients stored earlier, by name. A new client has the initial values.
    has_stored : (C,) whether each client has stored arrays.
    shared : the arrays that the server sent to all clients.
    per_client : the arrays (C, ...) that the server sent to each client.
    lr : the learning rate of the first local step.
    gradient : (C, d) each client's gradient at the global model, over all its examples. It is only computed for hooks
        that set `needs_full_gradient`.
    clients : (C,) the clients' IDs.
    setup : the model's layout, the data and the seed.
    buffers : the global model's buffers, such as batch norm statistics.
    mask : (C, d) the parameters that each client trains and sends, or None for all.
    draw_round : the number that keys random draws. It differs from `round` if a client trains twice from one model.
    initial_losses : (C,) each client's loss at the global model, over all its examples. It is only computed for hooks
        that set `needs_initial_loss`.
    arrival_round : the round in which the server gets the updates. Under a buffered server, it can follow `round`.
    sent_names : the names of the vectors that the server asks for.
    server_copies : in `before_upload`, the server's copy (C, d) of each further model-sized vector so far, or None.
    sends_scalars : in `before_upload`, whether the training code has already encoded the update as a few numbers.
    """

    round: int
    params: npt.NDArray[Any]
    stored: Mapping[str, Rows]
    has_stored: npt.NDArray[np.bool_]
    shared: Mapping[str, npt.NDArray[Any]]
    per_client: Mapping[str, npt.NDArray[np.float64]]
    lr: float = 0.0
    gradient: Rows | None = None
    clients: _Ids = field(default_factory=lambda: np.zeros(0, np.int64))
    setup: ClientSetup = ClientSetup(Layout((), ()))  # It is frozen.
    buffers: npt.NDArray[Any] = field(default_factory=lambda: np.zeros(0, np.float32))
    mask: npt.NDArray[np.bool_] | None = None
    draw_round: int | None = None
    initial_losses: npt.NDArray[np.float64] | None = None
    arrival_round: int = 0
    sent_names: frozenset[str] = frozenset()
    server_copies: Mapping[str, Rows | None] = field(default_factory=dict)
    sends_scalars: bool = False

    @property
    def num_examples(self) -> _Ids:
        """The number of each client's training examples, (C,)."""
        return self.setup.data.num_examples[self.clients]

    @property
    def label_counts(self) -> _Ids:
        """The number of each client's training examples of each class, (C, classes)."""
        return self.setup.data.label_counts(self.clients)

    def create_generator(self, purpose: str, client: int, *numbers: int) -> np.random.Generator:
        """Return a generator that depends only on the seed, the round and the arguments."""
        round = self.round if self.draw_round is None else self.draw_round
        return rng.create_generator(self.setup.seed, f"hook {purpose}", round, int(client), *numbers)


@dataclass(frozen=True)
class TrainedClients:
    """The result of local training for a lane of C clients, as `after_training` receives it.

    Attributes
    ----------
    delta : (C, d) local minus global parameters.
    steps : (C,) the number of local steps of each client.
    effective_lr : (C,) the sum of the learning rates of these steps, increased by the effect of momentum. It equals the
        distance that a parameter would move if its gradient were always 1.
    shift : (C, d) the term that the hook `before_training` added to every gradient; None if a client failed.
    fisher : (C, d) the diagonal Fisher information of each client's examples at its trained model. It is only
        computed for hooks that set `needs_fisher`.
    losses : (C,) each client's mean batch loss.
    buffers : (C, b) the trained models' buffers, or None.
    reports : the arrays (C, ...) that were accumulated during the local steps, by name.
    vectors : what the earlier hooks have produced, with `delta` as it would be sent.
    origin : (d,) or (C, d) the parameters from which `delta` is measured. Usually they are the global model.
    """

    delta: Rows
    steps: npt.NDArray[np.int64]
    effective_lr: npt.NDArray[np.float64]
    shift: Rows | None = None
    fisher: Rows | None = None
    losses: npt.NDArray[np.float64] | None = None
    buffers: Rows | None = None
    reports: Mapping[str, Rows] = field(default_factory=dict)
    vectors: Mapping[str, Rows] = field(default_factory=dict)
    origin: Rows | None = None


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
    start : (C, d) each client's starting parameters, instead of the global model. Only one hook of a run may set it.
    proximal_mu : proximal_mu * (w - start) is added to every gradient.
    lr_factor : a factor for the learning rates.
    completed_rounds : (C,) the number of rounds that each client has trained in. It is set if a client continues its
        sequence of batches from one round to the next.
    adaptive_lr : how each client's learning rate adapts to its gradients; None for no adaptation.
    frozen : the tensors that do not train, by their indices among the trainable ones in the order of `parameters()`.
        Their update is exactly zero.
    private : the indices of the tensors that are not sent to the server. No proximal term applies to them.
    on_step : a callback that runs before each local step.
    draw_rounds : (C,) the round number that seeds each client's random draws, if it is not the current round.
    decay : decay * w is added to every gradient along with `shift`. With shift = -decay * anchor, this is a proximal
        term toward any anchor.
    delta_from_start : measure the updates from `start`. By default they are measured from the global model.
    buffers : (C, b) each client's starting buffers, instead of the global model's.
    mask : (C, d) the parameters that train. fedsim sets it from `ClientHooks.mask_parameters`.
    zeroed : (C, d) the parameters that start at 0, whichever start applies, and whose update is 0. With a mask, this
        takes them out of the forward pass.
    step_hooks : the hooks that act in every step, each with its inputs. fedsim sets it.
    max_steps : (C,) the number of local steps after which each client stops. fedsim sets it for partial work.
    completed_steps : (C,) the steps of all earlier rounds. With partial work, they replace `completed_rounds`.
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
    buffers: Rows | None = None
    mask: npt.NDArray[np.bool_] | None = None
    step_hooks: tuple[tuple[ClientHooks, ClientHookInputs], ...] = ()
    zeroed: npt.NDArray[np.bool_] | None = None
    max_steps: npt.NDArray[np.int64] | None = field(default=None, kw_only=True)
    completed_steps: npt.NDArray[np.int64] | None = field(default=None, kw_only=True)

    def merge(self, other: TrainingAdjustments) -> TrainingAdjustments:
        """Combine the adjustments of two hooks. Terms add, factors multiply, and frozen tensors accumulate.

        Raises
        ------
        ValueError : both set a field that has one value only, such as `start`.

        Examples
        --------
        >>> TrainingAdjustments(proximal_mu=1.0, lr_factor=0.5).merge(TrainingAdjustments(proximal_mu=2.0)).proximal_mu
        3.0
        """
        if other is NO_ADJUSTMENTS:
            return self
        if self is NO_ADJUSTMENTS:
            return other
        merged = {}
        for name in _ADJUSTMENT_FIELDS:
            mine = getattr(self, name)
            theirs = getattr(other, name)
            if mine is None or theirs is None:
                merged[name] = theirs if mine is None else mine
            elif name in _MERGED_BY:
                merged[name] = _MERGED_BY[name](mine, theirs)
            else:
                raise ValueError(f"two client hooks set `{name}` in their TrainingAdjustments, but only one can")
        return TrainingAdjustments(**merged)

    def get_rounds_for_rng_seed(self, round: int) -> int | npt.NDArray[np.int64]:
        """Return the round that seeds local training, or one per client if they differ."""
        if self.draw_rounds is None:
            return round
        return self.draw_rounds if (self.draw_rounds != self.draw_rounds[0]).any() else int(self.draw_rounds[0])


NO_ADJUSTMENTS = TrainingAdjustments()
_ADJUSTMENT_FIELDS = tuple(option.name for option in fields(TrainingAdjustments))
_MERGED_BY: dict[str, Callable[[Any, Any], Any]] = {
    **dict.fromkeys(("shift", "proximal_mu", "decay", "step_hooks"), add),
    **dict.fromkeys(("frozen", "private", "delta_from_start", "zeroed"), or_),
    "lr_factor": mul,
    "mask": and_,
}
STEP_METHODS = ("adjust_batch", "adjust_loss", "adjust_gradient")
HOOK_METHODS = ("mask_parameters", "before_training", *STEP_METHODS, "after_training", "before_upload")


class ClientHooks:
    """The code that a method runs on the clients. Override the methods that you need.

    List a subclass under `client.hooks`. Every `Rule` and `Correction` is one too. The object is sent to the workers,
    so it must be a frozen dataclass of options, without other state.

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
    """The names of the vectors (d,) that each client stores between rounds. For `delta`, use `stores_updates`.

    They start at zero and are stored in `memory.dtype`. For any other state, see `declare_state`.
    """
    hook_order: ClassVar[int] = 50
    """Hooks run in ascending order of this number, and otherwise as they are listed."""
    replaces_trained_update: ClassVar[bool] = False
    """Whether the client itself continues from the `delta` of `before_upload`, so that no later hook sees the old one.
    """
    replaces_gradient: ClassVar[bool] = False
    """Whether `adjust_gradient` ignores the gradient that it gets, so that fedsim may skip computing it."""
    needs_full_gradient: ClassVar[bool] = False
    """Whether the hooks need each client's gradient at the global model, which costs one more pass over its data."""
    needs_initial_loss: ClassVar[bool] = False
    """Whether the hooks need each client's loss at the global model, which costs one more pass over its data."""
    gradients_per_step: ClassVar[int] = 1
    """The factor by which the hook multiplies the gradients of a local step, and so its simulated time."""
    needs_fisher: ClassVar[bool] = False
    """Whether the hooks need each client's Fisher information, which costs one pass over its data for each class."""
    trains_offline: ClassVar[bool] = False
    """Whether absent clients train too. They run the hooks without per-client numbers, and send nothing."""
    single_model_reason: ClassVar[str | None] = None
    """The reason why the hooks cannot be used in a clustered strategy, for the error message; None if they can."""

    def check_setup(self, setup: ClientSetup) -> None:
        """Raise ScenarioError if the hook does not fit the model or the data. It is called before training."""

    def declare_state(self, setup: ClientSetup) -> Mapping[str, npt.ArrayLike]:
        """Return one client's initial value of each array that clients store. Any shape and numeric type will do."""
        return {}

    def declare_uploads(self, setup: ClientSetup) -> Mapping[str, Shape]:
        """Return the shape of each further array that a client sends. These travel uncompressed, as float32."""
        return {}

    def mask_parameters(self, setup: ClientSetup, round: int, clients: _Ids) -> npt.NDArray[np.bool_] | None:
        """Return the parameters (C, d) that each client receives, trains and sends, or None for all.

        The server calls this too, to count bytes and time.
        """
        return None

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Return changes to local training, such as a term that is added to the gradients."""
        return NO_ADJUSTMENTS

    def adjust_batch(self, step: Any, x: Any, y: Any) -> tuple[Any, Any]:
        """Return the batch on which one client takes this step."""
        return x, y

    def adjust_loss(self, step: Any, loss: Any) -> Any:
        """Return the loss that one client minimizes in this step."""
        return loss

    def adjust_gradient(self, step: Any, gradient: Any) -> Any:
        """Return the gradient that one client's optimizer gets in this step."""
        return gradient

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        """Return arrays (C, ...) by name, for the clients to store or send.

        A name must be declared, or be that of a vector (C, d) that the rule asks for. Each of `stored_vectors` must be
        returned here or by `before_upload`. Other state that is left out keeps its value.
        """
        return {}

    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        """Return the arrays to send instead of `vectors`, which holds `delta` (C, d) and the further uploads.

        This comes after clipping and before compression. The result may also set the hook's stored arrays.
        """
        return vectors

    def get_reference_vectors(self, lane: ClientHookInputs) -> Mapping[str, Rows]:
        """Return the server's copies (C, d) of the stored vectors. Only the difference to them is compressed.

        The default is what the client stored last. Override this method if a stored vector does not start at zero.
        """
        return lane.stored

    @property
    def zeroes_nonfinite_updates(self) -> bool:
        """Whether an update with NaN or infinity reaches the hooks as 0, instead of making its client fail."""
        return False

    @property
    def has_no_hooks(self) -> bool:
        """Whether this object runs no code on the clients."""
        return not overrides(self, *HOOK_METHODS)


def overrides(hook: ClientHooks, *methods: str) -> bool:
    """Return whether a hook defines any of these methods itself."""
    cls = type(hook)
    return any(getattr(cls, name) is not getattr(ClientHooks, name) for name in methods)


def combine_masks(
    hooks: Sequence[ClientHooks], setup: ClientSetup, round: int, clients: _Ids
) -> npt.NDArray[np.bool_] | None:
    """Return the parameters (C, d) that all hooks let each client train, or None if no hook has a mask."""
    masks = [mask for hook in hooks if (mask := hook.mask_parameters(setup, round, clients)) is not None]
    return np.broadcast_to(reduce(and_, masks), (len(clients), setup.layout.size)) if masks else None


def is_plain_hook(cls: type) -> bool:
    """Return whether a class is a hook without a server side."""
    return issubclass(cls, ClientHooks) and not hasattr(cls, "ask")


BUILT_IN = create_lazy_catalog("fedsim.strategies.hooks", "name", is_plain_hook)
AnyClientHooks = Annotated[ClientHooks, OneOf("name", BUILT_IN, "fedsim.plugins.client_hooks:EXTENSION_POINT")]
