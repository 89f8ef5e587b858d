"""The client side of gossip training: clients train their own models, share them, and average them with neighbors.

Models go directly from one worker process to another, and the main process receives only small reports. Optimizer
state, such as momentum, stays with each client and is not averaged.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.evaluation import Evaluator
from fedsim.clients.gossip.model_averaging import (
    AveragingVarianceStatistics,
    ModelAveragingInputs,
    ParameterTensorSlices,
    TensorMeansAndVariances,
    average_neighbor_models,
    compute_tensor_means_and_variances,
)
from fedsim.clients.kernels import LaneResult
from fedsim.clients.training import Trainer
from fedsim.clients.update_validation import FaultInjector, UpdateValidatingTrainer
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Ids, Vector
from fedsim.core.state_serialization import save_arrays
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix

Models = npt.NDArray[np.float32]


@dataclass(frozen=True)
class GossipSettings:
    """The settings that worker processes need for gossip (decentralized) training.

    Attributes
    ----------
    restores_variance : whether averaged tensors are rescaled to restore the variance lost by averaging.
    reports_variance : whether the variance of each tensor is reported.
    tensors : whose variance is restored or reported: "all" tensors, or only "weights" (two or more dimensions).
    has_common_start : whether all clients start from the same model.
    """

    num_clients: int
    num_nodes: int
    weights: Vector
    restores_variance: bool
    reports_variance: bool
    tensors: str
    has_common_start: bool


@dataclass(frozen=True)
class ModelsSentToNeighbors:
    """The newly trained models that a group of gossip clients shares with its neighbors, one row per client.

    `means` and `variances` hold the statistics of each model's parameter tensors.
    """

    clients: Ids
    models: Models
    means: npt.NDArray[np.float64]
    variances: npt.NDArray[np.float64]


@dataclass(frozen=True)
class SumOfGossipClientModels:
    """The sum of the models of one group of gossip clients, from which evaluation computes the mean of all models."""

    total: Vector


PublishedByNode = Mapping[int, ModelsSentToNeighbors]
_ModelWithMoments = tuple[npt.NDArray[Any], npt.NDArray[Any], npt.NDArray[Any]]


@dataclass
class _DelayedNeighborModel:
    """A gossip neighbor's model that arrives with a delay. `uses` counts the averages that will still include it."""

    model: Models
    means: npt.NDArray[np.float64]
    variances: npt.NDArray[np.float64]
    uses: int


@dataclass(frozen=True)
class _RoundRollbackState:
    """The state of some gossip clients before they trained in `round`, kept so that the round can be undone."""

    round: int
    indices: Ids
    models: Models
    optimizer_state: Models | float
    completed_rounds: Ids
    variances: npt.NDArray[np.float64]


