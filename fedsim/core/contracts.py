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
from typing import Annotated, Any, ClassVar, Literal, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Lt

from fedsim.core.client_hooks import NOTHING, OWN_MODEL, ClientHalf, Order
from fedsim.core.config.catalogue import lazy_catalogue
from fedsim.core.config.plain import LATER
from fedsim.core.config.tagged import OneOf
from fedsim.core.local_work import LocalWork
from fedsim.core.schedule import AnySchedule
from fedsim.core.server_optimizer import ServerOptimizer
from fedsim.core.sums import Asked, ClientDots, ClientRows, Dot, LinearSum, Sums, Vector

__all__ = ["Asked", "ClientDots", "ClientRows", "Dot", "LinearSum", "Order", "Sums", "Vector"]

Ids = npt.NDArray[np.int64]
Parameters = npt.NDArray[np.float32]
MemoryOf = Literal["update", "gradient"]
RuleState: TypeAlias = Any
"""The state of a rule or a correction: the value that its `start` returns and its `step` replaces.

Each rule defines its own state type. The alias is `Any`, so that a subclass can annotate its methods with that type.
"""


class Constant:
    """Base class of objects that never change during a run. A state may refer to them, but checkpoints omit them."""


@dataclass(frozen=True)
class Population(Constant):
    """All clients of a run, whether they are available or not.

    Attributes
    ----------
    num_examples : (N,) the number of training examples of each client.
    weights : (N,) objective weights a_i, summing to 1.
    probabilities : (N,) marginal participation probabilities p_i in (0, 1], or None if unknown.
    steps : (N,) the number of local steps K_i that each client takes per round, or None if unknown.
    seed : the run's seed. A rule's random draws must depend only on the seed and the round.
    coins : True if participation is known to be independent across clients and rounds (Bernoulli sampling).
    work : the scenario's `client:` section, or None if the local training settings are unknown.

    >>> Population(num_examples=np.array([10, 30]), weights=np.array([0.25, 0.75])).num_clients
    2
    """

    num_examples: npt.NDArray[np.int64]
    weights: Vector
    probabilities: Vector | None = None
    steps: Ids | None = None
    seed: int = 0
    coins: bool = False
    work: LocalWork | None = None

    @property
    def num_clients(self) -> int:
        """The number of clients, N."""
        return len(self.weights)

    def part(self, clients: Ids) -> Population:
        """Return the subpopulation of `clients` (ascending ids), renumbered from 0 and with weights that sum to 1.

        >>> whole = Population(np.array([5, 1, 3]), np.array([0.5, 0.25, 0.25]))
        >>> whole.part(np.array([0, 2])).weights.tolist(), whole.part(np.arange(3)) is whole
        ([0.6666666666666666, 0.3333333333333333], True)
        """
        if len(clients) == self.num_clients:  # renormalizing could change the last bits of the weights
            return self
        weights = self.weights[clients]
        return replace(
            self,
            num_examples=self.num_examples[clients],
            weights=weights / weights.sum() if len(clients) else weights,
            probabilities=None if self.probabilities is None else self.probabilities[clients],
            steps=None if self.steps is None else self.steps[clients],
        )


@dataclass(frozen=True)
class Cohort:
    """The clients that take part in one round.

    Attributes
    ----------
    round : the round number, from 1.
    clients : (|S|,) ascending client ids. Under a buffered server a client can occur several times. Its updates are
        then in the order of their arrival, and its h_i is renewed between them.
    statistics : totals over the clients that replied: `clients`, `examples`, `steps`, `loss`, `delta_square`, and any
        that the training method adds. They are available in `step`, but not yet in `ask`.
    delays : (|S|,) set by a buffered server; read it through `staleness`.

    >>> len(Cohort(1, np.array([0, 3])))
    2
    """

    round: int
    clients: Ids
    statistics: Mapping[str, float] = field(default_factory=dict, compare=False)
    delays: Ids | None = field(default=None, compare=False, repr=False)

    def __len__(self) -> int:
        return len(self.clients)

    @property
    def staleness(self) -> Ids:
        """For each update (|S|,), the server steps since its client received the model; 0 in a synchronous round."""
        return np.zeros(len(self.clients), np.int64) if self.delays is None else self.delays


