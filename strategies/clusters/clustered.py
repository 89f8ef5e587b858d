"""Clustered: train one model first, then one model for each cluster of clients with similar updates.

Yeganeh et al., "Adaptive personlization in federated learning for highly non-i.i.d. data", arXiv 2207.03448. For the
first `after` rounds, the rule `inner` trains a single model. Then the clients are clustered by Ward's linkage, which
repeatedly merges the two groups that least increase the within-group sum of squares. The tree is cut at `distance` or
into `clusters` groups. Each cluster starts from the common model and applies `inner` to its own clients, with a step
size m (as in Reptile):

    x_k <- x_k + m mean_{i in S, i in cluster k} delta_i

The step size m is 1 unless `step_schedule` is set. With m = 1, each cluster is bitwise identical to FedAvg on its
clients. To evaluate personalized models, fine-tuned from the cluster's model, set `evaluate.personal_epochs`.

By default, clients are compared by the updates of one plain training pass from the common model x, in the first round
after the common phase. These updates enter no model, and cost neither bytes nor simulated time. All clients take part,
available or not: a real server would keep x until each client had been available once, and fedsim does not simulate
that wait. Updates with more than 8192 entries are compared in a seeded random projection. A client that fails joins the
largest cluster. If there is only one cluster, the run is bitwise identical to `inner` alone.

Each cluster is a separate population, with its own rule state, server optimizer and correction, and weights that sum to
1. Stored updates, control variates and participation estimates move with their clients. Clustering does not work with
`mimic`, `fedadmm`, `scaffnew`, listed probabilities, server noise, the probe (the estimate of bias and variance) or
Flower's engine.

A run reports `num_clusters`, and `cluster_accuracy.k` and `cluster_loss.k` for each model k on the common test set.
`test_accuracy` is the mean over clients of their model's accuracy. Per-client evaluation uses each client's own model.
`params.npz` holds each model (`cluster.0.linear.weight`), the assignment (`cluster`) and the mean model over clients.

The server keeps the cluster tree. An empty round is handled by `inner`.

The defaults differ from the authors' code in five ways. `preset: yeganeh2022` follows that code:

| Option | Default | Preset |
|---|---|---|
| `cluster_start` | `common`: the model x | `members`: the mean of their trained models, even for one cluster |
| `clustering_epochs` | As in any round | 3 |
| `cluster_by` | `updates` | `state`: with the buffers, and without a projection |
| `step_from` | `clustering` | `run`: the schedule counts from round 1, but m is 1 until the clustering |
| `clients_per_cluster` | All available clients | 5, drawn uniformly, also before the clustering |

The preset also sets `after: 40`, `distance: 5`, `inner: {name: fedavg, weights: examples}` and the step size
m = 1 - 0.54 (r - 1) / 1280 for the rounds r up to 1,320. The authors discard BatchNorm's statistics, so add
`model.buffers: reset` for a model with such layers. A cluster with fewer than five available clients takes them all,
where their code fails.
Any of the first three options makes the server hold all clients' updates at once. The mean of `members` bypasses
`inner`, the codec, attacks on the updates and privacy noise.

Checked against: six rounds of the authors' clustering and server on quadratics (iwan933/mlmi-federated-learning, commit
40290620), to 1e-5. The paper's text was not compared, and its experiment on HAM10000 was not repeated.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt

from fedsim.core.client_clustering import ClusterAssignment, ClusteredStrategy, ClusteringDataRequest
from fedsim.core.config.explicit_keys import TracksExplicitKeys
from fedsim.core.contracts import Cohort, Ids, Population, Strategy, Vector
from fedsim.optimizers.schedules import AnySchedule
from fedsim.optimizers.schedules.linear import Linear
from fedsim.strategies.clusters.inner_rules import AnyRule
from fedsim.strategies.fedavg import FedAvg

PRESETS: Mapping[str, Mapping[str, Any]] = {
    "yeganeh2022": {
        "after": 40,
        "distance": 5.0,
        "step_schedule": Linear(rounds=1320, min=0.443125),
        "inner": FedAvg(weights="examples"),
        "cluster_start": "members",
        "clustering_epochs": 3,
        "cluster_by": "state",
        "step_from": "run",
        "clients_per_cluster": 5,
    }
}


@dataclass(frozen=True)
class ClusterTree:
    """The result of hierarchical clustering: the clustered clients' ids and SciPy's linkage matrix, or empty arrays."""

    leaves: Ids
    joined: Vector


@dataclass(frozen=True, kw_only=True)
class Clustered(ClusteredStrategy, TracksExplicitKeys):
    """Train one model first, then one model for each cluster of similar clients (Yeganeh et al. 2022).

    >>> deltas = np.array([[0.0, 1.0], [5.0, 5.0], [0.0, 1.5], [5.0, 4.0]])
    >>> [Clustered(after=1, distance=far).compute_clusters(deltas)[0].tolist() for far in (2.0, 20.0)]
    [[0, 1, 0, 1], [0, 0, 0, 0]]
    """

    _presets = PRESETS

    name: Literal["clustered"] = "clustered"
    after: Annotated[int, Ge(1)] | None = None
    """The number of rounds with a single model, before the clients are clustered. It is required without a preset."""
    distance: Annotated[float, Gt(0)] | None = None
    """Groups whose Ward distance is larger than this are not merged."""
    clusters: Annotated[int, Ge(1)] | None = None
    """The number of clusters. Together with `distance`, the maximum number."""
    step_schedule: AnySchedule | None = None
    """The schedule of the server's step size after the clustering; null keeps it at 1."""
    inner: AnyRule = field(default_factory=FedAvg)
    """The rule that updates each cluster's model."""
    preset: Literal["yeganeh2022"] | None = None
    """The options of the authors' code. Explicit options override it."""
    cluster_start: Literal["common", "members"] = "common"
    """Whether a cluster starts from the common model, or from the mean of the models that its members have trained."""
    clustering_epochs: Annotated[int, Ge(1)] | None = None
    """The local epochs of the pass by which the clients are compared; null trains as in any round."""
    cluster_by: Literal["updates", "state"] = "updates"
    """Compare the updates, projected if they are long, or the whole trained models with their buffers."""
    step_from: Literal["clustering", "run"] = "clustering"
    """Whether `step_schedule` counts the rounds from the clustering, or from the start of the run."""
    clients_per_cluster: Annotated[int, Ge(1)] | None = None
    """The number of available clients that are drawn from each cluster in a round; null takes all."""

    def __post_init__(self) -> None:
        for key, value in self.preset_values.items():
            if not self.was_key_set_by_user(key):
                object.__setattr__(self, key, value)
        super().__post_init__()

    @property
    def preset_values(self) -> Mapping[str, Any]:
        return PRESETS.get(self.preset or "", {})

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (option name, error message) for each invalid option of the clustered strategy.

        A distance threshold or a number of clusters must be set. The server's learning rate schedule must advance once
        per round, not once per local step.
        """
        yield from super().find_problems()
        if self.after is None:
            yield "after", "is missing; give a whole number of at least 1"
        if self.distance is None and self.clusters is None:
            yield "", "set distance, clusters, or both, to decide how many clusters of clients are formed"
        if self.step_schedule is not None and self.step_schedule.by == "step":
            yield (
                "step_schedule.by",
                "a schedule by step is not supported, because the server takes one step per round; use by: round",
            )

    def get_server_lr_factor(self, round: int) -> float:
        """Return the factor that scales the server learning rate in a round of clustered learning.

        The factor is 1 until the clients are clustered. It then follows the schedule in the option `step_schedule`.

        >>> rule = Clustered(after=10, clusters=2, step_schedule=Linear(rounds=2, min=0.46))
        >>> [round(rule.get_server_lr_factor(r), 2) for r in (10, 11, 12, 13, 14)]
        [1.0, 1.0, 0.73, 0.46, 0.46]
        """
        # m does not apply to the common model.
        if self.step_schedule is None or self.after is None or round <= self.after:
            return 1.0
        if self.step_from == "run":
            return self.step_schedule.get_lr(1.0, round)
        return self.step_schedule.get_lr(1.0, round - self.after)

    def start(self, population: Population) -> ClusterTree:
        """Start with all clients in one cluster."""
        return ClusterTree(np.zeros(0, np.int64), np.zeros((0, 4)))

    def request_clustering_data(self, state: ClusterTree, cohort: Cohort) -> ClusteringDataRequest | None:
        """Request an update from every client, to cluster the clients by the similarity of their updates.

        This happens only once. Until then, all clients train a single model, for the number of rounds that the option
        `after` sets.
        """
        if cohort.round - 1 != self.after:
            return None
        return ClusteringDataRequest(
            "states" if self.cluster_by == "state" else "deltas",
            epochs=self.clustering_epochs,
            moves_models=self.cluster_start == "members",
        )

    def assign_clients(
        self, state: ClusterTree, cohort: Cohort, answers: npt.NDArray[Any]
    ) -> tuple[ClusterTree, ClusterAssignment | None]:
        """Cluster the clients by their updates, and assign each client a model."""
        succeeded = np.flatnonzero(np.isfinite(answers).all(axis=1))  # a client that failed has a row of NaN
        labels, tree = self.compute_clusters(answers[succeeded])
        sizes = np.bincount(labels, minlength=1)  # argmax needs one entry, even if all clients failed
        assignment = np.full(len(answers), sizes.argmax())
        assignment[succeeded] = labels
        # Each cluster starts from the common model 0. With one cluster, None leaves the state of `inner` untouched.
        if len(sizes) == 1:
            return ClusterTree(succeeded, tree), None
        return ClusterTree(succeeded, tree), ClusterAssignment(assignment, np.zeros(len(sizes), np.int64))

    def compute_clusters(self, rows: Vector) -> tuple[Ids, Vector]:
        """Cluster the rows of a matrix by Ward's method. Return each row's cluster index and SciPy's linkage matrix."""
        if len(rows) < 2:
            return np.zeros(len(rows), np.int64), np.zeros((0, 4))
        from scipy.cluster.hierarchy import fcluster, linkage  # slow to import

        tree: Vector = linkage(rows, "ward")
        # Without a distance, start from singletons and let `clusters` decide. SciPy numbers clusters from 1.
        labels = np.arange(1, len(rows) + 1) if self.distance is None else fcluster(tree, self.distance, "distance")
        if self.clusters is not None and labels.max() > self.clusters:
            labels = fcluster(tree, self.clusters, "maxclust")
        return labels.astype(np.int64) - 1, tree

    def get_cluster_plot_data(self, state: ClusterTree) -> Mapping[str, npt.NDArray[Any]]:
        """Return the hierarchical clustering of the clients, which the report draws as a dendrogram."""
        return {"cluster_tree": state.joined.ravel(), "cluster_leaves": state.leaves} if len(state.joined) else {}


def get_clients_per_cluster(strategy: Strategy) -> int | None:
    """Return how many clients a strategy draws from each cluster, or None if it takes all that are available."""
    return strategy.clients_per_cluster if isinstance(strategy, Clustered) else None
