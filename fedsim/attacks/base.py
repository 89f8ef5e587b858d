"""The interface of attacks. An attacker trains as usual, and then replaces the row that it sends.

That happens after clipping and worker momentum, which stays honest, and before compression and storage. An attack
overrides any of three methods:

    poison_batch   changes the attacker's training batches
    collude        computes one row for all attackers from the honest participants' rows
    forge          changes the attacker's row, which is the result of `collude` if there is one
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.attacks.hooks import Attacker as Attacker
from fedsim.attacks.hooks import RunAttack
from fedsim.core import (
    ClientData,
    ClientHooks,
    ClientSetup,
    EnvironmentInfo,
    EvaluationHook,
    Examples,
    ServerContext,
    rng,
)
from fedsim.core.attackers import Attackers
from fedsim.core.contracts import Ids, Vector
from fedsim.core.row_blocks import RowMatrix
from fedsim.core.training_step import Tensor, TrainingStep


@dataclass(frozen=True)
class TrialRows:
    """What the participants of a round would send without collusion.

    Attributes
    ----------
    clients, rows : the ascending IDs of all participants, and their rows.
    honest : the rows of the honest participants, or the attackers' own if there are none.
    server : the round, the global model and a keyed generator.
    """

    clients: Ids
    rows: RowMatrix
    honest: RowMatrix
    server: ServerContext


@dataclass(frozen=True, kw_only=True)
class Attack:
    """Base class of the section `attack`. Its fields are the options that all attacks have.

    Examples
    --------
    >>> class FreeRide(Attack):
    ...     def forge(self, row, attacker):
    ...         return 0 * row
    >>> FreeRide(share=0.4, who="last").choose_attackers(5, seed=0).mask.tolist()
    [False, False, False, True, True]
    """

    reported_metrics: ClassVar[tuple[str, ...]] = ()
    """The names of the built-in metrics that `evaluate` returns."""

    clients: tuple[Annotated[int, Ge(0)], ...] | None = None
    """The attackers' IDs."""
    share: Annotated[float, Ge(0), Le(1)] | None = None
    """The share of the clients that attack, instead of `clients`. The count is rounded to the nearest integer."""
    who: Literal["drawn", "first", "last"] = "drawn"
    """With `share`: clients drawn from the seed, or those with the lowest or highest IDs."""
    presence: Literal["as_others", "always"] = "as_others"
    """Whether attackers follow `participation` like other clients, or are added to every cohort."""
    rounds: tuple[Annotated[int, Ge(1)], Annotated[int, Ge(1)]] | None = None
    """The first and the last round of the attack. In other rounds, attackers are honest. The default is all rounds."""

    def poison_batch(self, step: TrainingStep, x: Tensor, y: Tensor, setup: ClientSetup) -> tuple[Tensor, Tensor]:
        """Return the batch on which an attacker takes a local step."""
        return x, y

    def collude(self, trial: TrialRows) -> Vector:
        """Return the row (d,) that all attackers send."""
        raise NotImplementedError

    def forge(self, row: Vector, attacker: Attacker) -> Vector:
        """Return the row (d,) that an attacker sends instead of `row`."""
        return row

    def evaluate(self, server: ServerContext, data: ClientData) -> Mapping[str, float]:
        """Return the attack's own metrics of the global model, at each evaluation."""
        return {}

    def defines(self, method: str) -> bool:
        """Return whether the attack overrides a method."""
        return getattr(type(self), method) is not getattr(Attack, method)

    @property
    def needs(self) -> tuple[str, ...]:
        """An attacker sends a false vector to a server."""
        return ("server_model", "vectors", *(("examples",) if self.defines("poison_batch") else ()))

    @property
    def lacks(self) -> Mapping[str, str]:
        """Attackers that always come are not part of the participation process."""
        return {"random_cohorts": "adds its attackers to every cohort"} if self.presence == "always" else {}

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (option, message) for each invalid option."""
        if self.clients is None and self.share is None:
            yield "share", "is missing; give the share of the clients that attack, or their IDs as `clients`"
        if self.clients is not None and (self.share is not None or self.who != "drawn"):
            yield "clients", "cannot be combined with `share` or `who`; remove one of them"
        if self.clients is not None and len(set(self.clients)) < len(self.clients):
            yield "clients", "lists a client twice; remove the duplicate"
        if self.rounds is not None and self.rounds[0] > self.rounds[1]:
            yield "rounds", f"must be [first, last] with first <= last, got {list(self.rounds)}"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (option, message) for each option that does not fit the number of clients."""
        if self.clients and max(self.clients) >= world.num_clients:
            yield "clients", f"must be IDs from 0 to {world.num_clients - 1}, got {max(self.clients)}"

    def find_problems_with(self, data: ClientData) -> Iterator[tuple[str, str]]:
        """Yield (option, message) for each option that does not fit the loaded data."""
        yield from ()

    def choose_attackers(self, num_clients: int, seed: int) -> Attackers:
        """Return the attackers. They depend on neither the kind of attack nor the strategy."""
        mask = _mark_attackers(self.clients, self.share or 0.0, self.who, num_clients, seed)
        return Attackers(mask, self.rounds, self.presence == "always", self.defines("poison_batch"))

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        """Return the hook that runs the attack."""
        return (RunAttack(self),) if self.clients or self.share else ()


@lru_cache(maxsize=8)
def _mark_attackers(clients: tuple[int, ...] | None, share: float, who: str, num_clients: int, seed: int) -> Any:
    order = np.arange(num_clients)
    if who != "first":
        order = order[::-1] if who == "last" else rng.create_generator(seed, "attack").permutation(num_clients)
    mask = np.zeros(num_clients, bool)
    mask[order[: round(share * num_clients)] if clients is None else list(clients)] = True
    mask.setflags(write=False)
    return mask


@dataclass(frozen=True, eq=False)
class ReportAttack(EvaluationHook):
    """The evaluation hook that reports an attack's own metrics."""

    attack: Attack
    data: ClientData

    def evaluate(self, server: ServerContext, test: Examples | None) -> Mapping[str, float]:
        """Call `Attack.evaluate`."""
        return self.attack.evaluate(server, self.data)
