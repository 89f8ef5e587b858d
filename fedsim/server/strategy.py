"""One Flower `Strategy` wraps any rule: `configure_train` asks, `aggregate_train` steps.

It runs on fedsim's grids and under Flower's own engine alike. All mathematics is in the rule; here are only the
framework's formalities: which node hosts which client, the messages, the fixed order of reduction (nodes ascending,
float64, cast once), the server optimiser, and the parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from zlib import adler32

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord
from flwr.serverapp import Grid

from fedsim.backends import arrays, records
from fedsim.core import ClusterLostError, Cohort, Layout, Population, Reply, Rule, Task
from fedsim.core.client_hooks import NOTHING, Order
from fedsim.core.coefficients import Coefficients, coefficients, swapped
from fedsim.core.contracts import Asked, Ids, LinearSum, Parameters, Sums, Vector
from fedsim.core.messages import BUFFERS
from fedsim.core.state import flatten
from fedsim.core.sums import BUFFERS as MOVED
from fedsim.core.sums import CORRECTION, DELTA, SumPlan, by_node, plan, reduce, share, total
from fedsim.optimizers.server import Server
from fedsim.plugins.errors import ForeignError
from fedsim.plugins.extension_point import Foreign, given_to
from fedsim.privacy.noise import SumNoise
from fedsim.server.coordinator import Coordinator, RoundResult, ServerState
from fedsim.strategies.rates import Rates, factors, ratio


@dataclass
class _Round:
    invited: Cohort
    plan: SumPlan
    order: Order = field(repr=False)
    state: ServerState = field(repr=False)


class RuleStrategy(Coordinator):
    """Any rule as a Flower strategy.

    Parameters
    ----------
    rule : the mathematics.
    population : N clients with objective weights and, when known, probabilities.
    choose : the participation process: round -> ids present, ascending.
    num_nodes : client i lives on node i mod num_nodes.
    coarse : memories are kept below float32.
    variance : also learn sum_S delta_i, for the update variance.
    remember : clients keep their deltas; None leaves it to the rule (a probe wants memories with every rule).
    rates : the learning rate by round, where memories of gradients are used at another rate than they were made with.
    layout : which parameters are one tensor, for transforms of the server that want to know; and how many entries of
        the model behind the parameters are buffers: averaged over who came by the objective weights, whatever the rule,
        which does not see them.
    noise : what the server adds to the sum of the rule.
    members : the ids of the population's clients, ascending, where it is a part of all; its places are theirs.
    pace : the server's rate is multiplied by it.
    """

    def __init__(
        self,
        rule: Rule,
        population: Population,
        choose: Callable[[int], Ids],
        num_nodes: int,
        *,
        coarse: bool = False,
        variance: bool = True,
        remember: bool | None = None,
        rates: Rates | None = None,
        layout: Layout | None = None,
        noise: SumNoise | None = None,
        members: Ids | None = None,
        pace: float = 1.0,
    ) -> None:
        self.rule = rule
        self.correction = rule.corrected_by()
        self.population = population
        self.choose = choose
        self.num_nodes = num_nodes
        self.coarse = coarse
        self.variance = variance
        self.remember = rule.remembers if remember is None else remember
        self.rates = rates
        self.layout = layout
        self.noise = noise
        self.members = np.arange(population.num_clients) if members is None else members
        self.pace = pace
        self.buffers = 0 if layout is None else layout.buffers.size
        self._round: _Round | None = None

    def begin(self, params: Parameters) -> ServerState:
        """Return the state before round 1, and keep it."""
        optimizer, trained = self.rule.server_optimizer, params[: len(params) - self.buffers]  # `[:-0]` would be empty
        self.state = ServerState(
            params.astype(np.float32, copy=False),
            self.rule.start(trained, self.population),
            optimizer.init(trained) if optimizer is not None else None,
            None if self.rates is None else np.zeros(self.population.num_clients, np.int64),
            None if self.correction is None else self.correction.start(trained, self.population),
        )
        return self.state

    def rescaling(self, state: ServerState, round: int) -> Vector | None:
        """Return what each client's memory is multiplied by in a round (N,); None when all are used as they are."""
        if self.rates is None or state.written is None:
            return None
        return factors(self.rates, state.written, round)

    def memory_means(self, state: ServerState, round: int) -> Iterator[tuple[str, Vector, Vector]]:
        """Yield the means that the correction holds, and the rule's."""
        weights, scale = self.population.weights, self.rescaling(state, round)
        if self.correction is not None:
            for name, mean in self.correction.memory_means(state.correction).items():
                yield name, mean, weights
        held = self.rule.memory_mean(state.rule)
        if held is not None:
            yield DELTA, held, weights if scale is None else weights * scale

    def _at_rate(self, rates: Rates, state: ServerState, round: int) -> ServerState:
        """Return the state at the rate of a round: the running mean of memories follows the memories."""
        if round == 1:  # no round before it, and nothing remembered
            return state
        factor, mean = ratio(rates(round), rates(round - 1)), self.rule.memory_mean(state.rule)
        return state if factor == 1.0 or mean is None else replace(state, rule=swapped(state.rule, mean, factor * mean))

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask: one message per node that has participants, all sharing one model record."""
        if self.state is None:
            self.begin(arrays[records.PARAMS].numpy())
        tasks = self.tasks(server_round)
        assert self._round is not None, "whoever gives tasks is in a round"
        model, node_ids = records.model(arrays, self._round.order), sorted(grid.get_node_ids())
        return [
            Message(
                records.encode_task(task, model),
                dst_node_id=node_ids[node],
                message_type=MessageType.TRAIN,
                group_id=str(server_round),
            )
            for node, task in tasks.items()
        ]

    def invite(self, server_round: int, grid: Any) -> Mapping[int, Task] | Sequence[Message]:
        """Ask: tasks as they are for nodes in this process, messages for all others."""
        return self.tasks(server_round) if grid.near else super().invite(server_round, grid)

    def tasks(self, server_round: int) -> dict[int, Task]:
        """Ask: a task for each node that has participants, nodes ascending."""
        state = self.state
        assert state is not None, "a run begins with `begin`"
        if self.rates is not None:
            # before the rule asks: H and the h_i must be at one rate
            state = self._at_rate(self.rates, state, server_round)
        cohort = Cohort(server_round, self.choose(server_round))
        asked, scale = self._asked(state, cohort), self.rescaling(state, server_round)
        if scale is not None:
            asked = {name: one.rescaled(scale, cohort.clients) for name, one in asked.items()}
        planned = plan(asked, len(cohort), coarse=self.coarse, variance=self.variance)
        if self.buffers:
            mean = LinearSum(self.population.weights[cohort.clients], of=MOVED)
            planned = replace(planned, sent={**planned.sent, BUFFERS: mean})
        order, everywhere = self.order(state, cohort), planned.everywhere
        if order is not NOTHING:
            # rounded to float32 here too, so that a node in this process computes what a far one does
            order = order.sent()
        self._round = _Round(cohort, planned, order, state)
        tasks = {}
        clients = self.members[cohort.clients]
        for node, places in by_node(clients, self.num_nodes, everywhere=everywhere):
            living = np.flatnonzero(self.members % self.num_nodes == node) if everywhere else None  # places, not ids
            tasks[node] = Task(
                round=server_round,
                params=state.params,
                clients=clients[places],
                sums={
                    name: one.at(places) if living is None else share(one, places, living)
                    for name, one in planned.sent.items()
                },
                remember=self.remember,
                order=order if order is NOTHING else order.at(places),
                everyone=None if living is None else self.members[living],
            )
        return tasks

    def _asked(self, state: ServerState, cohort: Cohort) -> dict[str, Asked]:
        """Return the sums of the rule, and those of its correction under names of their own."""
        asked = dict(self.rule.ask(state.rule, cohort))
        if self.correction is not None:
            asked |= {CORRECTION + name: one for name, one in self.correction.ask(state.correction, cohort).items()}
        return asked

    def order(self, state: ServerState, cohort: Cohort) -> Order:
        """Return what goes down beside the model, for the rule and for its correction."""
        own = self.rule.order(state.rule, cohort)
        return own if self.correction is None else own.beside(self.correction.order(state.correction, cohort))

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Step."""
        outcome = self.conclude(server_round, replies)
        assert self.state is not None, "a round ends in a state"
        return arrays.record(params=self.state.params), MetricRecord({"cohort_size": len(outcome.cohort)})

    def conclude(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Step: add the nodes' sums in ascending order, let the rule speak, move the parameters."""
        current = self._round
        assert current is not None
        assert current.invited.round == server_round, "aggregate follows its configure"
        # they come in any order, and float sums would show it
        received = sorted(_opened(replies), key=lambda reply: reply.node)
        clients = np.sort(np.concatenate([reply.clients for reply in received] or [np.zeros(0, np.int64)]))
        here = np.searchsorted(self.members, clients)  # ids of the run -> places in this population
        cohort = Cohort(server_round, here, total(reply.statistics for reply in received))
        size = len(current.state.params) - self.buffers
        sums = reduce([reply.sums for reply in received], current.plan.sent, size, self.buffers)
        own, corrected = current.plan.asked(sums)
        asked: Sums = own if self.noise is None else self.noise.added(own, server_round)
        rule_state, update = _stepped(self.rule, current.state.rule, cohort, asked, size)
        noted = current.state if current.state.written is None else _noted(current.state, current.state.written, cohort)
        noted, update = self._corrected(noted, cohort, corrected, update)
        self.state = self._move(self._averaged(noted, cohort, sums), rule_state, update, server_round)
        proportional = current.plan.cohort
        return RoundResult(
            invited=current.invited,
            cohort=cohort,
            before=current.state.rule,
            update=update,
            cohort_sum=sums[proportional[0]] * proportional[1] if proportional else None,
            replies=tuple(received),
            failures=tuple(failure for reply in received for failure in reply.failures),
            used=self._used(current.state, cohort),
            told=self.rule.diagnostics(current.state.rule, cohort),
            beside=_beside(current.order, current.plan, size),
        )

    def beside(self, round: int, state: ServerState | None = None) -> tuple[int, int] | None:
        """Return the bytes that a round will have beside model and delta; see `Coordinator.beside`."""
        state = state or self.state
        assert state is not None, "a run begins with `begin`"
        anybody = Cohort(round, np.zeros(1, np.int64))  # it is the same for all
        planned = plan(self._asked(state, anybody), 1, coarse=self.coarse, variance=self.variance)
        return _beside(self.order(state, anybody), planned, len(state.params) - self.buffers)

    def _corrected(
        self, state: ServerState, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[ServerState, Vector | None]:
        """Let the correction speak after the rule."""
        if self.correction is None:
            return state, update
        after, update = self.correction.step(state.correction, cohort, *given_to(self.correction, (sums, update)))
        return replace(state, correction=after), update

    def _averaged(self, state: ServerState, cohort: Cohort, sums: Sums) -> ServerState:
        """Return the state with sum_S a_i b_i / sum_S a_i for buffers; without anybody they stay."""
        mass = float(self.population.weights[cohort.clients].sum())
        if not self.buffers or mass == 0.0:
            return state
        params = state.params.copy()
        params[-self.buffers :] = sums[BUFFERS] / mass
        return replace(state, params=params)

    def _used(self, before: ServerState, cohort: Cohort) -> Coefficients | None:
        if not self.rule.linear or (self.correction is not None and not self.correction.linear):
            return None
        try:
            found = coefficients(self.rule, before.rule, cohort, self.population.weights)
        except ForeignError as error:
            cure = (
                "asked by unit vectors for its coefficients; a rule with none (a norm, a momentum) says linear = False"
            )
            raise ForeignError(f"{error}; {cure}", error.details) from error
        return found if self.rates is None else found.rescaled(self.rescaling(before, cohort.round))

    def _move(self, state: ServerState, rule_state: Any, update: Vector | None, round: int) -> ServerState:
        """Params' = params + rate (T(update) - decay params), in float64, cast once; of None only what T does then."""
        rule, optimizer, rate = self.rule, state.optimizer, self.pace * self.rule.server_rate(round)
        size = len(state.params) - self.buffers
        trained, held = state.params[:size], state.params[size:]  # no server step touches buffers
        if rule.server_optimizer is not None:
            update, server = given_to(rule.server_optimizer, (update, Server(round, trained, rate, self.layout)))
            if update is None:
                optimizer, update = rule.server_optimizer.rest(optimizer, server)
            else:
                optimizer, update = rule.server_optimizer.apply(optimizer, update, server)
        if update is None:
            return replace(state, rule=rule_state, optimizer=optimizer)
        if rule.server_weight_decay:
            update = update - rule.server_weight_decay * trained.astype(np.float64)
        moved = trained + rate * update
        with np.errstate(over="ignore"):  # an overflow becomes inf here and is reported as divergence by the engine
            params = moved.astype(np.float32)
        whole = np.concatenate([params, held]) if self.buffers else params
        return replace(state, params=whole, rule=rule_state, optimizer=optimizer)


def _beside(order: Order, planned: SumPlan, size: int) -> tuple[int, int] | None:
    """Return the bytes that travel beside model and delta, down and up: vectors of length d as float32."""
    return None if order.silent else (4 * size * len(order.shared), 4 * size * (planned.vectors - 1))


def _stepped(rule: Rule, state: Any, cohort: Cohort, sums: Sums, size: int) -> tuple[Any, Vector | None]:
    """Let a rule speak; refuse one of a user's own that changes the state it is given, or fits no model of a size.

    That state is looked at again, for coefficients and by a probe.
    """
    if not isinstance(rule, Foreign):
        return rule.step(state, cohort, sums)
    before, whose = _marks(state), f"{rule.thing.text}: {rule.thing.place}: step"
    after, update = rule.step(state, cohort, given_to(rule, sums))
    if _marks(state) != before:
        raise ForeignError(f"{whose} changed the state that it was given; it returns a new one")
    if update is not None and np.shape(update) != (size,):
        raise ForeignError(f"{whose}: the update must be of shape ({size},) or None, got shape {np.shape(update)}")
    return after, update


def _marks(state: Any) -> dict[str, tuple[Any, ...]]:
    """Return a checksum of each array and number in a state, by name; nothing where numpy cannot read them."""
    try:
        flat = {name: (one.shape, np.ascontiguousarray(one).reshape(-1)) for name, one in flatten(state).items()}
        return {name: (shape, adler32(row.view(np.uint8).data)) for name, (shape, row) in flat.items()}
    except (TypeError, ValueError, RuntimeError):  # tensors of other dtypes, or in the midst of a graph
        return {}


def _noted(state: ServerState, before: Ids, cohort: Cohort) -> ServerState:
    """Note whose memories are of this round."""
    written = before.copy()
    written[cohort.clients] = cohort.round
    return replace(state, written=written)


def _opened(replies: Iterable[Message | Reply]) -> list[Reply]:
    received = []
    for message in replies:
        if isinstance(message, Reply):  # of a node in this process
            received.append(message)
            continue
        if message.has_error():
            raise ClusterLostError(f"node {message.metadata.src_node_id} replied with an error: {message.error.reason}")
        received.append(records.decode_reply(message.content))
    return received
