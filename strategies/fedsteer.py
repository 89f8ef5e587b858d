"""FedSteer: replace each stale update by a combination of the latest updates of a few core clients.

Zhang, Pereira, Siew, Liu, Joe-Wong and El-Azouzi, "FedSteer: taming extreme gradient staleness in federated learning
with corrective projections and caching", UAI 2026, arXiv 2606.10124. The columns of Q (d x k) are the stored updates of
k core clients, each divided by k. Every client has k coefficients s_i, at first 0, and Q s_i stands in for its stored
update. With participants S, client weights a_i, participation probabilities p_i and lambda = `ridge`:

    v = sum_i a_i Q s_i + sum_S (a_i / p_i) (delta_i - Q s_i)
    refit, on S only:  s_i <- (Q'Q + lambda I)^-1 Q' delta_i
    then the core clients in S renew their columns of Q

`refit: before` uses the new s_i in v, like the authors' code. This biases v by -sum_i a_i (1 - p_i) Q (new s_i - s_i).
`refit: after` uses the old s_i, and v is unbiased.

The server chooses the core after each of the first `selection_rounds` rounds, and later until k clients have been seen.
The candidates are the clients seen so far. Orthogonal matching pursuit picks those whose stored updates best explain a
set of target updates, and the targets' s_i are refitted. With `core: participants` the targets are the candidates' own
stored updates. With a list of clients nothing is chosen. The vector `core` records the core of a run.

The server keeps Q and the s_i, which takes O(k d + N k) memory. While the core is being chosen, it also keeps the
updates of all clients seen. In an empty round, the model moves by sum_i a_i Q s_i.

Departures from the authors' code: it chooses the core before the step, from the model's last tensor only, and its main
experiments search by swaps from a random start. Its targets are the fresh updates of all clients, absent ones included.
It neither bounds an estimated 1/p_i nor rescales Q if the learning rate changes. For that, set `cutoff: null` and
`memory: {of: update}`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Gt

from fedsim.core import EnvironmentInfo
from fedsim.core.contracts import ClientRows, Cohort, Diagnostics, Ids, Parameters, Population, Rule, Sums, Vector
from fedsim.core.errors import raise_first_problem
from fedsim.strategies import inverse_probability
from fedsim.strategies.inverse_probability import Cutoff, InverseProbabilities, Probabilities, imply_cutoff

TINY = 1e-8
"""Added to a norm before dividing by it."""


@dataclass(frozen=True)
class FedSteerState:
    """FedSteer's server state, which estimates all N clients' updates (d,) from those of k "core" clients.

    Attributes
    ----------
    inverse : provides the inverse participation probabilities.
    core : (k,) the ids of the core clients; -1 for a place that is not filled yet.
    basis : (k, d) the stored updates of the core clients, each divided by k.
    coefficients : (N, k) each client's stored update, expressed in the basis.
    selecting : whether FedSteer is still in its initial phase of selecting the core clients.
    seen, updates : during that phase, the ascending ids of the clients seen so far and their last updates.
    """

    inverse: InverseProbabilities
    core: Ids
    basis: Vector
    coefficients: Vector
    selecting: bool
    seen: Ids
    updates: Vector


@dataclass(frozen=True, kw_only=True)
class FedSteer(Rule[FedSteerState]):
    """FedSteer: estimate absent clients' updates from the updates of a few "core" clients (Zhang et al. 2026).

    >>> rule = FedSteer(core=(0,), refit="after")
    >>> state = rule.start(np.zeros(2, np.float32), Population(np.ones(2), np.full(2, 0.5), np.array([1.0, 0.5])))
    >>> state = replace(state, basis=np.array([[2.0, 0.0]]), coefficients=np.array([[1.0], [0.5]]))
    >>> rule.step(state, Cohort(1, np.array([1])), {"deltas": np.array([[3.0, 1.0]])})[1].tolist()
    [3.5, 1.0]
    """

    privacy_kinds = ("dp_sgd", "local")
    linear: ClassVar[bool] = False
    single_model_reason: ClassVar[str] = "the coefficients of a client refer to the core clients of its former cluster"

    name: Literal["fedsteer"] = "fedsteer"
    core: Literal["participants"] | tuple[Annotated[int, Ge(0)], ...] = "participants"
    """Choose the core from the updates of participants, or list the core clients."""
    core_size: Annotated[int, Ge(1)] = 10
    """k, the number of core clients to choose; at most N are used."""
    selection_rounds: Annotated[int, Ge(1)] = 5
    """The number of initial rounds after each of which the core is chosen again."""
    ridge: Annotated[float, Gt(0)] = 0.5
    """lambda, the ridge penalty on the coefficients. It competes with the squared norms of the columns of Q."""
    refit: Literal["before", "after"] = "before"
    """Refit the participants' coefficients before the step, like the authors' code, or after it, which is unbiased."""
    probabilities: Probabilities = "known"
    """The source of the participation probabilities p_i."""
    cutoff: Cutoff = None
    """With `probabilities: estimated`, the longest interval that is counted (FedAU's K), and so the largest 1/p_i. It
    is then 50 by default, and null means no bound."""

    @property
    def implied_defaults(self) -> Mapping[str, Any]:
        return {**super().implied_defaults, **imply_cutoff(self)}

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Validate the option `core`, which lists the clients whose updates FedSteer uses to estimate all others.

        The list must not be empty, have duplicates, or be combined with the options for automatic selection.
        """
        if not isinstance(self.core, tuple):
            return
        if not self.core or len(set(self.core)) < len(self.core):
            yield "core", f"must list at least one client, each only once, got {list(self.core)}"
        for key in ("core_size", "selection_rounds"):
            if getattr(self, key) != getattr(FedSteer, key):
                yield key, "only applies if FedSteer selects its core clients automatically; remove this key or `core`"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Reject an id in FedSteer's list of "core" clients if the run has no client with that id."""
        if isinstance(self.core, tuple) and max(self.core, default=0) >= world.num_clients:
            yield "core", f"lists client {max(self.core)}, but the clients are 0 to {world.num_clients - 1}"

    def needs_probabilities(self) -> bool:
        """Return True if the participation process must provide the clients' probabilities."""
        return self.probabilities == "known"

    def start(self, params: Parameters, population: Population) -> FedSteerState:
        """Return FedSteer's initial state, in which the estimate of every client's update is zero."""
        count = population.num_clients
        size = len(params)
        listed = isinstance(self.core, tuple)
        core = np.array(self.core, np.int64) if listed else np.full(min(self.core_size, count), -1)
        # Some datasets give N only when they are loaded.
        raise_first_problem("strategy", self.find_problems_in(EnvironmentInfo(0, count)))
        inverse_probabilities = inverse_probability.create_inverse_probabilities(
            self.probabilities, population, self.cutoff
        )
        basis = np.zeros((len(core), size))
        return FedSteerState(
            inverse_probabilities, core, basis, np.zeros((count, len(core))), not listed, core[:0], basis[:0]
        )

    def ask(self, state: FedSteerState, cohort: Cohort) -> dict[str, ClientRows]:
        """Request the individual update of each participant."""
        return {"deltas": ClientRows()}

    def step(self, state: FedSteerState, cohort: Cohort, sums: Sums) -> tuple[FedSteerState, Vector]:
        """Compute FedSteer's model update, estimating absent clients' updates from those of a few "core" clients.

        Each estimate is a linear combination of the core clients' stored updates. The participants' coefficients and
        the stored core updates are then refreshed.
        """
        deltas = sums["deltas"]
        clients = cohort.clients
        weights = state.inverse.population.weights
        # All products use `einsum`, because the rounding of `@` depends on the number of threads.
        refitted = state.coefficients.copy()
        refitted[clients] = self._fit_basis_coefficients(state.basis, deltas)
        used = refitted if self.refit == "before" else state.coefficients
        scaled = weights[clients] * state.inverse.get_inverse_probabilities()[clients]  # a_i / p_i
        mixture = np.einsum("i,ik->k", weights, used) - np.einsum("i,ik->k", scaled, used[clients])
        update = np.einsum("k,kd->d", mixture, state.basis) + np.einsum("i,id->d", scaled, deltas)

        basis = state.basis.copy()
        present = np.isin(state.core, clients)
        last = np.searchsorted(clients, state.core[present], side="right") - 1  # A buffer can hold a client twice.
        basis[present] = deltas[last] / len(basis)
        state = replace(state, inverse=state.inverse.update_estimate(cohort), basis=basis, coefficients=refitted)
        return self._select_core_clients(state, cohort, deltas) if state.selecting else state, update

    def rescale_state(self, state: FedSteerState, factor: float) -> FedSteerState:
        return replace(state, basis=factor * state.basis, updates=factor * state.updates)

    def build_diagnostics(self, state: FedSteerState, cohort: Cohort) -> Diagnostics:
        """Report FedSteer's "core" clients, whose updates it uses to estimate those of all other clients.

        The inverse participation probabilities are reported too, if they are estimated.
        """
        base = state.inverse.build_diagnostics(cohort)
        members = np.isin(np.arange(len(state.coefficients)), state.core)
        return replace(base, vectors={**base.vectors, "core": members.astype(np.int64)})

    def _fit_basis_coefficients(self, basis: Vector, deltas: Vector) -> Vector:
        """Express each update (n, d) as a combination of the basis vectors (k, d) by ridge regression."""
        gram = np.einsum("kd,ld->kl", basis, basis) + self.ridge * np.eye(len(basis))
        return _solve_linear_systems(gram, np.einsum("id,kd->ik", deltas, basis))

    def _select_core_clients(self, state: FedSteerState, cohort: Cohort, deltas: Vector) -> FedSteerState:
        """Reselect FedSteer's core clients, whose updates form the basis for estimating other clients' updates.

        The candidates are all clients seen so far. Each client's update is then expressed again as a linear combination
        of the new core clients' updates.
        """
        seen = np.union1d(state.seen, cohort.clients)
        size = len(state.core)
        updates = np.empty((len(seen), deltas.shape[1]))
        updates[np.searchsorted(seen, state.seen)] = state.updates
        updates[np.searchsorted(seen, cohort.clients)] = deltas
        importance = state.inverse.population.weights**2 * state.inverse.get_inverse_probabilities()
        chosen = select_by_matching_pursuit(updates, updates, importance[seen], size, self.ridge)
        core = np.full(size, -1)
        basis = np.zeros_like(state.basis)
        coefficients = np.zeros_like(state.coefficients)
        core[: len(chosen)] = seen[chosen]
        basis[: len(chosen)] = updates[chosen] / size
        coefficients[seen] = self._fit_basis_coefficients(basis, updates)
        if cohort.round < self.selection_rounds or len(seen) < size:
            return FedSteerState(state.inverse, core, basis, coefficients, True, seen, updates)
        return FedSteerState(state.inverse, core, basis, coefficients, False, core[:0], np.zeros((0, basis.shape[1])))


def select_by_matching_pursuit(
    candidates: Vector, targets: Vector, importance: Vector, count: int, ridge: float
) -> Ids:
    """Select the candidate vectors that best explain the targets, by orthogonal matching pursuit on unit vectors.

    Parameters
    ----------
    candidates : (m, d) the vectors to choose from.
    targets : (n, d) the vectors to explain.
    importance : (n,) the weight of each target's squared error. FedSteer uses the client's squared weight divided by
        its participation probability.
    count : how many candidates to choose, if there are that many.
    ridge : the penalty on the squared coefficients.

    Returns
    -------
    The positions of the chosen candidates, in the order of their choice.

    >>> select_by_matching_pursuit(np.eye(3), np.array([[1.0, 0.0, 2.0]]), np.ones(1), 2, 0.1).tolist()
    [2, 0]
    """
    candidates, targets = (
        rows / (np.sqrt(np.einsum("id,id->i", rows, rows)) + TINY)[:, None] for rows in (candidates, targets)
    )
    gram = np.einsum("md,ld->ml", candidates, candidates)
    products = np.einsum("id,md->im", targets, candidates)
    penalties = ridge / np.maximum(importance, TINY**2)
    chosen: list[int] = []
    residual = products  # <target_i minus its fit, candidate_m>
    for _ in range(min(count, len(candidates))):
        scores = np.einsum("i,im->m", importance, residual**2)
        scores[chosen] = -np.inf
        chosen.append(int(scores.argmax()))
        systems = gram[np.ix_(chosen, chosen)] + penalties[:, None, None] * np.eye(len(chosen))
        residual = products - np.einsum("ik,km->im", _solve_linear_systems(systems, products[:, chosen]), gram[chosen])
    return np.array(chosen, np.int64)


def _solve_linear_systems(matrices: Vector, sides: Vector) -> Vector:
    """Solve n linear systems A x = b, where each row of `sides` (n, k) is one right-hand side b.

    `matrices` is either one matrix A (k, k) for all systems, or one matrix per system (n, k, k).
    """
    return np.asarray(np.linalg.solve(matrices, sides[:, :, None])[:, :, 0], np.float64)