@dataclass(frozen=True)
class Diagnostics:
    """Values that a strategy reports about one round. They are logged and never affect training.

    Attributes
    ----------
    values : the round's metrics, by their registered names.
    vectors : named (N,) arrays with one value per client. Two names are special. `weight` is the estimate of 1/p_i used
        in this round, and is compared with the true p_i if known. `cutoff` marks the clients whose estimate was capped
        in this round, and is counted. Other arrays are reported unchanged.
    heuristics : the options whose assumptions do not hold in this run, so that their values are only heuristic.
    """

    values: Mapping[str, float] = field(default_factory=dict)
    vectors: Mapping[str, npt.NDArray[Any]] = field(default_factory=dict)
    heuristics: tuple[str, ...] = ()


SILENT = Diagnostics()
WEIGHT, CUTOFF = ADDED_UP = ("weight", "cutoff")
"""The names of the per-client diagnostics that are summed over a run."""


@dataclass(frozen=True, kw_only=True)
class Strategy:
    """Base class of everything that a scenario's `strategy:` section can select.

    Subclass `Rule` for a strategy with a server model, or `PeerRule` for a decentralized one. A built-in strategy has a
    field `name: Literal["<module>"]`, its name in `strategy: {name: ...}`.
    """

    remembers: ClassVar[bool] = False
    """True if clients store h_i, the last delta that they sent."""
    memory_of: ClassVar[MemoryOf] = "gradient"
    """The default for `memory.of`, which matters if the learning rate changes. With `update`, h_i is used as it was
    sent. With `gradient`, it is rescaled to h_i lr_t / lr_i, where lr_i is the rate that produced it.
    """
    resumable: ClassVar[bool] = True
    """False if the strategy has internal state that cannot be checkpointed. An interrupted run then starts again."""

    weights: Literal["uniform", "examples"] = "uniform"
    """Client weights a_i in the objective: `uniform` is 1/N, and `examples` is proportional to the dataset size."""

    @property
    def rule(self) -> Rule | None:
        """The aggregation rule that updates the server model: this strategy, the rule that it wraps, or None."""
        return None

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for invalid or conflicting options. fedsim reports them before training."""
        yield from ()

    def needs_probabilities(self) -> bool:
        """Return whether the participation probabilities p_i must be known before round 1."""
        return False

    def needs_coins(self) -> str | None:
        """Return the name of an option that requires clients to participate independently, or None."""
        return None

    def diagnostics(self, state: RuleState, cohort: Cohort) -> Diagnostics:
        """Return the values to log for a round. Every round must report the same names.

        The engine reads a state only through this method and `memory_mean`.

        Parameters
        ----------
        state : the state before the round.
        cohort : the round's participants.
        """
        return SILENT

    def memory_mean(self, state: RuleState) -> Vector | None:
        """Return the running mean H = sum_i a_i h_i (d,) held in the state, or None if the state has none."""
        return None


@dataclass(frozen=True, kw_only=True)
class PeerRule(Strategy):
    """Base class of decentralized strategies: each client keeps its own model and exchanges it with other clients."""


@dataclass(frozen=True)
class Setting:
    """The parts of a scenario against which a correction validates itself: the aggregation rule and three sections."""

    rule: Rule
    client: LocalWork
    participation: Any
    memory: Any


@dataclass(frozen=True, kw_only=True)
class Correction(ClientHalf, ABC):
    """Base class of client drift corrections, selected by `strategy: {correction: {name: ...}}`.

    A rule aggregates the clients' deltas. A correction modifies their gradients during local training, stores what it
    needs for that, and may adjust the rule's update. The two are independent, so any correction combines with any rule.

    The hooks `begin` and `remember` run on the clients. `start`, `order`, `ask` and `step` run on the server, next to
    the rule's methods of the same names, and are pure functions of an explicit state. A built-in correction has a field
    `name: Literal["<module>"]`.

    >>> class Proximal(Correction):
    ...     def start(self, params, population):
    ...         return ()
    ...
    ...     def order(self, state, cohort):
    ...         return Order(pull=0.1)  # Clients add 0.1 (w - x) to every gradient.
    ...
    ...     def step(self, state, cohort, sums, update):
    ...         return state, update
    >>> Proximal().order((), Cohort(1, np.array([0, 3]))).pull
    0.1
    """

    linear: ClassVar[bool] = True
    """True if `step` returns the rule's update unchanged, so that the rule's coefficients remain valid."""

    off: ClassVar[str | None] = None
    """The name of the option that turns the correction off at 0, or None if there is no such option.

    The results are then bitwise identical to those of the rule without a correction.
    """

    everybody: ClassVar[str | None] = None
    """The reason why the model must be the mean over all clients after every round, or None if it need not be."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for invalid or conflicting options."""
        yield from ()

    def problems_in(self, setting: Setting) -> Iterator[tuple[str, str]]:
        """Yield (dotted scenario key, message) for each setting that this correction does not support."""
        yield from ()

    def memory_means(self, state: RuleState) -> Mapping[str, Vector]:
        """Return the state's running means (d,) of the clients' stored vectors, by name. An audit recomputes them."""
        return {}

    def regrouped(self, state: RuleState, audit: Callable[[str, Vector], Vector]) -> RuleState:
        """Return the state after clients joined or left this model's cluster.

        Override this if the state depends on the set of clients beyond `memory_means`. `audit(name, weights)` returns
        sum_i weights_i m_i (d,) for the memory `name` and `weights` (N,).
        """
        return state

    def exact(self) -> bool:
        """Return whether quadratic problems reach their optimum under any participation. `fedsim check` tests this."""
        return False

    @abstractmethod
    def start(self, params: Parameters, population: Population) -> RuleState:
        """Return the state before round 1, given the initial parameters (d,) and all clients."""

    def order(self, state: RuleState, cohort: Cohort) -> Order:
        """Return the data to send to the clients along with the model."""
        return NOTHING

    def ask(self, state: RuleState, cohort: Cohort) -> Mapping[str, Asked]:
        """Return the sums over the clients that `step` needs, by name, in the same form as `Rule.ask`."""
        return {}

    @abstractmethod
    def step(
        self, state: RuleState, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[RuleState, Vector | None]:
        """Update the state, and adjust the rule's update.

        Parameters
        ----------
        state : the correction's state before the round.
        cohort : the clients that replied. If it is empty, the sums over the cohort are zero.
        sums : the results of the requests, under the names that `ask` chose.
        update : (d,) the rule's update, or None if the rule leaves the model unchanged.

        Returns
        -------
        The next state and the (d,) update to apply, or None to leave the model unchanged.
        """


AnyCorrection = Annotated[
    Any,
    OneOf(
        "name",
        lazy_catalogue("fedsim.strategies.corrections", "name"),
        "fedsim.strategies.corrections.plugin:EXTENSION_POINT",
    ),
]
"""The type of a key that accepts any `Correction`, selected by `name`."""


@dataclass(frozen=True, kw_only=True)
class Rule(Strategy, ClientHalf, ABC):
    """Base class of aggregation rules, the strategies with a server model.

    A rule is a frozen dataclass whose fields are its options. It implements three pure functions of an explicit state:
    `start` creates the state, `ask` requests weighted sums of the clients' updates, and `step` turns these sums into
    the model update.

    A rule must not modify itself, its arguments or global variables. Its state consists of arrays and numbers, nested
    in dataclasses, tuples or dicts, so that it can be checkpointed.

    Set `remembers = True` to use the clients' stored updates. To change local training, override the client-side hooks
    of `ClientHalf` (`begin`, `remember`, `memories`), and use `order` to send them data.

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
    needs_steps: ClassVar[bool] = False
    """True if the rule uses each client's number of local steps, so that `Population.steps` must be known."""
    asynchronous: ClassVar[bool] = False
    """True if the rule is designed for a buffered server. By default, the probe compares such rules only there."""
    forms: ClassVar[tuple[str, ...]] = ()
    """The options that select a variant of the rule. The probe evaluates the rule once for each of their values."""

    server_lr: Annotated[float, Ge(0)] = 1.0
    """Server learning rate: the server adds server_lr * update to the parameters."""
    server_schedule: AnySchedule | None = field(default=None, metadata=LATER)
    """Schedule for server_lr over the rounds. The default is a constant rate."""
    server_optimizer: ServerOptimizer | None = None
    """Server optimizer, such as adam, that transforms the aggregated update. The default applies it unchanged."""
    server_weight_decay: Annotated[float, Ge(0), Lt(1)] = field(default=0.0, metadata=LATER)
    """Decoupled weight decay on the server: x <- x + rate * (update - server_weight_decay * x)."""
    correction: AnyCorrection | None = field(default=None, metadata=LATER)
    """Client drift correction during local training, such as scaffold. The default is none."""

    @property
    def rule(self) -> Rule:
        """The rule itself."""
        return self

    @property
    def keeps_models(self) -> bool:
        """Whether each client keeps its own model. Only the clients in `receivers` replace it with the server's."""
        return OWN_MODEL in self.memories

    def receivers(self, state: RuleState, round: int) -> Ids:
        """Return the ascending ids of the clients that store the server's model as their own before a round.

        They need not take part in that round. This is called only if `memories` contains `OWN_MODEL`.
        """
        return np.zeros(0, np.int64)

    def unbiased(self) -> bool:
        """Return whether the expected update is sum_i a_i delta_i when clients participate independently.

        `fedsim check` tests this claim by enumerating all cohorts.
        """
        return False

    def corrected_by(self) -> Correction | None:
        """Return the client drift correction to apply, or None. Override this if the rule has a built-in one."""
        found: Correction | None = self.correction
        return found

    def server_rate(self, round: int) -> float:
        """Return the server learning rate of a round, counted from 1."""
        return self.server_lr if self.server_schedule is None else self.server_schedule.rate(self.server_lr, round)

    @abstractmethod
    def start(self, params: Parameters, population: Population) -> RuleState:
        """Return the state before round 1.

        Parameters
        ----------
        params : (d,) the initial model parameters.
        population : all clients, with their weights and participation probabilities.

        Raises
        ------
        ScenarioError : an option is invalid for this population.
        """

    def order(self, state: RuleState, cohort: Cohort) -> Order:
        """Return the data to send to the clients along with the model. The rule's client-side hooks receive it."""
        return NOTHING

    @abstractmethod
    def ask(self, state: RuleState, cohort: Cohort) -> Mapping[str, Asked]:
        """Request the sums that `step` needs in this round.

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
    def step(self, state: RuleState, cohort: Cohort, sums: Sums) -> tuple[RuleState, Vector | None]:
        """Compute the round's model update from the requested sums.

        Parameters
        ----------
        state : the state before the round.
        cohort : the clients that replied. If it is empty, the sums over the cohort are zero.
        sums : the results of the requests, under the names that `ask` chose.

        Returns
        -------
        The next state and the (d,) update to add to the parameters. Return None as the update to leave the model
        unchanged; server momentum and weight decay are then skipped too.
        """


class Process(Protocol):
    """A participation process: it determines which clients are available in each round.

    It is independent of the strategy, so all strategies of a comparison see the same clients.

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
        """Return the ascending ids of the clients available in a round (from 1). Depends only on seed and round."""

    @property
    def probabilities(self) -> Vector | None:
        """The marginal participation probabilities (N,), or None if they are unknown."""


@dataclass(frozen=True)
class World:
    """The information about a run from which a participation process is built.

    Attributes
    ----------
    seed : the run's seed.
    num_clients : the number of clients, N.
    label_counts : returns the (N, C) number of examples per client and label. It is a function so that the data is
        loaded only if the process needs it.
    """

    seed: int
    num_clients: int
    label_counts: Callable[[], npt.NDArray[np.int64]] | None = None
    folder: str = "."
    """The base folder of the scenario's relative paths."""
    content: str = ""
    """A hash of the scenario's input files. Empty if they have not been hashed."""
