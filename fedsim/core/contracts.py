"""The interfaces for strategies, client drift corrections and participation processes.

Notation used throughout fedsim:

    N        the number of clients
    d        the number of parameters
    S_t      the cohort: the clients that participate in round t
    delta_i  client i's update, local minus global parameters; the server adds it
    h_i      client i's memory: the last delta that it sent, initially zero
    a_i      client i's weight in the objective, with sum_i a_i = 1
    p_i      the probability that client i participates in a round
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Generic, Literal, Protocol, Self, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Lt

from fedsim.core.aggregation_requests import ClientDots as ClientDots
from fedsim.core.aggregation_requests import ClientRows as ClientRows
from fedsim.core.aggregation_requests import Dot as Dot
from fedsim.core.aggregation_requests import LinearSum as LinearSum
from fedsim.core.aggregation_requests import SumRequest as SumRequest
from fedsim.core.aggregation_requests import Sums as Sums
from fedsim.core.aggregation_requests import Vector as Vector
from fedsim.core.attackers import Attackers
from fedsim.core.client_hooks import NO_INSTRUCTIONS, OWN_MODEL, ClientHooks
from fedsim.core.client_hooks import ClientInstructions as ClientInstructions
from fedsim.core.client_names import ClientNames
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.explicit_keys import TracksExplicitKeys
from fedsim.core.config.tagged_unions import OneOf
from fedsim.core.draw import Draw
from fedsim.core.local_training import LocalTrainingConfig
from fedsim.core.model_layout import Layout
from fedsim.core.schedule import AnySchedule
from fedsim.core.server_context import NO_SERVER, ServerContext
from fedsim.core.server_context import ConstantDuringRun as ConstantDuringRun
from fedsim.core.server_optimizer import ServerOptimizer

Ids = npt.NDArray[np.int64]
Parameters = npt.NDArray[np.float32]
MemoryOf = Literal["update", "gradient"]
RuleState: TypeAlias = Any
"""The state of an unknown rule or correction: the value that its `start` returns and its `step` replaces."""

if TYPE_CHECKING:
    import typing_extensions

    # With the default, a plain `Rule` means `Rule[Any]`. Python's own TypeVar has defaults from 3.13 on.
    StateT = typing_extensions.TypeVar("StateT", default=Any)
else:
    StateT = TypeVar("StateT")


@dataclass(frozen=True)
class Population(ConstantDuringRun):
    """The sizes, weights and participation probabilities of all N clients of a run, available or not.

    Attributes
    ----------
    num_examples : (N,) the number of training examples of each client.
    weights : (N,) each client's weight in the objective, summing to 1.
    probabilities : (N,) each client's probability of taking part in a round, in (0, 1], or None if unknown.
    steps : (N,) the number of local steps that each client takes per round, or None if unknown. See `Cohort.steps`.
    seed : the run's seed. A rule's random draws must depend only on the seed and the round.
    has_independent_participation : True if clients take part independently of each other and of earlier rounds.
    local_training : the scenario's `client:` section, or None if the local training settings are unknown.
    held_out : (N,) a mask of the clients that never train, or None. A rule gets a population without these clients.
    layout : the names and shapes of the model's parameters, or None outside a run.
    attackers : the clients that attack, or None. Only an oracle may use them.
    arrivals : (N,) in the replay of an open fleet, the rising rounds in which the clients were first seen.

    Examples
    --------
    >>> Population(num_examples=np.array([10, 30]), weights=np.array([0.25, 0.75])).num_clients
    2
    """

    num_examples: npt.NDArray[np.int64]
    weights: Vector
    probabilities: Vector | None = None
    steps: Ids | None = None
    seed: int = 0
    has_independent_participation: bool = False
    local_training: LocalTrainingConfig | None = None
    held_out: npt.NDArray[np.bool_] | None = field(default=None, kw_only=True)
    layout: Layout | None = field(default=None, kw_only=True)
    attackers: Attackers | None = field(default=None, kw_only=True)
    arrivals: Ids | None = field(default=None, kw_only=True)

    @property
    def num_clients(self) -> int:
        """The number of clients, N."""
        return len(self.weights)

    @cached_property
    def training_clients(self) -> Ids:
        """The ascending ids of the clients that are not held out."""
        return np.arange(self.num_clients) if self.held_out is None else np.flatnonzero(~self.held_out)

    def select_clients(self, clients: Ids) -> Population:
        """Return the subpopulation of `clients` (ascending ids), renumbered from 0 and with weights that sum to 1.

        >>> whole = Population(np.array([5, 1, 3]), np.array([0.5, 0.25, 0.25]))
        >>> whole.select_clients(np.array([0, 2])).weights.tolist(), whole.select_clients(np.arange(3)) is whole
        ([0.6666666666666666, 0.3333333333333333], True)
        """
        if len(clients) == self.num_clients:  # renormalizing could change the last bits of the weights
            return self
        weights = self.weights[clients]
        if len(clients) and not np.array_equal(clients, self.training_clients):
            weights = weights / weights.sum()
        return replace(
            self,
            num_examples=self.num_examples[clients],
            weights=weights,
            probabilities=None if self.probabilities is None else self.probabilities[clients],
            steps=None if self.steps is None else self.steps[clients],
            held_out=None if self.held_out is None or not self.held_out[clients].any() else self.held_out[clients],
            attackers=None if self.attackers is None else replace(self.attackers, mask=self.attackers.mask[clients]),
        )


def compute_objective_weights(weights: str, num_examples: npt.NDArray[np.int64]) -> Vector:
    """Return each client's weight in the objective: 1/N for "uniform", or its share of all "examples".

    >>> compute_objective_weights("examples", np.array([1, 3]))
    array([0.25, 0.75])
    """
    if weights == "uniform":
        return np.ones(len(num_examples)) / len(num_examples)
    shares: Vector = num_examples / num_examples.sum()
    return shares


@dataclass(frozen=True)
class Cohort:
    """The clients that take part in one round.

    Attributes
    ----------
    round : the round number. The first round is 1.
    clients : ascending client ids. In buffered asynchronous training, a client can occur several times. Its updates are
        then processed in the order of arrival, and each update replaces the client's stored update.
    statistics : a dict of totals over the clients that replied: `clients`, `examples`, `steps`, `loss` and
        `delta_square` (squared update norms). A training method may add more. A strategy can read them in its `step`
        method, but not in `ask`, which runs before training.
    delays : each update's staleness in asynchronous training, and None otherwise. Read it through `staleness`.
    server : the global model before the round, a keyed generator, and the examples that the server holds.
    draw : how a selector drew the clients from the available ones, if it knows its chances.
    steps : with `devices.late: partial`, the local steps that each client takes. None means `Population.steps`.

    Examples
    --------
    >>> len(Cohort(1, np.array([0, 3])))
    2
    """

    round: int
    clients: Ids
    statistics: Mapping[str, float] = field(default_factory=dict, compare=False)
    delays: Ids | None = field(default=None, compare=False, repr=False)
    server: ServerContext = field(default=NO_SERVER, compare=False, repr=False, kw_only=True)
    draw: Draw | None = field(default=None, compare=False, repr=False, kw_only=True)
    steps: Ids | None = field(default=None, compare=False, repr=False, kw_only=True)

    def __len__(self) -> int:
        return len(self.clients)

    @property
    def chances(self) -> Vector:
        """The chance q_i with which each client was drawn once it was available. It is 1 without a `draw`."""
        return np.ones(len(self.clients)) if self.draw is None else self.draw.get_chances(self.clients)

    @property
    def staleness(self) -> Ids:
        """The staleness of each update: the number of server steps since its client received the global model.

        In synchronous training, all values are 0.
        """
        return np.zeros(len(self.clients), np.int64) if self.delays is None else self.delays


@dataclass(frozen=True)
class Diagnostics:
    """Values that a strategy reports about one round. They are logged and never affect training.

    Attributes
    ----------
    values : a dict of the round's metrics. Each key is a snake_case name.
    vectors : a dict of arrays with one value per client. They are reported unchanged, except for two keys:
      - `weight` holds estimates of 1 / p_i. fedsim compares them with the true values, if these are known.
      - `cutoff` marks the clients whose estimate was capped in this round. fedsim counts these clients.
    heuristics : the names of the strategy's options whose theoretical assumptions do not hold in this run.

    Examples
    --------
    >>> Diagnostics({"beta": 0.5}).values
    {'beta': 0.5}
    """

    values: Mapping[str, float] = field(default_factory=dict)
    vectors: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)
    heuristics: tuple[str, ...] = ()


class StepResult(tuple[StateT, Vector | None]):
    """The pair (state, update) that `Rule.step` returns, with metrics. A plugin can return a plain triple instead.

    A rule that is not linear can also report `weights`: those of the participants' new updates, and those (N,) of the
    stored updates or None. They count toward each client's effective weight.

    Examples
    --------
    >>> result = StepResult((), None, {"num_skipped": 1.0})
    >>> tuple(result), result.metrics
    (((), None), {'num_skipped': 1.0})
    """

    metrics: Mapping[str, float]
    weights: tuple[Vector, Vector | None] | None

    def __new__(
        cls,
        state: StateT,
        update: Vector | None,
        metrics: Mapping[str, float],
        weights: tuple[Vector, Vector | None] | None = None,
    ) -> Self:
        """Create the pair, and attach the metrics."""
        result = super().__new__(cls, (state, update))
        result.metrics = metrics
        result.weights = weights
        return result


NO_DIAGNOSTICS = Diagnostics()
WEIGHT = "weight"
CUTOFF = "cutoff"
SUMMED_DIAGNOSTICS = (WEIGHT, CUTOFF)
"""The names of the per-client diagnostics that are summed over a run."""


@dataclass(frozen=True, kw_only=True)
class Strategy(Generic[StateT]):
    """Base class of everything that a scenario's `strategy:` section can select.

    Subclass `Rule` for a strategy with a server model, or `Gossip` for a decentralized one. A built-in strategy has a
    field `name`, which selects it in a scenario and equals the name of its module.

    Examples
    --------
        strategy: {name: fedavg, weights: examples}
    """

    stores_updates: ClassVar[bool] = False
    """True if each client stores the last update that it sent, so that the rule can use it in later rounds."""
    resumable: ClassVar[bool] = True
    """False if the strategy has internal state that cannot be checkpointed. An interrupted run then starts again."""

    weights: Literal["uniform", "examples"] = "uniform"
    """Client weights a_i in the objective: `uniform` is 1/N, and `examples` is proportional to the dataset size."""

    @property
    def rule(self) -> Rule | None:
        """The aggregation rule with which this strategy updates the server's model, or None if there is none."""
        # This is either the strategy itself or a rule that it wraps.
        return None

    @property
    def reuses_updates(self) -> bool:
        """Whether updates of earlier rounds enter a step, be they stored on the clients or in the rule's state."""
        return self.stores_updates or (
            self.rule is not None and type(self.rule).rescale_state is not Rule.rescale_state
        )

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (option name, error message) for each invalid or conflicting option, to report before training."""
        yield from ()

    def needs_probabilities(self) -> bool:
        """Return whether the clients' participation probabilities must be known before round 1."""
        return False

    def get_option_needing_independence(self) -> str | None:
        """Return the name of a strategy option that is valid only if clients participate independently of each other.

        Return None if no such option is set.
        """
        return None

    def build_diagnostics(self, state: StateT, cohort: Cohort) -> Diagnostics:
        """Return the strategy's own metrics for a round, from its state. `Rule.step` can return metrics too.

        Parameters
        ----------
        state : the strategy's state before the round.
        cohort : the round's participants.
        """
        return NO_DIAGNOSTICS

    def get_stored_update_mean(self, state: StateT) -> Vector | None:
        """Return the weighted mean of all clients' latest updates, or None if the strategy does not keep this mean."""
        return None


