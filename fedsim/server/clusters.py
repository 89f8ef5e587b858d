"""Several server models as one Flower strategy: each cluster is a population of its own, under an adapter of its own.

A node gets a message for each model that clients of its take part with. What one model's round comes to is what
`RuleStrategy` says; here are only the clients' answers before the round, who moves where, and the sum of it all, as the
mean over clients of the model that each has: x = sum_k A_k x_k, with A_k the weight of those who have model k.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid

from fedsim.backends import arrays as records
from fedsim.core import Cohort, Diagnostics, Population, Reply
from fedsim.core.clusters import ClusterRule, Placement, Question
from fedsim.core.coefficients import Coefficients, swapped
from fedsim.core.contracts import Constant, Ids, Parameters, Vector
from fedsim.core.state import Growing, flatten, packed, restore
from fedsim.core.sums import DELTA, by_node, total
from fedsim.server.coordinator import Coordinator, RoundResult, ServerState
from fedsim.server.strategy import RuleStrategy

Adapter = Callable[..., RuleStrategy]
"""Makes the adapter of one model: (rule, population, choose, members=..., pace=...)."""


@dataclass(frozen=True)
class Held(Growing):
    """What the server keeps of several models: the strategy's own state, who has which (N,), and each one's state."""

    own: Any
    of: Ids
    each: tuple[ServerState, ...]
    house: ClusterStrategy = field(repr=False, compare=False)

    def shaped(self, arrays: Mapping[str, npt.NDArray[Any]]) -> Held:
        """Return a state of as many models, over as many clients each, as were saved."""
        # `flatten` calls the parts of model k each.k
        count = 1 + max(int(name.split(".")[1]) for name in arrays if name.startswith("each."))
        of, params = arrays["of"], self.each[0].params
        each = (self.house.adapter(np.flatnonzero(of == model)).begin(params) for model in range(count))
        return replace(self, each=tuple(each))


@dataclass(frozen=True)
class _Turn:
    """One model's part of a round: whose, by which adapter, and how many messages are out for it."""

    model: int
    members: Ids
    adapter: RuleStrategy
    messages: int


