"""Gossip: decentralized training, in which clients average their models with their neighbors, without a server.

Tian, Al-Ars, Kitsak and Hofstee, "Vanishing variance problem in fully decentralized neural-network systems", arXiv
2404.04616. The authors' simulators are the reference for details that the abstract leaves open. In each round, every
available client trains its own model x_i and then merges, using the mixing weights m_ij of that round's graph:

    xbar = sum_j m_ij x_j, including j = i                   correction: none
    (xbar - mean(xbar)) sqrt(s2 / var(xbar)) + mean(xbar)    correction: variance, for each tensor separately
    with s2 = sum_j m_ij var(x_j)                            target: all; or over the neighbors, or var(x_i) alone

The mean and variance are over a tensor's entries. Averaging N uncorrelated models divides that variance by N, which
destroys the initialization of a deep network. The variance correction restores it. Its factor tends to 1 as the models
align, so it needs no schedule. A tensor whose average has no variance left, or is a copy of one model, is not scaled.

Without `preset`, gossip is `churn`, which is described below. It is `corrected` instead if you give a `topology`, or
an option with which a client cannot pull: `asynchronous`, `tracking` or a codec. `preset: plain` is the uncorrected
ring. The authors' code is `preset: tian2024` with `mean_of: all`.

An absent client neither trains nor merges. A client that receives no model keeps its own. Absent clients and dropped
edges leave a smaller graph, whose weights are recomputed. On undirected graphs, Metropolis-Hastings weights stay doubly
stochastic.

Two options for clients that come and go are not from Tian's paper. `topology: sampled` draws each round's graph among
the present clients. With `rejoin: pull`, each model has an age t_i, at first 0, and a round is:

    x_i, t_i = x_j, t_j if t_j > t_i     if i did not train in the last round; j is its oldest present neighbor
    train, and t_i += 1
    merge, and t_i = max_j t_j           over the merged models, including j = i

The lowest ID wins a tie. A client that pulls resets its optimizer and keeps its private tensors. `preset: churn` is
both options with the variance correction.

`balance: intervals` keeps frequent clients from dominating. It combines Tian's paper with FedAU (Wang and Ji, arXiv
2306.03401), and is in neither. Each client keeps FedAU's weight w_j, the mean interval between the rounds in which it
trained, and sends it with its model. A round uses the weights from before that round. Wherever the mixing weights use
the client weight a_j, they use a_j w_j. With `mixing: uniform`:

    m_ij = a_j w_j / sum_k a_k w_k       over i and the clients whose models it receives

This is not exactly unbiased: the weights are normalized among a few neighbors, `cutoff` limits them, and a pull
discards work. `objective_tv` reports the bias that is left. The mean model keeps the weights a_i. `preset: rare` is
`churn` with `balance: intervals` and `mixing: uniform`.

With a codec Q (CHOCO-SGD, arXiv 1902.00340), each client has a public copy h_i, at first its initial model. For the
trained model y_i:

    h_i += Q(y_i - h_i), then xbar = y_i + sum_j m_ij (h_j - h_i)

`peers/planning.py` has the order of a round, `peers/mixing_matrix.py` defines m_ij, `peers/exchange.py` which messages
arrive, `peers/ages.py` t_i, `peers/shares.py` the bias, and `peers/gradient_tracking.py` the option `tracking`.

The driver keeps the messages in flight, the ages, the intervals and the clients' clocks. The clients hold their models,
their momentum and the models that they have received.

Departures from the paper: the mixing weights, the variance target and the corrected tensors are options.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt, Le

from fedsim.core import ClientHooks, EnvironmentInfo, PeerRule, ScenarioError
from fedsim.core.config.explicit_keys import TracksExplicitKeys
from fedsim.core.contracts import Ids, Vector
from fedsim.graphs.graph import Graph, has_one_way_edge, mark_clients
from fedsim.graphs.plugin import GossipTopology
from fedsim.graphs.sampled import Sampled, TopologyAmongPresent
from fedsim.graphs.topology import EdgeList, OnePeerExponential, Ring, has_directed_edges
from fedsim.strategies.participation_intervals import IntervalEstimatorState, create_interval_estimator
from fedsim.strategies.peers import exchange, mixing_matrix
from fedsim.strategies.peers.ages import ModelAges
from fedsim.strategies.peers.asynchronous_gossip import AsynchronousGossip, ClientTrainingSchedule, PendingMessages
from fedsim.strategies.peers.average import WEIGHTED_MEAN, AnyAverage, CustomAverage
from fedsim.strategies.peers.exchange import GossipExchangeResult
from fedsim.strategies.peers.gradient_tracking import TrackGradients
from fedsim.strategies.peers.mixing_matrix import MixingMethod, VarianceTarget
from fedsim.strategies.peers.model_averaging import (
    AddModels,
    AveragingVarianceStatistics,
    ModelAveragingInputs,
    Models,
    ParameterTensorSlices,
    add_models,
    center_tensors,
    find_rescaled,
)

PRESETS: Mapping[str, Mapping[str, Any]] = {
    "plain": {"correction": "none"},
    "corrected": {"correction": "variance"},
    "tian2024": {"correction": "variance", "self_weight": 0.5, "target": "neighbours"},
    "churn": {"correction": "variance", "topology": Sampled(), "rejoin": "pull"},
    "rare": {
        "correction": "variance",
        "topology": Sampled(),
        "rejoin": "pull",
        "balance": "intervals",
        "mixing": "uniform",
        "mean_of": "active",
    },
}


def merge(
    rows: Sequence[ModelAveragingInputs],
    out: Models,
    tensors: ParameterTensorSlices,
    *,
    correct: bool,
    add: AddModels = add_models,
) -> AveragingVarianceStatistics:
    """Write each client's merged model into its row of `out`. The arithmetic is in float64.

    Two uncorrelated models with the variance 1 have an average with the variance 1/2, which the correction restores:

    >>> models, m = np.float32([[1, -1, 1, -1], [1, 1, -1, -1]]), np.array([0.5, 0.5])
    >>> row = ModelAveragingInputs(models, np.zeros((2, 1)), np.ones((2, 1)), weights=m, variance_weights=m)
    >>> out, tensors = np.empty((1, 4), np.float32), ParameterTensorSlices(("w",), (slice(0, 4),), 4)
    >>> for correct in (False, True):
    ...     _ = merge([row], out, tensors, correct=correct)
    ...     print(out[0].round(2), out.var().round(2))
    [ 1.  0.  0. -1.] 0.5
    [ 1.41  0.    0.   -1.41] 1.0
    """
    found = AveragingVarianceStatistics.allocate(len(rows), len(tensors.slices))
    for block in tensors.split_for_cache(len(rows)):
        xbar = np.empty((len(rows[block]), tensors.size))
        for average, row in zip(xbar, rows[block], strict=True):
            _average(row, average, add)
        means = np.array([row.find_means(average, tensors) for average, row in zip(xbar, rows[block], strict=True)])
        s2 = np.array([np.einsum("i,il->l", row.variance_weights, row.variances) for row in rows[block]])
        copied = np.array([[row.is_one_model and row.own_and_copy is None] for row in rows[block]])
        out[block] = xbar
        variances = center_tensors(xbar, means, tensors)
        rescaled, found.vanished[block] = find_rescaled(means, variances, s2, copied)
        factors = np.sqrt(np.divide(s2, variances, out=np.ones_like(s2), where=rescaled))
        corrected = rescaled & correct
        for k in np.flatnonzero(corrected.any(axis=0)).tolist():
            part = tensors.slices[k]
            chosen = corrected[:, k, None]
            centered = xbar[:, part]
            centered *= factors[:, k, None]
            centered += means[:, k, None]
            np.copyto(out[block, part], centered, where=bool(chosen.all()) or chosen)
        found.factors[block] = factors
        found.variance_before[block] = variances
        found.variance_after[block] = np.where(corrected, s2, variances)
    return found


def _average(row: ModelAveragingInputs, xbar: Vector, add: AddModels) -> None:
    if row.custom_average is not None:
        xbar[:] = row.custom_average(row.models, row.weights)
    elif row.is_one_model:
        # The other models have weight 0, and 0 * inf would be NaN.
        xbar[:] = row.models[int(row.weights.argmax())]
    else:
        add(row.models, row.weights, xbar)  # sum_j m_ij x_j
    if row.own_and_copy is not None:
        xbar += np.subtract(*row.own_and_copy, dtype=np.float64)  # y_i - h_i


@dataclass(frozen=True)
class GossipState:
    """What the driver keeps between rounds.

    Attributes
    ----------
    pending, clocks : the messages that wait to be merged, and when each client trains next.
    ages : the models' ages under `rejoin: pull`.
    sampled_among : the clients on which the latest `sampled` or custom graph was drawn, including those that failed.
    balance_intervals : the w_j of `balance: intervals`.
    """

    pending: PendingMessages
    clocks: ClientTrainingSchedule
    ages: ModelAges | None = None
    sampled_among: Ids | None = None
    balance_intervals: IntervalEstimatorState | None = field(default=None, kw_only=True)


@dataclass(frozen=True, kw_only=True)
class Gossip(TracksExplicitKeys, PeerRule):
    """Gossip: average models with neighbors, without a server, with optional variance correction (Tian et al. 2024).

    >>> rule = Gossip(preset="tian2024")
    >>> rule.correction, rule.self_weight, rule.target
    ('variance', 0.5, 'neighbours')
    >>> world = EnvironmentInfo(seed=1, num_clients=4)
    >>> clients = np.arange(4)
    >>> state, exchange = rule.exchange_messages(rule.start(world), world, 1, clients, clients)
    >>> exchange.rows.to_dense(4)[0].tolist(), exchange.attempted
    ([0.5, 0.25, 0.0, 0.25], 8)
    """

    _presets = PRESETS
    privacy_kinds = ("dp_sgd", "local")
    lacks: ClassVar[Mapping[str, str]] = dict.fromkeys(
        ("server_model", "single_rule", "linear_aggregation"), "is a gossip strategy, which has no server"
    )

    name: Literal["gossip"] = "gossip"
    preset: Literal["plain", "corrected", "tian2024", "churn", "rare"] | None = None
    """A named combination of options; `churn` suits clients that come and go, and `rare` those that do so unequally
    often. Explicit options override it. The default is `churn`, or `corrected` with a `topology`, `asynchronous`,
    `tracking` or a codec."""
    topology: GossipTopology = field(default_factory=Ring)
    """The communication graph, or your function of (round, present). Without `kind`, it has that of the preset."""
    mixing: MixingMethod = "metropolis"
    """Mixing weights: Metropolis-Hastings, or the weighted mean of the client and its neighbors."""
    self_weight: Annotated[float, Ge(0), Le(1)] | None = None
    """The weight of a client's own model; the neighbors share the rest by their weights. null uses `mixing`."""
    correction: Literal["none", "variance"] = "none"
    """Whether to restore the variance that averaging removes from each tensor. Every preset but `plain` does."""
    target: VarianceTarget = "all"
    """The variance to restore: the weighted mean over all merged models, over the neighbors only, or the client's own.
    """
    tensors: Literal["weights", "all"] = "weights"
    """The tensors to correct and measure: those with two or more dimensions, or all. The rest are only averaged."""
    initialisation: Literal["independent", "common"] = "independent"
    """Whether each client has its own random initialization or all share one."""
    edge_drop_fraction: Annotated[float, Ge(0), Le(1)] = 0.0
    """The probability that an edge is down in a round, in both directions."""
    allow_disconnected: bool = False
    """Whether to accept a disconnected graph."""
    asynchronous: AsynchronousGossip | None = None
    """Training intervals, message delays, message loss and buffers; null means synchronous rounds."""
    evaluate_nodes: Annotated[int, Ge(1)] | None = None
    """Evaluate the models of only this many clients, sampled for each evaluation; null evaluates all."""
    spectral_window: Annotated[int, Ge(1)] = 10
    """The number of rounds over which the spectral gap is measured."""
    track_variance: bool = True
    """Whether to measure variances and correction factors in every round. With `correction: variance` it costs little.
    """
    consensus_lr: Annotated[float, Gt(0), Le(1)] = 1.0
    """A factor for the neighbors' mixing weights. A lossy codec other than `float16` and `log` requires it, and it
    must then be small, such as 0.2 for top-10 %."""
    tracking: bool = False
    """Whether clients correct their drift by gradient tracking (K-GT), which doubles the vectors in a message."""
    rejoin: Literal["keep", "pull"] = "keep"
    """Whether a returning client keeps its model, or first copies that of its most trained neighbor."""
    balance: Literal["none", "intervals"] = "none"
    """Whether each merged model is weighted by its sender's mean interval between participations, as in FedAU."""
    cutoff: Annotated[int, Ge(1)] | None = 50
    """The longest interval that `balance: intervals` counts; null means no cutoff."""
    mean_of: Literal["all", "active"] = "active"
    """Whose models count in the mean model, the `node_*` metrics and `consensus_distance`. `active` counts the clients
    that have trained and have not left for good, or all while there is none. A client has left for good once its
    group's `leaves_at` is reached, after its last period in a trace that does not repeat, or when it has spent its
    privacy budget."""
    average: AnyAverage = WEIGHTED_MEAN
    """What turns a client's models into one before the correction: `mean`, or your function of (models, weights)."""

    _has_preset = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "_has_preset", self.preset is not None)
        # An explicit value overrides the preset, even if it equals the default.
        values = {key: value for key, value in self.preset_values.items() if not self.was_key_set_by_user(key)}
        for key, value in (self.implied_defaults or values).items():
            object.__setattr__(self, key, value)

    @property
    def implied_defaults(self) -> Mapping[str, Any]:
        """The default preset and its values, for the keys that neither the user nor a subclass has chosen."""
        if self._has_preset:
            return {}
        has_own_graph = self._is_chosen("topology") or type(self).get_graph is not Gossip.get_graph
        if not (has_own_graph or self.tracking or self.asynchronous is not None):
            preset = "churn"
        elif self._is_chosen("correction"):
            return {}
        else:
            preset = "corrected"
        return {"preset": preset} | {key: value for key, value in PRESETS[preset].items() if not self._is_chosen(key)}

    def _is_chosen(self, key: str) -> bool:
        return self.was_key_set_by_user(key) or self.__dataclass_fields__[key] is not Gossip.__dataclass_fields__[key]

    @property
    def preset_values(self) -> Mapping[str, Any]:
        return PRESETS.get(self.preset or "", {})

    @property
    def needs(self) -> tuple[str, ...]:
        return ("rounds", "gradients") if self.tracking else ("rounds",)

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        return (TrackGradients(),) if self.tracking else ()

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject the options that break what `tracking` relies on, or that need synchronous rounds."""
        if self.tracking:
            for key, remedy in list_mean_changes(self):
                yield (
                    key,
                    f"does not keep the mean of all models, on which `tracking` relies; {remedy}, or turn tracking off",
                )
        if self.balance == "intervals" and self.asynchronous is not None:
            text = "`intervals` weights the models of one round against each other, which needs synchronous rounds"
            yield "balance", f"{text}; set `balance: none`, or remove `asynchronous`"
        if pulls_on_rejoin(self) and self.asynchronous is not None:
            text = "`pull` needs a neighbor's model at once, which only synchronous rounds deliver"
            yield "rejoin", f"{text}; set `rejoin: keep`, or remove `asynchronous`"
        conflicts = {
            "mixing": self.mixing != "metropolis",
            "self_weight": self.self_weight is not None,
            "asynchronous": self.asynchronous is not None,
            "topology": isinstance(self.topology, OnePeerExponential),
        }
        text = "needs synchronous Metropolis weights on an undirected graph, so that the clients' corrections cancel"
        for key, conflicts_with_tracking in conflicts.items():
            if self.tracking and conflicts_with_tracking:
                yield key, f"`tracking` {text}; change this key, or turn tracking off"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        problems = list(self.topology.find_problems_in(world))
        yield from ((f"topology.{key}".rstrip("."), message) for key, message in problems)
        if not problems and isinstance(self.topology, EdgeList):
            try:
                self.get_graph(world, 1)
            except ScenarioError as error:
                yield "topology", str(error).removeprefix("strategy.topology: ")

    def get_graph(self, world: EnvironmentInfo, round: int) -> Graph:
        """Return a round's graph over all clients. Raise ScenarioError if it is disconnected or unfit."""
        if self.tracking and has_directed_edges(self.topology, world):
            text = "`tracking` needs an undirected graph, so that the clients' corrections cancel"
            raise ScenarioError(f"strategy.topology: {text}; set `directed: false`, or turn tracking off")
        try:
            return self.topology.get_graph(world, round, allow_disconnected=self.allow_disconnected)
        except ScenarioError as error:
            # A faulty file fails again here, without the advice that only suits a disconnected graph.
            self.topology.get_graph(world, round, allow_disconnected=True)
            raise ScenarioError(f"strategy.topology: {error}, or set `allow_disconnected: true`") from error

    def start(self, world: EnvironmentInfo) -> GossipState:
        """Check the graph, and start with no message in flight."""
        find_graph(self, world, 1, present=np.zeros(0, np.int64))
        if self.asynchronous is None:
            clocks = ClientTrainingSchedule(np.zeros(0, np.int64), np.zeros(0, np.int64))
        else:
            clocks = self.asynchronous.create_training_schedule(world.seed, world.num_clients)
        ages = ModelAges.create(world.num_clients) if pulls_on_rejoin(self) else None
        intervals = create_interval_estimator(world.num_clients) if self.balance == "intervals" else None
        return GossipState(PendingMessages.empty(), clocks, ages, balance_intervals=intervals)

    def select_training_clients(
        self, state: GossipState, world: EnvironmentInfo, round: int, present: Ids
    ) -> tuple[GossipState, Ids]:
        """Return the next state, and the present clients that are due to train."""
        if self.asynchronous is None:
            return state, present
        clocks, due = self.asynchronous.advance_training_schedule(world.seed, state.clocks, round)
        return replace(state, clocks=clocks), np.intersect1d(due, present)

    def exchange_messages(
        self,
        state: GossipState,
        world: EnvironmentInfo,
        round: int,
        present: Ids,
        trained: Ids,
        client_weights: Vector | None = None,
    ) -> tuple[GossipState, GossipExchangeResult]:
        """Send the trained clients' models to their neighbors. Return the next state, and what each client averages.

        `client_weights` (N,) are proportional to a_i, or to a_i w_i with `balance`. By default they are equal.
        """
        graph = find_graph(self, world, round, present if state.sampled_among is None else state.sampled_among)
        has_trained = mark_clients(trained, world.num_clients)
        sending = has_trained[graph.senders]
        if self.asynchronous is None:
            sending &= has_trained[graph.receivers]  # in synchronous rounds, only clients that trained merge
        # Degrees count only the actual senders, which keeps Metropolis-Hastings doubly stochastic.
        graph = graph.select_edges(sending)
        live = exchange.drop_edges(graph, self.edge_drop_fraction, world.seed, round)
        posted = exchange.post_messages(live, self.asynchronous, world.seed, round, client_weights)
        pending = state.pending.concatenate(posted)
        merged, rest = exchange.split_ready_messages(pending, self.asynchronous, round, present, world.num_clients)
        if self.asynchronous is not None and self.asynchronous.max_waiting is not None:
            rest = exchange.keep_newest(rest, self.asynchronous.max_waiting, round)
        rows = mixing_matrix.build_mixing_matrix(
            merged.receivers,
            merged.senders,
            merged.sent,
            merged.out_degrees,
            round,
            method=self.mixing,
            self_weight=self.self_weight,
            target=self.target,
            client_weights=client_weights,
            consensus_lr=self.consensus_lr,
        )
        result = exchange.describe_exchange(rows, len(graph.senders), live, pending, rest, round)
        return replace(state, pending=rest), result


