"""A gossip node: it holds its clients' models, trains them, publishes them, and merges them as the driver instructs.

Published models go directly from host to host; the driver receives only small reports. Optimizer state, such as
momentum, stays with the client and is not merged.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.delivery import Faults, UpdateDelivery
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.gossip.merge import (
    MergeInputs,
    MergeStatistics,
    TensorMoments,
    TensorSlices,
    compute_moments,
    merge,
)
from fedsim.clients.kernels import LaneResult
from fedsim.clients.training import Trainer
from fedsim.core.client_hooks import Given
from fedsim.core.contracts import Ids, Vector
from fedsim.core.state import save_arrays
from fedsim.strategies.peers.mixing import MixingRows

Models = npt.NDArray[np.float32]


@dataclass(frozen=True)
class PeerPlan:
    """The gossip settings of a node.

    Attributes
    ----------
    correct : whether merging restores the variance of each tensor.
    track : whether the variances are reported.
    tensors : the tensors to which `correct` and `track` apply; see `TensorSlices.from_layout`.
    common : whether all clients start from the same model.
    """

    num_clients: int
    num_nodes: int
    weights: Vector
    correct: bool
    track: bool
    tensors: str
    common: bool


@dataclass(frozen=True)
class PublishedModels:
    """The models (n, d) of the clients that a node has just trained, and their moments (n, L), for other nodes."""

    clients: Ids
    models: Models
    means: npt.NDArray[np.float64]
    variances: npt.NDArray[np.float64]


@dataclass(frozen=True)
class ModelSum:
    """The sum (d,) of a node's models, published so that an evaluation can compute the mean model."""

    total: Vector


Published = Mapping[int, PublishedModels]
_ModelWithMoments = tuple[npt.NDArray[Any], npt.NDArray[Any], npt.NDArray[Any]]


@dataclass
class _StoredModel:
    """A model that is stored for later rounds. `uses` counts the merges that still need it."""

    model: Models
    means: npt.NDArray[np.float64]
    variances: npt.NDArray[np.float64]
    uses: int


@dataclass(frozen=True)
class _UndoRecord:
    """The state of some clients before they trained in `round`, kept so that the round can be undone."""

    round: int
    places: Ids
    models: Models
    kept: Models | float
    taken: Ids
    variances: npt.NDArray[np.float64]