class ClusterStrategy(Coordinator, Constant):
    """A `ClusterRule` as a Flower strategy, on grids whose nodes can be asked.

    Parameters
    ----------
    make : makes the adapter of one model. choose : round -> ids present, ascending.
    first : the model of round 0, by its number where there are several.
    sketch : how nodes shorten long vectors before they tell them.
    """

    def __init__(
        self,
        rule: ClusterRule,
        population: Population,
        choose: Callable[[int], Ids],
        num_nodes: int,
        *,
        make: Adapter,
        first: Callable[[int], Parameters],
        sketch: Any,
    ) -> None:
        self.rule, self.population, self.choose, self.num_nodes = rule, population, choose, num_nodes
        self._make, self._first, self._sketch = make, first, sketch
        self._turns: list[_Turn] = []
        self._held: Held | None = None
        self._cohort = Cohort(0, np.zeros(0, np.int64))
        self._spread = 0
        self._shares: frozenset[str] | None = None

    def adapter(self, members: Ids, cohort: Cohort | None = None) -> RuleStrategy:
        """Return the adapter of a model that `members` have."""
        present = np.zeros(0, np.int64) if cohort is None else np.intersect1d(cohort.clients, members)
        here = np.searchsorted(members, present)
        pace = 1.0 if cohort is None else self.rule.pace(cohort.round)
        return self._make(self.rule.rule, self.population.part(members), lambda _: here, members=members, pace=pace)

    def begin(self, params: Parameters) -> ServerState:
        """Return the state before round 1, and keep it; everybody has the first model."""
        of = np.zeros(self.population.num_clients, np.int64)
        starts = [params, *(self._first(number) for number in range(1, self.rule.starts))]
        each = tuple(self.adapter(np.flatnonzero(of == k)).begin(start) for k, start in enumerate(starts))
        self.state = self._whole(Held(self.rule.start(self.population), of, each, self))
        return self.state

    def models(self, state: ServerState) -> tuple[tuple[Parameters, Ids | None], ...]:
        """Return all models, each with who has it."""
        held: Held = state.rule
        if len(held.each) == 1:
            return ((held.each[0].params, None),)
        return tuple((one.params, np.flatnonzero(held.of == k)) for k, one in enumerate(held.each))

    def memory_means(self, state: ServerState, round: int) -> Iterator[tuple[str, Vector, Vector]]:
        """Yield those of each model, over the clients that have it."""
        held: Held = state.rule
        for model, one in enumerate(held.each):
            members = np.flatnonzero(held.of == model)
            for name, mean, weights in self.adapter(members).memory_means(one, round):
                yield name, mean, self._of_all(members, weights)

    def _of_all(self, members: Ids, weights: Vector) -> Vector:
        """Return the weights of some clients as weights of all (N,), 0 for the others."""
        found = np.zeros(self.population.num_clients)
        found[members] = weights
        return found

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask, place, and let each model's rule ask on."""
        state = self.state or self.begin(arrays["params"].numpy())
        cohort = Cohort(server_round, self.choose(server_round))
        held: Held = state.rule
        question = self.rule.asks(held.own, cohort)
        self._spread = self._compared(held, question)
        if question is not None:
            own, placement = self.rule.place(held.own, cohort, self._answers(question, held, server_round, grid))
            held = replace(held, own=own)
            if placement is not None:
                held = self._placed(held, placement, server_round, grid)
        self._held, self._cohort, self._turns = held, cohort, []
        messages: list[Message] = []
        for model, one in enumerate(held.each):
            members = np.flatnonzero(held.of == model)
            if not len(members):
                continue
            adapter = self.adapter(members, cohort)
            adapter.state = one  # adapters are made anew each round, as members change; the state is all that lasts
            its = list(adapter.configure_train(server_round, records.record(params=one.params), config, grid))
            self._turns.append(_Turn(model, members, adapter, len(its)))
            messages += its
        return messages

    def _answers(self, question: Question, held: Held, round: int, grid: Any) -> npt.NDArray[Any]:
        """Return what clients tell, a row for each."""
        asked = np.arange(len(held.of)) if question.clients is None else question.clients
        if question.what == "losses":
            models = np.stack([one.params for one in held.each])
            return self._rows(asked, lambda here: ("losses", models, asked[here]), grid)
        rows = np.zeros((len(asked), self._sketch.width))
        for model, one in enumerate(held.each):
            places = np.flatnonzero(held.of[asked] == model)
            if len(places):
                ask = partial(self._training, one.params, asked[places], round)
                rows[places] = self._rows(asked[places], ask, grid)
        return rows

    def _training(self, params: Parameters, clients: Ids, round: int, here: Ids) -> tuple[Any, ...]:
        return "deltas", params, clients[here], round, self._sketch

    def _rows(self, clients: Ids, ask: Callable[[Ids], tuple[Any, ...]], grid: Any) -> npt.NDArray[Any]:
        """Call a method of the nodes where clients live; return a row for each client."""
        places = dict(by_node(clients, self.num_nodes))
        calls = {node: ask(here) for node, here in places.items()}
        told = grid.each(next(iter(calls.values()))[0], {node: call[1:] for node, call in calls.items()})
        rows = np.concatenate([told[node] for node in places])
        found = np.empty_like(rows)
        found[np.concatenate([*places.values()])] = rows  # nodes answer by node; back into the order of `clients`
        return found

    def _placed(self, held: Held, placement: Placement, round: int, grid: Any) -> Held:
        """Let clients move, with what is kept of each; sum running means of memories anew where somebody came or went.

        Numbers of each client are told from other arrays of a state by their length, in one without parameters.
        """
        count = self.population.num_clients
        if self._shares is None:
            bare = flatten(self.adapter(np.arange(count)).begin(np.zeros(0, np.float32)))
            self._shares = frozenset(name for name, one in bare.items() if one.ndim and len(one) == count)
        before = [packed(one) for one in held.each]
        kept = {name: np.zeros(count, before[0][name].dtype) for name in self._shares}
        for model, known in enumerate(before):
            for name in self._shares:
                kept[name][held.of == model] = known[name]
        each = []
        for model, origin in enumerate(placement.origins.tolist()):
            members = np.flatnonzero(placement.of == model)
            if np.array_equal(members, np.flatnonzero(held.of == origin)):  # nobody came or went: keep the bits
                each.append(held.each[origin])
                continue
            adapter = self.adapter(members)
            theirs = {name: one[members] for name, one in kept.items()}
            moved = restore(adapter.begin(held.each[origin].params), {**before[origin], **theirs})
            each.append(self._remembering(adapter, moved, round, grid))
        return replace(held, of=placement.of, each=tuple(each))

    def _remembering(self, adapter: RuleStrategy, state: ServerState, round: int, grid: Any) -> ServerState:
        """Return a state whose running means are those of its own clients' memories."""

        def audit(name: str, shares: Vector) -> Vector:
            found: Vector = grid.audit(self._of_all(adapter.members, shares), name)
            return found

        if adapter.correction is not None:
            own = state.correction
            for name, mean in adapter.correction.memory_means(own).items():
                own = swapped(own, mean, audit(name, adapter.population.weights))
            state = replace(state, correction=adapter.correction.regrouped(own, audit))
        held = adapter.rule.memory_mean(state.rule)
        if held is None:
            return state
        scale = adapter.rescaling(state, round - 1)  # the state is still at the rate of the last round
        weights = adapter.population.weights if scale is None else adapter.population.weights * scale
        return replace(state, rule=swapped(state.rule, held, audit(DELTA, weights)))

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Step."""
        outcome = self.conclude(server_round, replies)
        assert self.state is not None, "a round ends in a state"
        return records.record(params=self.state.params), MetricRecord({"cohort_size": len(outcome.cohort)})

    def conclude(self, server_round: int, replies: Iterable[Any]) -> RoundResult:
        """Let each model's rule step; replies come in the order of the messages."""
        assert self._held is not None, "aggregate follows its configure"
        waiting, found, each = list(replies), [], list(self._held.each)
        assert len(waiting) == sum(turn.messages for turn in self._turns), "every message has its reply"
        for turn in self._turns:
            its, waiting = waiting[: turn.messages], waiting[turn.messages :]
            found.append(turn.adapter.conclude(server_round, its))
            assert turn.adapter.state is not None, "a round ends in a state"
            each[turn.model] = turn.adapter.state
        before, held = self._held, replace(self._held, each=tuple(each))
        self.state = self._whole(held)
        told = {"cluster": held.of, **self.rule.tells(held.own)}
        alone = len(self._turns) == 1
        whole = replace(found[0], before=before) if alone else self._together(before, found)
        own = Diagnostics({"num_clusters": float(len(np.unique(held.of)))}, told)
        both = Diagnostics({**whole.told.values, **own.values}, {**whole.told.vectors, **own.vectors})
        return replace(whole, told=both, beside=self._beside(whole.beside, self._spread))

    def beside(self, round: int) -> tuple[int, int] | None:
        """Return the bytes that a round will have beside one model and one delta; see `Coordinator.beside`."""
        assert self.state is not None, "a run begins with `begin`"
        held: Held = self.state.rule
        spread = self._compared(held, self.rule.asks(held.own, Cohort(round, np.zeros(1, np.int64))))
        one = self.adapter(np.arange(self.population.num_clients)).beside(round, held.each[0])
        return self._beside(one, spread)

    def _compared(self, held: Held, question: Question | None) -> int:
        """Return how many models go down to be compared, beside the one that would anyway."""
        return len(held.each) - 1 if question is not None and question.what == "losses" else 0

    def _beside(self, beside: tuple[int, int] | None, spread: int) -> tuple[int, int] | None:
        """Return the bytes beside one model and one delta, where clients choose among all models."""
        assert self.state is not None, "asked after a round"
        return None if beside is None else (beside[0] + spread * self.state.params.nbytes, beside[1])

    def _whole(self, held: Held) -> ServerState:
        """Return the state with the mean over clients of the model that each has; one model is its own mean."""
        if len(held.each) == 1:
            return ServerState(held.each[0].params, held, None)
        shares = np.bincount(held.of, self.population.weights, len(held.each))  # A_k (K,)
        mean = sum(share * one.params.astype(np.float64) for share, one in zip(shares, held.each, strict=True))
        return ServerState(np.asarray(mean).astype(np.float32), held, None)

    def _together(self, before: Held, found: Sequence[RoundResult]) -> RoundResult:
        """Return what the round came to for the mean over clients, of which model k is A_k."""
        shares = [float(self.population.weights[turn.members].sum()) for turn in self._turns]
        replies: tuple[Reply, ...] = tuple(reply for one in found for reply in one.replies)
        ids = [turn.members[one.cohort.clients] for turn, one in zip(self._turns, found, strict=True)]
        clients = np.concatenate(ids)
        order = np.argsort(clients)
        moved = [share * one.update for share, one in zip(shares, found, strict=True) if one.update is not None]
        sums = [one.cohort_sum for one in found if one.cohort_sum is not None]
        return RoundResult(
            invited=self._cohort,
            cohort=Cohort(self._cohort.round, clients[order], total(reply.statistics for reply in replies)),
            before=before,
            update=_added(moved),
            cohort_sum=_added(sums),
            replies=replies,
            failures=tuple(failure for one in found for failure in one.failures),
            used=self._used(shares, found, order),
            told=self._told(shares, found),
            beside=next((one.beside for one in found if one.beside is not None), None),
        )

    def _used(self, shares: Sequence[float], found: Sequence[RoundResult], order: Ids) -> Coefficients | None:
        """Return the coefficients of the mean's update, of deltas in the `order` of ids; None where one has none."""
        parts = [one.used for one in found if one.used is not None]
        if len(parts) < len(found):
            return None
        fresh = np.concatenate([share * part.fresh for share, part in zip(shares, parts, strict=True)])[order]
        stale = np.zeros(self.population.num_clients)
        for share, turn, part in zip(shares, self._turns, parts, strict=True):
            if part.stale is None:
                return Coefficients(fresh)
            stale[turn.members] = share * part.stale
        return Coefficients(fresh, stale)

    def _told(self, shares: Sequence[float], found: Sequence[RoundResult]) -> Diagnostics:
        """Return what the rules tell of themselves: numbers as means over clients, vectors put together."""
        names = found[0].told.values
        values = {
            name: sum(share * one.told.values[name] for share, one in zip(shares, found, strict=True)) for name in names
        }
        vectors: dict[str, npt.NDArray[Any]] = {}
        for name, first in found[0].told.vectors.items():
            vectors[name] = np.zeros(self.population.num_clients, first.dtype)
            for turn, one in zip(self._turns, found, strict=True):
                vectors[name][turn.members] = one.told.vectors[name]
        return Diagnostics(values, vectors, found[0].told.heuristics)


def _added(vectors: Sequence[Vector]) -> Vector | None:
    """Return the sum of vectors in their order, None of none."""
    if not vectors:
        return None
    total = np.zeros(len(vectors[0]))
    for one in vectors:
        total += one
    return total