@dataclass(frozen=True, kw_only=True)
class PeerRule(Strategy):
    """Base class of decentralized strategies: each client keeps its own model and exchanges it with other clients.

    It defines no round, so derive your own from `fedsim.strategies.gossip.Gossip`.

    Examples
    --------
        strategy: {name: gossip, topology: {kind: ring}}
    """


@dataclass(frozen=True)
class CorrectionContext:
    """The scenario settings that a client drift correction, such as SCAFFOLD, checks for compatibility.

    These are the aggregation rule and the sections `client:`, `participation:` and `memory:`.
    """

    rule: Rule
    client: LocalTrainingConfig
    participation: Any
    memory: Any


@dataclass(frozen=True, kw_only=True)
class Correction(ClientHooks, ABC, Generic[StateT]):
    """Base class of client drift corrections, selected by `strategy: {correction: {name: ...}}`.

    An aggregation rule combines the clients' updates. A correction modifies their gradients during local training,
    stores what it needs for that, and may adjust the rule's update. Most rules accept a correction.

    `before_training` and `after_training` run on the clients. `start`, `build_instructions`, `ask` and `step` run on
    the server, and are pure functions of an explicit state. For type checking, give the state's type as in
    `Correction[MyState]`. A built-in correction has a field `name`, which equals the name of its module.

    Examples
    --------
    >>> class Proximal(Correction):
    ...     def start(self, params, population):
    ...         return ()
    ...
    ...     def build_instructions(self, state, cohort):
    ...         return ClientInstructions(proximal_mu=0.1)  # Clients add 0.1 * (local - global) to every gradient.
    ...
    ...     def step(self, state, cohort, sums, update):
    ...         return state, update
    >>> Proximal().build_instructions((), Cohort(1, np.array([0, 3]))).proximal_mu
    0.1
    """

    linear: ClassVar[bool] = True
    """True if `step` returns the rule's update unchanged, so that the rule's coefficients remain valid."""

    strength_option: ClassVar[str | None] = None
    """The name of the option that turns the correction off at 0, or None if there is no such option.

    The results are then bitwise identical to those of the rule without a correction.
    """

    full_participation_reason: ClassVar[str | None] = None
    """The reason why the model must be the mean of all clients after every round, for the error message; or None."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (option name, error message) for each invalid or conflicting option of this drift correction."""
        yield from ()

    def find_problems_in(self, setting: CorrectionContext) -> Iterator[tuple[str, str]]:
        """Yield (dotted scenario key, message) for each setting that this drift correction does not support."""
        yield from ()

    def get_stored_vector_means(self, state: StateT) -> Mapping[str, Vector]:
        """Return the server's running means of the vectors that clients store, such as SCAFFOLD's control variates.

        The result maps the name of each stored vector to its mean. fedsim checks that each running mean equals the
        actual mean of the clients' vectors.
        """
        return {}

    def update_after_reclustering(self, state: StateT, sum_stored: Callable[[str, Vector], Vector]) -> StateT:
        """Return the drift correction's server state after clustered learning has moved clients between clusters.

        Each cluster of clients has its own state. fedsim itself recomputes the means of the clients' stored vectors,
        such as the server's control variate. Override this method only if another part of the state depends on which
        clients are in the cluster.

        The argument `sum_stored` is a function. Given the name of a stored vector and one weight per client, it returns
        the weighted sum of that vector over the clients.
        """
        return state

    def converges_to_optimum(self) -> bool:
        """Return whether this drift correction converges to the exact optimum when clients have quadratic objectives.

        The claim must hold for any pattern of client participation. `fedsim check` tests it.
        """
        return False

    @abstractmethod
    def start(self, params: Parameters, population: Population) -> StateT:
        """Return the drift correction's server state before round 1, given the initial model and all clients."""

    def build_instructions(self, state: StateT, cohort: Cohort) -> ClientInstructions:
        """Return the data that this drift correction sends to the clients with the model, such as a control variate."""
        return NO_INSTRUCTIONS

    def ask(self, state: StateT, cohort: Cohort) -> Mapping[str, SumRequest]:
        """Return a dict of the sums over the participants that this drift correction needs in a round.

        For example, SCAFFOLD requests the weighted sum of the changes in the clients' control variates. The
        correction's `step` method receives the computed sums under the same keys.
        """
        return {}

    @abstractmethod
    def step(self, state: StateT, cohort: Cohort, sums: Sums, update: Vector | None) -> tuple[StateT, Vector | None]:
        """Update the drift correction's state after a round, and adjust the update of the aggregation rule.

        Parameters
        ----------
        state : the correction's state before the round.
        cohort : the clients that replied. If it is empty, the sums over the cohort are zero.
        sums : the results of the requests, under the names that `ask` chose.
        update : (d,) the rule's update, or None if the rule leaves the model unchanged.

        Returns
        -------
        The next state and the (d,) update to apply, or None to leave the model unchanged. Metrics can follow, as in
        `Rule.step`.
        """


