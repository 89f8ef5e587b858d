"""What all robust rules share. A rule turns n rows g_i into the update v, of which up to f may be false.

    rows      the participants' updates, or with `over: stored` the last update of all N clients (0 until they come),
              or with `over: seen` the last update of those that have come
    then      each entry of `preaggregate` mixes the rows, and the rule's `aggregate` computes v

Rows count equally, because an attacker can lie about its size. Ties go to the lower client ID. A row that is not finite
counts as the farthest. If there are too few rows, none is trusted or v is not finite, the step is skipped and counted.

`over: stored` with `worker_momentum` is delayed momentum aggregation (arXiv 2509.02970).
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, replace
from math import floor
from typing import Annotated, ClassVar, Literal, NamedTuple, cast

import numpy as np
from annotated_types import Ge, Lt

from fedsim.core.client_hooks import ClientHooks
from fedsim.core.contracts import Cohort, Diagnostics, Parameters, Population, Rule, StepResult, Sums, Vector
from fedsim.core.rng import Mask
from fedsim.core.row_blocks import RowBlocks, RowMatrix
from fedsim.core.server_context import ServerContext
from fedsim.strategies.robust.preaggregation import AnyPreAggregation
from fedsim.strategies.robust.worker_momentum import WorkerMomentum

SKIPPED = "num_skipped"


class Aggregate(NamedTuple):
    """A rule's update v (d,), and optionally each row's weight in it (n,), which only the metrics use."""

    update: Vector
    weights: Vector | None = None


@dataclass(frozen=True)
class AggregationContext:
    """What a robust rule knows beside the rows.

    Attributes
    ----------
    f : the number of false rows to tolerate in this round.
    previous : (d,) the rule's previous update, at first 0. It is empty unless the rule sets `keeps_previous`.
    server : the global model, a keyed generator and the server's examples.
    """

    f: int
    previous: Vector
    server: ServerContext


@dataclass(frozen=True)
class RobustState:
    """The previous update, which of the N stored rows are false, and with `over: seen` which exist."""

    previous: Vector
    is_false: Mask
    population: Population
    is_seen: Mask | None = None


@dataclass(frozen=True, kw_only=True)
class RobustRule(Rule[RobustState]):
    """Base class of robust rules. A subclass defines `aggregate`.

    Examples
    --------
    >>> class Shortest(RobustRule):
    ...     def aggregate(self, rows, context):
    ...         return Aggregate(rows.get_row(rows.norms.argmin()))
    >>> Shortest().aggregate(RowMatrix.from_array(np.array([[3.0], [-1.0]])), None).update.tolist()
    [-1.0]
    """

    linear: ClassVar[bool] = False
    tolerates_non_finite: ClassVar[bool] = True
    uses_f: ClassVar[bool] = False
    """Whether the rule needs the option `f`."""
    averages_without_f: ClassVar[bool] = False
    """Whether the rule is the plain mean at `f: 0`."""
    keeps_previous: ClassVar[bool] = False
    """Whether `aggregate` gets the previous update."""

    f: Annotated[int, Ge(0)] | Annotated[float, Ge(0), Lt(1)] | Literal["oracle"] | None = None
    """The number of false rows to tolerate: an integer, a share of the rows (rounded down), or `oracle` for the true
    count. `trimmed_mean`, `krum`, `multi_krum`, `bulyan` and `nnm` require it, and the others do not use it."""
    over: Literal["cohort", "stored", "seen"] = "cohort"
    """Aggregate the participants' updates, or the last update of every client, which is 0 until it takes part.
    `seen` leaves out the clients that have not yet taken part."""
    worker_momentum: Annotated[float, Ge(0), Lt(1)] = 0.0
    """b: a participant sends m_i <- b m_i + (1 - b) delta_i, from m_i = 0. Absent clients keep theirs."""
    preaggregate: tuple[AnyPreAggregation, ...] = ()
    """Steps that mix the rows before the rule, in order: `nnm`, or `{kind: bucketing, size: 2}`."""

    @abstractmethod
    def aggregate(self, rows: RowMatrix, context: AggregationContext) -> Aggregate | None:
        """Return the update for at least `count_required_rows(f)` rows, or None to skip the step."""

    def count_required_rows(self, f: int) -> int:
        """Return the least number of rows that `aggregate` accepts."""
        return 1

    @property
    def stores_updates(self) -> bool:  # type: ignore[override]  # It depends on an option.
        """Whether clients store their last update."""
        return self.over != "cohort"

    @property
    def needs(self) -> tuple[str, ...]:
        """Momentum replaces the vector that a client sends."""
        return ("vectors",) if self.worker_momentum else ()

    @property
    def needs_f(self) -> bool:
        """Whether the rule or a pre-aggregation uses `f`."""
        return self.uses_f or any(step.uses_f for step in self.preaggregate)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Require `f` where it is used, and equal weights."""
        if self.f is None and self.needs_f:
            yield "f", "is missing; give the number of false rows to tolerate, a share such as 0.2, or `oracle`"
        if self.weights != "uniform":
            yield "weights", "a robust rule counts rows equally, because an attacker can lie about its size; remove it"

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        """Return the hook for `worker_momentum`, if it is set."""
        return (WorkerMomentum(self.worker_momentum),) if self.worker_momentum else ()

    def resolve_f(self, num_rows: int, num_false: int = 0) -> int:
        """Return `f` as a number of rows."""
        if self.f == "oracle":
            return num_false
        # 0.29 * 100 is just below 29.
        return floor(self.f * num_rows + 1e-9) if isinstance(self.f, float) else self.f or 0

    def has_enough_rows(self, num_rows: int, f: int) -> bool:
        """Return whether every pre-aggregation and the rule get as many rows as they need."""
        for step in self.preaggregate:
            if num_rows < step.count_required_rows(f):
                return False
            num_rows = step.count_mixed_rows(num_rows)
        return num_rows >= self.count_required_rows(f)

    def start(self, params: Parameters, population: Population) -> RobustState:
        """Start with no previous update and no false row."""
        previous = np.zeros(len(params) if self.keeps_previous else 0)
        nobody = np.zeros(population.num_clients, bool)
        return RobustState(previous, nobody, population, nobody if self.over == "seen" else None)

    def ask(self, state: RobustState, cohort: Cohort) -> dict[str, RowBlocks]:
        """Request the rows."""
        return {"rows": RowBlocks(num_stored=state.population.num_clients if self.stores_updates else None)}

    def step(self, state: RobustState, cohort: Cohort, sums: Sums) -> tuple[RobustState, Vector | None]:
        """Mix the rows and aggregate them, or skip the step."""
        rows = cast(RowMatrix, sums["rows"])
        attackers = state.population.attackers
        is_false = np.zeros(len(cohort), bool) if attackers is None else attackers.mark(cohort.clients, cohort.round)
        if self.stores_updates:
            stored = state.is_false.copy()
            stored[cohort.clients] = is_false
            is_false = stored
            state = replace(state, is_false=stored)
        if state.is_seen is not None:
            is_seen = state.is_seen.copy()
            is_seen[cohort.clients] = True
            state = replace(state, is_seen=is_seen)
            rows = rows if is_seen.all() else rows.select(np.flatnonzero(is_seen))
        context = AggregationContext(self.resolve_f(len(rows), int(is_false.sum())), state.previous, cohort.server)
        update, weights = self._mix_and_aggregate(rows, context) or (None, np.zeros(len(rows)))
        if update is not None and self.keeps_previous:
            state = replace(state, previous=update)
        if weights is not None and state.is_seen is not None:
            of_all = np.zeros(len(state.is_seen))
            of_all[state.is_seen] = weights
            weights = of_all
        split = None if weights is None else self._split_weights(weights, cohort)
        return StepResult(state, update, {SKIPPED: float(update is None)}, split)

    def _mix_and_aggregate(self, rows: RowMatrix, context: AggregationContext) -> Aggregate | None:
        if not self.has_enough_rows(len(rows), context.f):
            return None
        mixings = []
        with np.errstate(invalid="ignore", over="ignore"):
            for number, step in enumerate(self.preaggregate):
                mixings.append(step.mix(rows, context.f, context.server.create_generator("preaggregate", number)))
                rows = rows.mix(mixings[-1])
            result = self.aggregate(rows, context)
        if result is None:
            return None
        update, weights = result if isinstance(result, tuple) else (result, None)
        if not np.isfinite(update).all():
            return None
        for mixing in reversed(mixings):
            weights = None if weights is None else np.einsum("i,ij->j", weights, mixing)
        return Aggregate(update, weights)

    def _split_weights(self, weights: Vector, cohort: Cohort) -> tuple[Vector, Vector | None]:
        if not self.stores_updates:
            return weights, None
        # A client can be in a buffer twice.
        fresh = weights[cohort.clients] / np.bincount(cohort.clients, minlength=len(weights))[cohort.clients]
        stale = weights.copy()
        stale[cohort.clients] = 0.0
        return fresh, stale

    def build_diagnostics(self, state: RobustState, cohort: Cohort) -> Diagnostics:
        """Declare the metric that `step` reports."""
        return Diagnostics({SKIPPED: 0.0})