def pulls_on_rejoin(rule: Gossip) -> bool:
    """Return whether a returning client first copies a neighbor's model."""
    return rule.rejoin == "pull"


def find_custom_average(rule: Gossip) -> CustomAverage | None:
    """Return the plugin under `average`, if there is one."""
    return rule.average if isinstance(rule.average, CustomAverage) else None


def list_mean_changes(rule: Gossip) -> Iterator[tuple[str, str]]:
    """Yield each option that moves the mean of all models whatever the graph, and how to turn it off."""
    if pulls_on_rejoin(rule):
        yield "rejoin", "set `rejoin: keep`"
    if rule.balance == "intervals":
        yield "balance", "set `balance: none`"
    if find_custom_average(rule) is not None:
        yield "average", "set `average: mean`"


def find_graph(rule: Gossip, world: EnvironmentInfo, round: int, present: Ids) -> Graph:
    """Return a round's graph. Only `sampled` and plugins depend on who is present."""
    if not isinstance(rule.topology, TopologyAmongPresent):
        return rule.get_graph(world, round)
    graph = rule.topology.draw_among(world, round, present)
    if rule.tracking and has_one_way_edge(graph):
        text = f"`tracking` needs an undirected graph, but that of round {round} is directed"
        raise ScenarioError(f"strategy.topology: {text}; return each edge both ways, or turn tracking off")
    return graph