AnyCorrection = Annotated[
    Any,
    OneOf(
        "name",
        create_lazy_catalog("fedsim.strategies.corrections", "name", lambda cls: issubclass(cls, Correction)),
        "fedsim.strategies.corrections.plugin:EXTENSION_POINT",
    ),
]
"""The type of a key that accepts any `Correction`, selected by `name`."""


@dataclass(frozen=True, kw_only=True)
class Rule(TracksExplicitKeys, Strategy[StateT], ClientHooks, ABC):
    """Base class of aggregation rules, the strategies with a server model.

    A rule is a frozen dataclass whose fields are its options. It implements three pure functions of an explicit state:
    `start` creates the state, `ask` requests weighted sums of the clients' updates, and `step` turns these sums into
    the model update. For type checking, give the state's type as in `Rule[MyState]`.

    A rule must not modify itself, its arguments or global variables. Its state consists of arrays, tensors and
    numbers, nested in dataclasses, tuples or dicts, so that it can be checkpointed.

    Set `stores_updates = True` to use the clients' previous updates. To change local training, override the methods of
    `ClientHooks`, and send them data with `build_instructions`. `cohort.server` gives the current model and can run it.

    Examples
    --------
    >>> class Mean(Rule):
    ...     def start(self, params, population):
    ...         return ()
    ...
    ...     def ask(self, state, cohort):
    ...         return {"total": LinearSum(np.ones(len(cohort)))}
    ...
    ...     def step(self, state, cohort, sums):
    ...         return state, sums["total"] / len(cohort) if len(cohort) else None
    >>> Mean().step((), Cohort(1, np.array([0, 3])), {"total": np.array([2.0, 4.0])})
    ((), array([1., 2.]))
    """

    linear: ClassVar[bool] = True
    """True if the update is a linear combination of this round's deltas and the stored updates, with coefficients that
    do not depend on them. The running mean of the stored updates must be the state's only vector of length d. Only
    linear rules have effective client weights and a closed-form bias and variance; the probe estimates these by
    sampling for other rules.
    """
    tolerates_non_finite: ClassVar[bool] = False
    """True if a client whose training ends in NaN or infinity is dropped, whatever `on_client_error` says."""
    needs_steps: ClassVar[bool] = False
    """True if the rule uses each client's number of local steps, so that `Population.steps` must be known."""
    asynchronous: ClassVar[bool] = False
    """True if the rule is designed for a buffered server. By default, the probe compares such rules only there."""
    variant_options: ClassVar[tuple[str, ...]] = ()
    """The options that select a variant of the rule. The probe evaluates the rule once for each of their values."""

    server_lr: Annotated[float, Ge(0)] = 1.0
    """Server learning rate: the server adds server_lr * update to the parameters. The default is that of
    `server_optimizer`: 0.01 for adam, yogi and adabelief, 0.02 for lamb, 0.1 for adagrad, and otherwise 1."""
    server_schedule: AnySchedule | None = None
    """Schedule for server_lr over the rounds. The default is a constant rate."""
    server_optimizer: ServerOptimizer | None = None
    """Server optimizer, such as adam, that transforms the aggregated update. The default applies it unchanged."""
    server_weight_decay: Annotated[float, Ge(0), Lt(1)] = 0.0
    """Decoupled weight decay on the server: x <- x + rate * (update - server_weight_decay * x)."""
    correction: AnyCorrection | None = None
    """Client drift correction during local training, such as scaffold. The default is none."""

    def __post_init__(self) -> None:
        self.apply_implied_defaults()

    @property
    def implied_defaults(self) -> Mapping[str, Any]:
        """The server optimizer's learning rate, unless this class declares a rate of its own."""
        if self.__dataclass_fields__["server_lr"] is not Rule.__dataclass_fields__["server_lr"]:
            return {}
        return {"server_lr": getattr(self.server_optimizer, "default_lr", Rule.server_lr)}

    @property
    def rule(self) -> Rule:
        """The aggregation rule of this strategy, which is the strategy itself."""
        return self

    @property
    def has_client_models(self) -> bool:
        """Whether each client keeps its own model between rounds, instead of always starting from the server's."""
        return OWN_MODEL in self.stored_vectors

    def select_model_receivers(self, state: StateT, round: int) -> Ids:
        """Return the ascending ids of the clients that replace their own model with the server's before a round.

        A client may receive the model even if it does not take part in that round. fedsim calls this method only for
        strategies in which clients keep their own models between rounds, such as FedPBC.
        """
        # Such a strategy lists `OWN_MODEL` in its attribute `stored_vectors`.
        return np.zeros(0, np.int64)

    def rescale_state(self, state: StateT, factor: float) -> StateT:
        """Return the state after the clients' learning rate has changed by `factor`, under `memory.of: gradient`.

        fedsim rescales the clients' stored updates and `get_stored_update_mean` itself. Override this method if the
        state holds other updates of earlier rounds.
        """
        return state

    def is_unbiased(self) -> bool:
        """Return whether the expected update equals the full-participation update if clients take part independently.

        `fedsim check` tests this claim by enumerating all possible sets of participants.
        """
        return False

    def get_correction(self) -> Correction | None:
        """Return the client drift correction to apply, or None. Override this if the rule has a built-in one."""
        correction: Correction | None = self.correction
        return correction

    def get_server_lr(self, round: int) -> float:
        """Return the server learning rate for the given round. The first round is round 1."""
        return self.server_lr if self.server_schedule is None else self.server_schedule.get_lr(self.server_lr, round)

    @property
    def admits_clients(self) -> bool:
        """Whether the rule needs only the clients that it has seen, and defines `admit`. A fleet may then be open."""
        # A subclass with its own `start` may keep more for each client.
        owner = next(kind for kind in type(self).__mro__ if {"start", "admit"} & vars(kind).keys())
        return "admit" in vars(owner) and owner is not Rule

    def admit(self, state: StateT, population: Population) -> StateT:
        """Return the state for other weights and another N. Clients are added or removed at the end."""
        raise NotImplementedError

    @abstractmethod
    def start(self, params: Parameters, population: Population) -> StateT:
        """Return the aggregation rule's state before round 1.

        Parameters
        ----------
        params : (d,) the initial model parameters.
        population : all clients, with their weights and participation probabilities.

        Raises
        ------
        ScenarioError : an option is invalid for this population.
        """

    def build_instructions(self, state: StateT, cohort: Cohort) -> ClientInstructions:
        """Return the data to send to the clients along with the model. The rule's client-side hooks receive it."""
        return NO_INSTRUCTIONS

    @abstractmethod
    def ask(self, state: StateT, cohort: Cohort) -> Mapping[str, SumRequest]:
        """Request the sums of client updates from which `step` computes this round's model update.

        Parameters
        ----------
        state : the state before the round.
        cohort : the selected clients. Some may fail to reply, so the coefficients must not assume that all do.

        Returns
        -------
        The requests, under names that the rule chooses: `LinearSum` and `Dot` for sums over the clients, and
        `ClientRows` and `ClientDots` for one row per client.
        """

    @abstractmethod
    def step(self, state: StateT, cohort: Cohort, sums: Sums) -> tuple[StateT, Vector | None]:
        """Compute the round's model update from the requested sums.

        Parameters
        ----------
        state : the state before the round.
        cohort : the clients that replied. If it is empty, the sums over the cohort are zero.
        sums : the results of the requests, under the names that `ask` chose.

        Returns
        -------
        The next state and the (d,) update to add to the parameters. Return None as the update to leave the model
        unchanged; server momentum and weight decay are then skipped too. To report metrics, add a dict of numbers as a
        third item (in typed code, return a `StepResult`).
        """


