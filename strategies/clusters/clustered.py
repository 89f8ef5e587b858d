r"""Clustered: learn together first, then apart, in groups of clients whose models went the same way.

Yeganeh et al., "Adaptive personlization in federated learning for highly non-i.i.d. data", arXiv 2207.03448. For R =
`after` rounds there is one model, moved by the rule `inner`. Then clients are put together by Ward's linkage, which
always joins the two groups whose union adds least to the squared distances from the groups' means, and the tree is cut
at a `distance` or into so many `clusters`. From there each cluster has a model of its own, which begins as the common
one and is moved by the same rule over its own clients, a step of length m towards their mean (Reptile):

    x_k <- x_k + m mean_{i in S, i in cluster k} delta_i

with m = 1, or as `step_schedule` says: linear from 1 to 0.46 is the paper's. m = 1 is FedAvg in each cluster, bit for
bit. Personalised models, some local epochs from the cluster's, are judged by `evaluate.personal_epochs`.

Clients are compared by what plain training from x comes to in the first round after: their deltas are as far from each
other as their models are. Every client is asked, whoever is there: in the field the server would keep this x aside
until all have come once, and here that wait takes no round. Nothing of it enters a model. Deltas of more than 8192
entries are compared in a seeded random projection. Who cannot deliver then goes with the largest cluster; where all are
found to be alike, one cluster, the run has the bits of `inner` alone.

State: the tree. Empty cohort: as `inner` has it. Departures from the paper: S is who takes part, where the paper draws
so many clients of a cluster.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt

from fedsim.core.clusters import ClusterRule, Placement, Question
from fedsim.core.contracts import Cohort, Ids, Population, Vector
from fedsim.optimizers.schedules import AnySchedule
from fedsim.strategies.clusters.inside import AnyRule
from fedsim.strategies.fedavg import FedAvg


@dataclass(frozen=True)
class Tree:
    """Which clients were compared (M,), and how they were joined, (M - 1, 4) as scipy writes it; nothing before."""

    leaves: Ids
    joined: Vector


@dataclass(frozen=True, kw_only=True)
class Clustered(ClusterRule):
    """Learn together for some rounds, then in clusters of clients that went the same way (Yeganeh et al. 2022).

    >>> deltas = np.array([[0.0, 1.0], [5.0, 5.0], [0.0, 1.5], [5.0, 4.0]])
    >>> [Clustered(after=1, distance=far).cut(deltas)[0].tolist() for far in (2.0, 20.0)]
    [[0, 1, 0, 1], [0, 0, 0, 0]]
    """

    name: Literal["clustered"] = "clustered"
    after: Annotated[int, Ge(1)]
    """Rounds with one model, after which clients are put into clusters."""
    distance: Annotated[float, Gt(0)] | None = None
    """Groups farther apart than this, in Ward's measure, stay apart."""
    clusters: Annotated[int, Ge(1)] | None = None
    """So many clusters, or with a distance at most so many."""
    step_schedule: AnySchedule | None = None
    """How m, 1 in the first round after the split, goes on from there; null keeps it."""
    inner: AnyRule = field(default_factory=FedAvg)
    """The rule that moves each cluster's model."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """The tree is cut somewhere."""
        yield from super().problems()
        if self.distance is None and self.clusters is None:
            yield "", "where is the tree cut? give distance, or clusters, their number, or both"
        if self.step_schedule is not None and self.step_schedule.by == "step":
            yield "step_schedule.by", "the server takes one step a round; use round"

    def pace(self, round: int) -> float:
        """Return m.

        >>> from fedsim.optimizers.schedules.linear import Linear
        >>> rule = Clustered(after=10, clusters=2, step_schedule=Linear(rounds=2, min=0.46))
        >>> [round(rule.pace(r), 2) for r in (10, 11, 12, 13, 14)]
        [1.0, 1.0, 0.73, 0.46, 0.46]
        """
        if self.step_schedule is None or round <= self.after:  # the common model moves as `inner` has it
            return 1.0
        return self.step_schedule.rate(1.0, round - self.after)

    def start(self, population: Population) -> Tree:
        """Start with everybody in one cluster."""
        return Tree(np.zeros(0, np.int64), np.zeros((0, 4)))

    def asks(self, state: Tree, cohort: Cohort) -> Question | None:
        """Ask everybody, once."""
        return Question("deltas") if cohort.round == self.after + 1 else None

    def place(self, state: Tree, cohort: Cohort, told: npt.NDArray[Any]) -> tuple[Tree, Placement | None]:
        """Cut the tree."""
        able = np.flatnonzero(np.isfinite(told).all(axis=1))  # who could not train has told NaN
        labels, joined = self.cut(told[able])
        sizes = np.bincount(labels, minlength=1)  # one entry even if nobody was able: argmax refuses an empty array
        of = np.full(len(told), sizes.argmax())
        of[able] = labels
        # each cluster starts from model 0, the common one; None leaves state and bits of `inner` untouched
        return Tree(able, joined), Placement(of, np.zeros(len(sizes), np.int64)) if len(sizes) > 1 else None

    def cut(self, rows: Vector) -> tuple[Ids, Vector]:
        """Return the cluster of each row (M, s), from 0, and the tree (M - 1, 4) as scipy writes it."""
        if len(rows) < 2:
            return np.zeros(len(rows), np.int64), np.zeros((0, 4))
        from scipy.cluster.hierarchy import fcluster, linkage  # takes longer to load than fedsim itself

        tree: Vector = linkage(rows, "ward")
        # without a distance each row is alone at first, and `clusters` decides; scipy counts clusters from 1
        found = np.arange(1, len(rows) + 1) if self.distance is None else fcluster(tree, self.distance, "distance")
        if self.clusters is not None and found.max() > self.clusters:
            found = fcluster(tree, self.clusters, "maxclust")
        return found.astype(np.int64) - 1, tree

    def tells(self, state: Tree) -> Mapping[str, npt.NDArray[Any]]:
        """Return the tree and its leaves, from which a report draws it."""
        return {"cluster_tree": state.joined.ravel(), "cluster_leaves": state.leaves} if len(state.joined) else {}