class GossipNode:
    """A group of gossip clients (a node), each with its own model. Client i belongs to node i mod num_nodes."""

    def __init__(
        self,
        index: int,
        trainer: Trainer,
        plan: GossipSettings,
        evaluator: Evaluator,
        faults: FaultInjector | None = None,
        timeout_s: float | None = None,
    ) -> None:
        self.index, self.trainer, self.settings, self.evaluator = index, trainer, plan, evaluator
        self.faults, self.timeout_s = faults, timeout_s
        self.clients = np.arange(index, plan.num_clients, plan.num_nodes)
        self.tensors = ParameterTensorSlices.from_layout(trainer.layout, plan.tensors)
        self._measures_variance = plan.restores_variance or plan.reports_variance
        self._reset_client_models()

    def _reset_client_models(self) -> None:
        """Reset the gossip clients' models and optimizer states to their values before round 1."""
        if self.settings.has_common_start:
            self.models: Models = np.tile(self.trainer.create_initial_model(), (len(self.clients), 1))
        else:
            self.models = np.stack([self.trainer.create_initial_model(int(client)) for client in self.clients])
        self.optimizer_state: Models | None = None
        self.completed_rounds = np.zeros(len(self.clients), np.int64)
        self.inbox: dict[tuple[int, int], _DelayedNeighborModel] = {}
        self.moments = self._compute_tensor_moments(self.models)
        self._stale = np.zeros(len(self.clients), bool)
        self._undo_record: _RoundRollbackState | None = None

    def _compute_tensor_moments(self, models: Models) -> TensorMeansAndVariances:
        if self._measures_variance:
            return compute_tensor_means_and_variances(models, self.tensors)
        zeros = np.zeros((len(models), len(self.tensors.slices)))
        return TensorMeansAndVariances(zeros, zeros.copy())

    def _find_local_client_indices(self, clients: Ids) -> Ids:
        return clients // self.settings.num_nodes

    def train(self, round: int, clients: Ids) -> tuple[dict[str, Any], Ids, ModelsSentToNeighbors]:
        """Train some gossip clients for one round, each from its own model.

        Return a report for the main process, the IDs of the clients that succeeded, and their trained models.
        """
        indices = self._find_local_client_indices(clients)
        starts, optimizer_state = (
            self.models[indices],
            None if self.optimizer_state is None else self.optimizer_state[indices],
        )
        measured = self.moments.variances[indices]
        self._undo_record = _RoundRollbackState(
            round, indices, starts, 0.0 if optimizer_state is None else optimizer_state, self.completed_rounds, measured
        )
        delivered: list[Ids] = [np.zeros(0, np.int64)]

        def store_lane(lane: LaneResult) -> None:
            rows = self._find_local_client_indices(lane.clients)
            self.models[rows, : lane.deltas.shape[1]] += lane.deltas
            if lane.buffers is not None:
                self.models[rows, lane.deltas.shape[1] :] = lane.buffers
            if lane.optimizer_state is not None:
                if self.optimizer_state is None:
                    self.optimizer_state = np.zeros((len(self.models), lane.optimizer_state.shape[1]), np.float32)
                self.optimizer_state[rows] = lane.optimizer_state
            completed_rounds[rows] += 1
            delivered.append(lane.clients)

        completed_rounds = self.completed_rounds.copy()  # Update a copy, so that a retried lane draws the same batches.
        outcome = UpdateValidatingTrainer(
            self.trainer,
            self.faults,
            starts,
            clients,
            round,
            optimizer_state,
            timeout_s=self.timeout_s,
            build_adjustments=self._build_training_adjustments
            if self.trainer.resumes_data_order_across_rounds
            else None,
        ).run(store_lane)
        self.completed_rounds = completed_rounds
        succeeded = np.concatenate(delivered)
        rows = self._find_local_client_indices(succeeded)
        report: dict[str, Any] = {
            "statistics": outcome.statistics,
            "failures": [[f.client, f.kind, f.text] for f in outcome.failures],
        }
        variances_before = self.moments.variances[rows]
        trained_models = self.models if len(rows) == len(self.models) else self.models[rows]
        fresh = self._compute_tensor_moments(trained_models)
        self.moments.means[rows], self.moments.variances[rows] = fresh.means, fresh.variances
        self._stale[rows] = False
        if self.settings.reports_variance:
            report["variance_before"] = variances_before.sum(axis=0).tolist()
            report["variance_trained"] = fresh.variances.sum(axis=0).tolist()
        return report, succeeded, ModelsSentToNeighbors(succeeded, trained_models, fresh.means, fresh.variances)

    def _build_training_adjustments(self, clients: Ids) -> TrainingAdjustments:
        """Return local training options that hold the number of rounds that each gossip client has completed.

        With the option `client.carry_batches`, a client needs this number to resume its shuffled data where it stopped.
        """
        return TrainingAdjustments(completed_rounds=self.completed_rounds[self._find_local_client_indices(clients)])

    def merge(
        self, round: int, rows: SparseMixingMatrix, delayed: tuple[Ids, Ids], published: PublishedByNode
    ) -> dict[str, Any]:
        """Replace each receiving client's model with a weighted average of its own and its neighbors' models.

        Return a report with the number of clients and, if they are measured, the variances of the tensors.

        Parameters
        ----------
        rows : for each receiving client, the models to average and their weights.
        delayed : the IDs of the clients whose new models arrive late, and how many later averages need each model.
        published : the models trained in this round, by node.
        """
        self._undo_record = None  # From here on, the round cannot be undone.
        self._recompute_tensor_means_and_variances(rows)
        inputs = [self._collect_models_to_average(round, rows, k, published) for k in range(len(rows.clients))]
        out = np.empty((len(inputs), self.tensors.size), np.float32)
        tensors = self.tensors if self._measures_variance else ParameterTensorSlices((), (), self.tensors.size)
        merged = average_neighbor_models(inputs, out, tensors, correct=self.settings.restores_variance)
        self._delete_unneeded_delayed_models(round, rows)
        for sender, uses in zip(*(part.tolist() for part in delayed), strict=True):
            # Copy the rows, because a view would keep all models of the sender's node in memory.
            model, means, variances = (row.copy() for row in self._find_model_sent_this_round(sender, published))
            self.inbox[round, sender] = _DelayedNeighborModel(model, means, variances, uses)
        indices = self._find_local_client_indices(rows.clients)
        layout = self.trainer.layout
        if layout.buffers.local:
            out[:, layout.size :] = self.models[indices, layout.size :]  # Local buffers are not averaged.
        if len(indices) == len(self.models):
            self.models = out
        else:
            self.models = self.models.copy()  # Other nodes may still be reading the published array.
            self.models[indices] = out
        if self._measures_variance:
            self.moments.variances[indices] = merged.variance_after
            self._stale[indices] = True
        return self._report_variances_after_averaging(merged) if self._measures_variance else {"merged": len(inputs)}

    def _recompute_tensor_means_and_variances(self, rows: SparseMixingMatrix) -> None:
        """Recompute the mean and variance of each parameter tensor, for gossip clients whose models were averaged."""
        receivers = self._find_local_client_indices(rows.clients)
        stale = receivers[self._stale[receivers]]
        if self._measures_variance and len(stale):
            fresh = compute_tensor_means_and_variances(self.models[stale], self.tensors)
            self.moments.means[stale], self.moments.variances[stale] = fresh.means, fresh.variances
            self._stale[stale] = False

    def _collect_models_to_average(
        self, round: int, rows: SparseMixingMatrix, k: int, published: PublishedByNode
    ) -> ModelAveragingInputs:
        entries = slice(rows.starts[k], rows.starts[k + 1])
        received = [
            self._find_sender_model(round, int(rows.clients[k]), sender, sent, published)
            for sender, sent in zip(rows.senders[entries].tolist(), rows.sent[entries].tolist(), strict=True)
        ]
        models, means, variances = zip(*received, strict=True)
        return ModelAveragingInputs(
            models, np.array(means), np.array(variances), rows.weights[entries], rows.targets[entries]
        )

    def _find_sender_model(
        self, round: int, client: int, sender: int, sent: int, published: PublishedByNode
    ) -> _ModelWithMoments:
        """Return the model that a gossip client receives from `sender`, with its tensors' means and variances.

        The result is the receiver's own model, a model trained in this round, or an older model that arrives late.
        """
        if sender == client:
            row = sender // self.settings.num_nodes
            return self.models[row], self.moments.means[row], self.moments.variances[row]
        if sent == round:
            return self._find_model_sent_this_round(sender, published)
        waiting = self.inbox[sent, sender]
        return waiting.model, waiting.means, waiting.variances

    def _find_model_sent_this_round(self, sender: int, published: PublishedByNode) -> _ModelWithMoments:
        publication = published[sender % self.settings.num_nodes]
        row = int(np.searchsorted(publication.clients, sender))
        return publication.models[row], publication.means[row], publication.variances[row]

    def _delete_unneeded_delayed_models(self, round: int, rows: SparseMixingMatrix) -> None:
        """Delete the stored copies of delayed neighbor models that no client needs any more."""
        used = (rows.sent != round) & (rows.senders != rows.receivers)
        for key in zip(rows.sent[used].tolist(), rows.senders[used].tolist(), strict=True):
            self.inbox[key].uses -= 1
            if self.inbox[key].uses == 0:
                del self.inbox[key]

    def _report_variances_after_averaging(self, merged: AveragingVarianceStatistics) -> dict[str, Any]:
        return {
            "merged": len(merged.variance_after),
            "variance_merged": merged.variance_after.sum(axis=0).tolist(),
            "factor": merged.factors.sum(axis=0).tolist(),
            "factor_max": merged.factors.max(axis=0, initial=0.0).tolist(),
            "vanished": merged.vanished.sum(axis=0).tolist(),
        }

    def sum_models(self) -> SumOfGossipClientModels:
        """Return the sum of the models of this node's gossip clients, added in order of client ID."""
        total = np.zeros(self.tensors.size)
        for model in self.models:
            total += model
        return SumOfGossipClientModels(total)

    def evaluate_models(
        self, clients: Ids, published: Mapping[int, SumOfGossipClientModels]
    ) -> tuple[dict[str, Any], dict[str, Vector]]:
        """Evaluate the models of some gossip clients, and measure how far the models are from consensus.

        `published` holds each node's sum of client models, from which the mean of all models is computed.

        Return two dicts. The first has the summed squared distances of this node's models from the mean model. On node
        0, it also has the mean model's metrics. The second has each metric with one value per client.
        """
        mean = np.zeros(self.tensors.size)
        for _, part in sorted(published.items()):
            mean += part.total
        mean /= self.settings.num_clients
        distance = 0.0
        for model in self.models:
            difference = (model - mean)[: self.trainer.layout.size]  # Buffers do not count toward the distance.
            distance += float(np.einsum("i,i->", difference, difference))
        scores = [self.evaluator.evaluate(self.models[row]) for row in self._find_local_client_indices(clients)]
        report: dict[str, Any] = {"distance": distance}
        if self.index == 0:
            report["mean"] = self.evaluator.evaluate(mean.astype(np.float32))
        names = scores[0].keys() if scores else ()
        return report, {name: np.array([score[name] for score in scores]) for name in names}

    def commit_or_roll_back(self, round: int) -> None:
        """Undo the gossip clients' latest training if it belongs to a round after `round`. Otherwise, make it final."""
        undo, self._undo_record = self._undo_record, None
        if undo is None or undo.round <= round:
            return
        self.models[undo.indices], self.completed_rounds = undo.models, undo.completed_rounds
        self.moments.variances[undo.indices], self._stale[undo.indices] = undo.variances, True
        if self.optimizer_state is not None:
            self.optimizer_state[undo.indices] = undo.optimizer_state

    def export_models(self, round: int) -> tuple[Ids, Models]:
        """Return the IDs of this node's gossip clients and their models after `round`, one row per client."""
        self.commit_or_roll_back(round)
        return self.clients, self.models

    def save(self, folder: Path, round: int) -> None:
        """Write the clients' models, optimizer states and delayed messages after `round` into a checkpoint folder."""
        self.commit_or_roll_back(round)
        arrays: dict[str, npt.NDArray[Any]] = {"models": self.models, "variances": self.moments.variances}
        if self.optimizer_state is not None:
            arrays["velocity"] = self.optimizer_state  # Existing checkpoints use this key for the optimizer state.
        if self.trainer.resumes_data_order_across_rounds:
            arrays["taken"] = self.completed_rounds
        if self.inbox:
            arrays["waiting"] = np.array([(*key, item.uses) for key, item in sorted(self.inbox.items())], np.int64)
            for name in ("model", "means", "variances"):
                arrays[f"waiting.{name}"] = np.stack([getattr(item, name) for _, item in sorted(self.inbox.items())])
        save_arrays(folder / f"node-{self.index}.npz", arrays)

    def restore(self, folder: Path | None, round: int) -> None:
        """Load the gossip clients' state from a checkpoint folder. Without a folder, reset it to before round 1."""
        self._reset_client_models()
        if folder is None:
            return
        with np.load(folder / f"node-{self.index}.npz", allow_pickle=False) as arrays:
            self.models = arrays["models"]
            self.optimizer_state = arrays.get("velocity")
            self.completed_rounds = arrays.get("taken", self.completed_rounds)
            # Use the saved variances. After a merge they equal the target, and recomputing them would round
            # differently.
            self.moments = TensorMeansAndVariances(self._compute_tensor_moments(self.models).means, arrays["variances"])
            self._stale[:] = True
            if "waiting" in arrays:
                models, means, variances = (arrays[f"waiting.{name}"] for name in ("model", "means", "variances"))
                for row, (sent, sender, uses) in enumerate(arrays["waiting"].tolist()):
                    self.inbox[sent, sender] = _DelayedNeighborModel(models[row], means[row], variances[row], uses)