class ParticipationProcess(Protocol):
    """A participation process, which decides which clients are available in each round.

    It is independent of the strategy, so all strategies of a comparison see the same clients.

    Examples
    --------
    >>> class Alternating:
    ...     num_clients, probabilities = 4, np.full(4, 0.5)
    ...
    ...     def cohort(self, round):
    ...         return np.arange(round % 2, 4, 2)
    >>> Alternating().cohort(1).tolist(), Alternating().cohort(2).tolist()
    ([1, 3], [0, 2])
    """

    @property
    def num_clients(self) -> int:
        """The number of clients, N."""

    def cohort(self, round: int) -> Ids:
        """Return the ascending ids of the clients that are available in a round. The first round is round 1.

        The result depends only on the run's seed and the round number.
        """

    @property
    def probabilities(self) -> Vector | None:
        """Each client's probability of taking part in a round, or None if the probabilities are unknown."""


@dataclass(frozen=True)
class EnvironmentInfo:
    """The run's settings, such as its seed, from which a participation process or a communication graph is built.

    Attributes
    ----------
    seed : the run's seed.
    num_clients : the number of clients.
    label_counts : a function that returns the number of examples per client and label. The data is loaded only if it is
        called.

    Examples
    --------
    >>> EnvironmentInfo(seed=1, num_clients=100).num_clients
    100
    """

    seed: int
    num_clients: int
    label_counts: Callable[[], npt.NDArray[np.int64]] | None = None
    folder: str = "."
    """The base folder of the scenario's relative paths."""
    input_hash: str = ""
    """A hash of the scenario's input files. Empty if they have not been hashed."""
    client_names: ClientNames = field(default=ClientNames(), kw_only=True)
    """The names that the data give the clients, by which input files refer to them."""
    is_stored: bool = field(default=False, kw_only=True)
    """Whether the run has begun, and so has taken the usual reading of an ambiguous log."""