class PeerNode:
    """A node whose clients keep their own models. Client i belongs to node i mod num_nodes."""

    def __init__(
        self,
        index: int,
        trainer: Trainer,
        plan: PeerPlan,
        evaluator: Evaluator,
        faults: Faults | None = None,
        timeout_s: float | None = None,
    ) -> None:
        self.index, self.trainer, self.plan, self.evaluator = index, trainer, plan, evaluator
        self.faults, self.timeout_s = faults, timeout_s
        self.clients = np.arange(index, plan.num_clients, plan.num_nodes)
        self.tensors = TensorSlices.from_layout(trainer.layout, plan.tensors)
        self._measured = plan.correct or plan.track
        self._start()

    def _start(self) -> None:
        """Reset the node to its state before round 1."""
        if self.plan.common:
            self.models: Models = np.tile(self.trainer.create_initial_model(), (len(self.clients), 1))
        else:
            self.models = np.stack([self.trainer.create_initial_model(int(client)) for client in self.clients])
        self.kept: Models | None = None
        self.taken = np.zeros(len(self.clients), np.int64)
        self.inbox: dict[tuple[int, int], _StoredModel] = {}
        self.moments = self._compute_moments(self.models)
        self._stale = np.zeros(len(self.clients), bool)
        self._before: _UndoRecord | None = None

    def _compute_moments(self, models: Models) -> TensorMoments:
        if self._measured:
            return compute_moments(models, self.tensors)
        nothing = np.zeros((len(models), len(self.tensors.slices)))
        return TensorMoments(nothing, nothing.copy())

    def _find_indices(self, clients: Ids) -> Ids:
        return clients // self.plan.num_nodes

    def train(self, round: int, clients: Ids) -> tuple[dict[str, Any], Ids, PublishedModels]:
        """Train clients from their own models. Return a report, the ids of those that succeeded, and their models."""
        places = self._find_indices(clients)
        starts, kept = self.models[places], None if self.kept is None else self.kept[places]
        measured = self.moments.variances[places]
        self._before = _UndoRecord(round, places, starts, 0.0 if kept is None else kept, self.taken, measured)
        delivered: list[Ids] = [np.zeros(0, np.int64)]

        def take(lane: LaneResult) -> None:
            here = self._find_indices(lane.clients)
            self.models[here, : lane.deltas.shape[1]] += lane.deltas
            if lane.buffers is not None:
                self.models[here, lane.deltas.shape[1] :] = lane.buffers
            if lane.kept is not None:
                if self.kept is None:
                    self.kept = np.zeros((len(self.models), lane.kept.shape[1]), np.float32)
                self.kept[here] = lane.kept
            taken[here] += 1
            delivered.append(lane.clients)

        taken = self.taken.copy()  # Update a copy, so that a retried lane draws the same batches.
        done = UpdateDelivery(
            self.trainer,
            self.faults,
            starts,
            clients,
            round,
            kept,
            timeout_s=self.timeout_s,
            given=self._build_training_inputs if self.trainer.carries else None,
        ).run(take)
        self.taken = taken
        good = np.concatenate(delivered)
        here = self._find_indices(good)
        report: dict[str, Any] = {
            "statistics": done.statistics,
            "failures": [[f.client, f.kind, f.text] for f in done.failures],
        }
        before = self.moments.variances[here]
        offered = self.models if len(here) == len(self.models) else self.models[here]
        fresh = self._compute_moments(offered)
        self.moments.means[here], self.moments.variances[here] = fresh.means, fresh.variances
        self._stale[here] = False
        if self.plan.track:
            report["variance_before"] = before.sum(axis=0).tolist()
            report["variance_trained"] = fresh.variances.sum(axis=0).tolist()
        return report, good, PublishedModels(good, offered, fresh.means, fresh.variances)

    def _build_training_inputs(self, clients: Ids) -> Given:
        """Return the number of rounds that each client has trained, which `carry_batches` needs."""
        return Given(taken=self.taken[self._find_indices(clients)])

    def merge(self, round: int, rows: MixingRows, kept: tuple[Ids, Ids], published: Published) -> dict[str, Any]:
        """Merge models that were published in this round or are stored in the inbox, and return a report.

        Parameters
        ----------
        rows : for each receiving client, the models to merge and their weights.
        kept : the senders whose models of this round must be stored in the inbox, and the number of merges that need
            each.
        """
        self._before = None  # From here on, the round cannot be undone.
        self._refresh_moments(rows)
        made = [self._collect_merge_inputs(round, rows, k, published) for k in range(len(rows.clients))]
        out = np.empty((len(made), self.tensors.size), np.float32)
        tensors = self.tensors if self._measured else TensorSlices((), (), self.tensors.size)
        merged = merge(made, out, tensors, correct=self.plan.correct)
        self._prune_inbox(round, rows)
        for sender, uses in zip(*(part.tolist() for part in kept), strict=True):
            # Copy the rows, because a view would keep all models of the sender's node in memory.
            model, means, variances = (row.copy() for row in self._find_published_model(sender, published))
            self.inbox[round, sender] = _StoredModel(model, means, variances, uses)
        places = self._find_indices(rows.clients)
        layout = self.trainer.layout
        if layout.buffers.local:
            out[:, layout.size :] = self.models[places, layout.size :]  # Local buffers are not averaged.
        if len(places) == len(self.models):
            self.models = out
        else:
            self.models = self.models.copy()  # Other nodes may still be reading the published array.
            self.models[places] = out
        if self._measured:
            self.moments.variances[places] = merged.after
            self._stale[places] = True
        return self._summarize(merged) if self._measured else {"merged": len(made)}

    def _refresh_moments(self, rows: MixingRows) -> None:
        """Recompute the tensors' means and variances for the models that a merge has changed."""
        mine = self._find_indices(rows.clients)
        stale = mine[self._stale[mine]]
        if self._measured and len(stale):
            fresh = compute_moments(self.models[stale], self.tensors)
            self.moments.means[stale], self.moments.variances[stale] = fresh.means, fresh.variances
            self._stale[stale] = False

    def _collect_merge_inputs(self, round: int, rows: MixingRows, k: int, published: Published) -> MergeInputs:
        entries = slice(rows.starts[k], rows.starts[k + 1])
        received = [
            self._find_sender_model(round, int(rows.clients[k]), sender, sent, published)
            for sender, sent in zip(rows.senders[entries].tolist(), rows.sent[entries].tolist(), strict=True)
        ]
        models, means, variances = zip(*received, strict=True)
        return MergeInputs(models, np.array(means), np.array(variances), rows.weights[entries], rows.targets[entries])

    def _find_sender_model(
        self, round: int, client: int, sender: int, sent: int, published: Published
    ) -> _ModelWithMoments:
        """Return a sender's model with its tensors' means and variances.

        The model is the client's own, one published in this round, or one stored in the inbox.
        """
        if sender == client:
            place = sender // self.plan.num_nodes
            return self.models[place], self.moments.means[place], self.moments.variances[place]
        if sent == round:
            return self._find_published_model(sender, published)
        waiting = self.inbox[sent, sender]
        return waiting.model, waiting.means, waiting.variances

    def _find_published_model(self, sender: int, published: Published) -> _ModelWithMoments:
        offer = published[sender % self.plan.num_nodes]
        place = int(np.searchsorted(offer.clients, sender))
        return offer.models[place], offer.means[place], offer.variances[place]

    def _prune_inbox(self, round: int, rows: MixingRows) -> None:
        """Remove the models from the inbox that no later merge needs."""
        used = (rows.sent != round) & (rows.senders != rows.receivers)
        for key in zip(rows.sent[used].tolist(), rows.senders[used].tolist(), strict=True):
            self.inbox[key].uses -= 1
            if self.inbox[key].uses == 0:
                del self.inbox[key]

    def _summarize(self, merged: MergeStatistics) -> dict[str, Any]:
        return {
            "merged": len(merged.after),
            "variance_merged": merged.after.sum(axis=0).tolist(),
            "factor": merged.factors.sum(axis=0).tolist(),
            "factor_max": merged.factors.max(axis=0, initial=0.0).tolist(),
            "vanished": merged.vanished.sum(axis=0).tolist(),
        }

    def sum_models(self) -> ModelSum:
        """Return the sum of this node's models, added in ascending order of clients."""
        total = np.zeros(self.tensors.size)
        for model in self.models:
            total += model
        return ModelSum(total)

    def evaluate_models(
        self, clients: Ids, published: Mapping[int, ModelSum]
    ) -> tuple[dict[str, Any], dict[str, Vector]]:
        """Evaluate the models of some clients. Return a report and each metric as an array over these clients.

        The report holds the summed squared distance of this node's models from the mean model. Node 0 also evaluates
        the mean model.
        """
        mean = np.zeros(self.tensors.size)
        for _, part in sorted(published.items()):
            mean += part.total
        mean /= self.plan.num_clients
        distance = 0.0
        for model in self.models:
            away = (model - mean)[: self.trainer.layout.size]  # Buffers do not count toward the distance.
            distance += float(np.einsum("i,i->", away, away))
        scores = [self.evaluator.evaluate(self.models[place]) for place in self._find_indices(clients)]
        report: dict[str, Any] = {"distance": distance}
        if self.index == 0:
            report["mean"] = self.evaluator.evaluate(mean.astype(np.float32))
        names = scores[0].keys() if scores else ()
        return report, {name: np.array([found[name] for found in scores]) for name in names}

    def commit_or_roll_back(self, round: int) -> None:
        """Bring the clients to their state after `round`, undoing the training of a later round that was abandoned."""
        before, self._before = self._before, None
        if before is None or before.round <= round:
            return
        self.models[before.places], self.taken = before.models, before.taken
        self.moments.variances[before.places], self._stale[before.places] = before.variances, True
        if self.kept is not None:
            self.kept[before.places] = before.kept

    def export(self, round: int) -> tuple[Ids, Models]:
        """Return this node's clients and their models after `round`."""
        self.commit_or_roll_back(round)
        return self.clients, self.models

    def save(self, folder: Path, round: int) -> None:
        """Write the node's models, optimizer state and inbox, as they were after `round`, into a checkpoint folder."""
        self.commit_or_roll_back(round)
        arrays: dict[str, npt.NDArray[Any]] = {"models": self.models, "variances": self.moments.variances}
        if self.kept is not None:
            arrays["velocity"] = self.kept  # The key dates from when the optimizer state was only momentum.
        if self.trainer.carries:
            arrays["taken"] = self.taken
        if self.inbox:
            arrays["waiting"] = np.array([(*key, item.uses) for key, item in sorted(self.inbox.items())], np.int64)
            for name in ("model", "means", "variances"):
                arrays[f"waiting.{name}"] = np.stack([getattr(item, name) for _, item in sorted(self.inbox.items())])
        save_arrays(folder / f"node-{self.index}.npz", arrays)

    def restore(self, folder: Path | None, round: int) -> None:
        """Load the state that `save` wrote. Without a folder, return to the state before round 1."""
        self._start()
        if folder is None:
            return
        with np.load(folder / f"node-{self.index}.npz", allow_pickle=False) as arrays:
            self.models = arrays["models"]
            self.kept = arrays.get("velocity")
            self.taken = arrays.get("taken", self.taken)
            # Use the saved variances. After a merge they equal the target, and recomputing them would round
            # differently.
            self.moments = TensorMoments(self._compute_moments(self.models).means, arrays["variances"])
            self._stale[:] = True
            if "waiting" in arrays:
                kept, means, variances = (arrays[f"waiting.{name}"] for name in ("model", "means", "variances"))
                for row, (sent, sender, uses) in enumerate(arrays["waiting"].tolist()):
                    self.inbox[sent, sender] = _StoredModel(kept[row], means[row], variances[row], uses)
