"""The client side of gossip: a node whose clients have their own models, publish them, and average them.

Training is that of any `Node`. Optimizer state, such as momentum, stays with each client and is not averaged. All
writes of a round, from pulling, training and averaging, are one transaction of the client store.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.clients.gossip.messages import ModelsSentToNeighbors
from fedsim.clients.gossip.state import (
    MODEL,
    OPTIMIZER,
    PUBLIC_GRADIENT,
    PUBLIC_MODEL,
    VARIANCES,
    GossipSettings,
    Inbox,
    load_inbox,
    load_state_of_old_release,
    save_inbox,
)
from fedsim.clients.kernels import LaneResult
from fedsim.clients.node import CommandResult, Node, PreparedTrainingTask
from fedsim.clients.personal.own_models import build_client_models
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.personal.trainer import find_full_model_trainer
from fedsim.clients.storage_formats import Rows
from fedsim.clients.update_validation import UpdateValidatingTrainer
from fedsim.clients.uplink_compression import UplinkCompressor
from fedsim.core import Task
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.client_hooks import MAX_STEPS, ClientInstructions
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.pipeline.runner import read_with_initial_value
from fedsim.pipeline.sums import ROWS_PER_READ
from fedsim.strategies import gossip
from fedsim.strategies.peers.gradient_tracking import CORRECTION, MEAN_GRADIENT
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix
from fedsim.strategies.peers.model_averaging import (
    AveragingVarianceStatistics,
    ModelAveragingInputs,
    Models,
    ParameterTensorSlices,
    compute_tensor_means_and_variances,
)

PublishedByNode = Mapping[int, ModelsSentToNeighbors]
OWN_MODELS: Parameters = np.zeros(0, np.float32)
"""Stands for the clients' own models where a node expects the server's model."""


@dataclass(frozen=True)
class _Pulled:
    """The arrays of the clients that have pulled. The store returns them only in the next round."""

    clients: Ids
    arrays: Mapping[str, Rows]

    def overwrite(self, name: str, clients: Ids, rows: Rows) -> Rows:
        """Update the stored `rows` of `clients`, which include those that have pulled."""
        if len(self.clients):
            rows[clients.searchsorted(self.clients)] = self.arrays[name]
        return rows


class GossipNode(Node):
    """A node whose clients have their own models. The other arguments are those of `Node`."""

    model_store = MODEL

    def __init__(self, settings: GossipSettings, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.settings = settings
        self.clients = np.arange(self.index, settings.num_clients, settings.num_nodes)
        layout = self.trainer.layout
        self.tensors = ParameterTensorSlices((), (), layout.num_param_and_buffer_elements)
        if settings.restores_variance or settings.reports_variance:
            self.tensors = ParameterTensorSlices.from_layout(layout, settings.tensors)
        self.inbox: Inbox = {}
        self.keeps_optimizer_state = OPTIMIZER in self.store
        self._store_initial_models()

    def _store_initial_models(self) -> None:
        trainer = self.trainer
        whole = find_full_model_trainer(trainer)
        common = whole.create_initial_model() if self.settings.has_common_start else None
        for clients in _split_for_reading(self.clients):
            models = np.stack([whole.create_initial_model(i) if common is None else common for i in clients.tolist()])
            shared = trainer.segments.extract_params_by_role(models, "shared")
            arrays = {
                MODEL: shared,
                PERSONAL_STATE: trainer.segments.extract_params_by_role(models, "private"),
                PUBLIC_MODEL: shared[:, : trainer.layout.size],
                VARIANCES: compute_tensor_means_and_variances(shared, self.tensors).variances,
            }
            self.store.write_arrays(clients, arrays)
        self.store.commit_or_roll_back(0)

    def _read(self, name: str, clients: Ids) -> Rows:
        return np.asarray(read_with_initial_value(self.store, name, clients))

    def run_command(
        self, action: str, values: Mapping[str, Any], arrays: Mapping[str, Any], published: Mapping[int, Any]
    ) -> CommandResult:
        round = values["round"]
        match action:
            case "offer":
                self.store.begin_round(round)
                clients = arrays["clients"]
                return CommandResult({}, publication=self._describe(clients, self._read(MODEL, clients)))
            case "train":
                return self.train_own_models(round, arrays, self._pull(round, arrays, published))
            case "merge":
                rows = SparseMixingMatrix(**{field.name: arrays[field.name] for field in fields(SparseMixingMatrix)})
                report = self.merge(round, rows, arrays["connected"], published)
                self._update_inbox(round, arrays["waiting_rounds"], arrays["waiting_senders"], published)
                return CommandResult(report)
            case "total":
                return CommandResult({}, publication=self.sum_models(round))
        return self.evaluate_models(round, arrays["clients"], published, returns_mean=values["mean"])

    def list_trainings_of_command(
        self, action: str, values: Mapping[str, Any], arrays: Mapping[str, Any], published: Mapping[int, Any]
    ) -> list[UpdateValidatingTrainer]:
        if action != "train":
            return []
        round = values["round"]
        return [self._prepare_own_models(round, arrays, self._pull(round, arrays, published)).delivery]

    def _pull(self, round: int, arrays: Mapping[str, Any], published: PublishedByNode) -> _Pulled:
        """Begin the round, and return the new arrays of the clients that copy a neighbor's model."""
        self.store.begin_round(round)
        clients, layout = arrays["pulling"], self.trainer.layout
        if not len(clients):
            return _Pulled(clients, {})
        models = self._read(MODEL, clients)
        variances = np.empty((len(clients), len(self.tensors.names)))
        shared = slice(layout.size if layout.buffers.local else None)
        for row, sender in enumerate(arrays["reads"].tolist()):
            offer = published[sender % self.settings.num_nodes]
            models[row, shared] = offer.models[offer.row_of[sender], shared]
            variances[row] = offer.variances[offer.row_of[sender]]
        pulled: dict[str, Any] = {MODEL: models, VARIANCES: variances}
        if OPTIMIZER in self.store:
            pulled[OPTIMIZER] = np.zeros((len(clients), self.store.memories[OPTIMIZER].size), np.float32)
        return _Pulled(clients, pulled)

    def _prepare_own_models(self, round: int, arrays: Mapping[str, Any], pulled: _Pulled) -> PreparedTrainingTask:
        clients = arrays["clients"]
        models = pulled.overwrite(MODEL, clients, self.store.read(MODEL, clients)[1])
        task = Task(round, models, clients, {})
        if "max_steps" in arrays:
            task = replace(task, instructions=ClientInstructions(per_client={MAX_STEPS: arrays["max_steps"]}))
        started = self.begin_task(task)
        if OPTIMIZER in self.store and self.store.memories[OPTIMIZER].num_clients:
            started.delivery.optimizer_state = pulled.overwrite(OPTIMIZER, clients, self._read(OPTIMIZER, clients))
        return started

    def train_own_models(self, round: int, arrays: Mapping[str, Any], pulled: _Pulled) -> CommandResult:
        """Train clients from their own models, and publish the messages of those that succeed."""
        store, size = self.store, self.trainer.layout.size
        clients = arrays["clients"]
        started = self._prepare_own_models(round, arrays, pulled)
        # A client that fails keeps what it has pulled.
        store.write_arrays(pulled.clients, pulled.arrays)
        models = started.task.params
        gradients = np.zeros((len(clients), size if self.settings.tracks_gradients else 0), np.float32)
        succeeded = np.zeros(len(clients), bool)

        def deliver(lane: LaneResult, vectors: Mapping[str, Rows]) -> None:
            rows = _as_slice_if_adjacent(clients.searchsorted(lane.clients))
            models[rows, :size] += vectors[DELTA]
            if lane.buffers is not None:
                models[rows, size:] = lane.buffers
            if self.settings.tracks_gradients:
                gradients[rows] = vectors[MEAN_GRADIENT]
            if lane.optimizer_state is not None:
                store.write_arrays(lane.clients, {OPTIMIZER: lane.optimizer_state})
            succeeded[rows] = True

        outcome = started.run(deliver)
        kept = slice(None) if succeeded.all() else succeeded
        sent = self._encode(round, self._describe(clients[kept], np.asarray(models)[kept]), gradients[kept])
        report: dict[str, Any] = {
            "statistics": outcome.statistics,
            "failures": [[f.client, f.kind, f.text] for f in outcome.failures],
        }
        if VARIANCES in store:
            before = pulled.overwrite(VARIANCES, clients, self._read(VARIANCES, clients))
            report["variance_before"] = before[kept].sum(axis=0).tolist()
            report["variance_trained"] = sent.variances.sum(axis=0).tolist()
        return CommandResult(report, {"clients": sent.clients}, sent)

    def _describe(self, clients: Ids, models: Models) -> ModelsSentToNeighbors:
        moments = compute_tensor_means_and_variances(models, self.tensors)
        return ModelsSentToNeighbors(clients, models, moments.means, moments.variances)

    def _encode(self, round: int, sent: ModelsSentToNeighbors, gradients: Models) -> ModelsSentToNeighbors:
        """Add what the neighbors decode. `merge` stores it only for the clients that turn out to have a neighbor."""
        settings, size = self.settings, self.trainer.layout.size
        if settings.compression is not None:
            compressor = UplinkCompressor(settings.compression, {}, self.trainer.get_learning_rate, round)

            def advance(name: str, rows: Models) -> Models:
                return compressor.compress_and_decode(name, sent.clients, rows, self._read(name, sent.clients))

            copies = np.concatenate([advance(PUBLIC_MODEL, sent.models[:, :size]), sent.models[:, size:]], axis=1)
            sent = replace(sent, copies=copies)
            gradients = advance(PUBLIC_GRADIENT, gradients) if settings.tracks_gradients else gradients
        return replace(sent, gradients=gradients) if settings.tracks_gradients else sent

    def merge(self, round: int, rows: SparseMixingMatrix, connected: Ids, published: PublishedByNode) -> dict[str, Any]:
        """Average the clients' models with their neighbors', store them, and return a report on the variances.

        Parameters
        ----------
        rows : for each receiving client, the models to average and their weights.
        connected : the clients that have a live edge.
        published : the messages of this round, by node.
        """
        store, layout = self.store, self.trainer.layout
        trained = published.get(self.index)
        if trained is None:
            store.begin_round(round)
            trained = self._describe(self.clients[:0], self._read(MODEL, self.clients[:0]))
        resting = trained
        if not np.array_equal(trained.clients, rows.clients):
            alone = np.flatnonzero(~np.isin(trained.clients, rows.clients))
            unmixed: dict[str, Any] = {MODEL: trained.models[alone], VARIANCES: trained.variances[alone]}
            store.write_arrays(trained.clients[alone], unmixed)
            # In asynchronous gossip, a client can average without having trained.
            idle = rows.clients[~np.isin(rows.clients, trained.clients)]
            resting = self._describe(idle, self._read(MODEL, idle))
        self._store_public_copies(trained, connected)

        def find(client: int, sender: int, sent: int) -> tuple[ModelsSentToNeighbors, int]:
            if sender == client:
                source = trained if client in trained.row_of else resting
            else:
                source = published[sender % self.settings.num_nodes] if sent == round else self.inbox[sent, sender]
            return source, source.row_of[sender]

        out = np.empty((len(rows.clients), self.tensors.size), np.float32)
        messages = list(map(find, rows.receivers.tolist(), rows.senders.tolist(), rows.sent.tolist()))
        own = [find(client, client, round) for client in rows.clients.tolist()]
        entries = [slice(*ends) for ends in zip(rows.starts[:-1].tolist(), rows.starts[1:].tolist(), strict=True)]
        inputs = [
            _collect_models(messages[part], mine, rows.weights[part], rows.targets[part])
            for part, mine in zip(entries, own, strict=True)
        ]
        merged = gossip.merge(inputs, out, self.tensors, correct=self.settings.restores_variance)
        if layout.buffers.local:
            for model, (source, row) in zip(out, own, strict=True):
                model[layout.size :] = source.models[row, layout.size :]
        arrays: dict[str, Any] = {MODEL: out, VARIANCES: merged.variance_after}
        if self.settings.tracks_gradients:
            arrays[CORRECTION] = corrections = self._read(CORRECTION, rows.clients)
            for correction, part, mine in zip(corrections, entries, own, strict=True):
                correction += _mix_gradient_differences(messages[part], mine, rows.weights[part])
        store.write_arrays(rows.clients, arrays)
        return self._report_variances(merged)

    def _store_public_copies(self, trained: ModelsSentToNeighbors, connected: Ids) -> None:
        if trained.copies is None:
            return
        rows = trained.clients.searchsorted(connected)
        arrays = {PUBLIC_MODEL: trained.copies[rows, : self.trainer.layout.size]}
        if trained.gradients is not None:
            arrays[PUBLIC_GRADIENT] = trained.gradients[rows]
        self.store.write_arrays(connected, arrays)

    def _update_inbox(self, round: int, sent: Ids, senders: Ids, published: PublishedByNode) -> None:
        """Keep the models that waited before this round or wait after it, so that the round can be repeated."""
        nodes = self.settings.num_nodes
        self.inbox = {
            (when, sender): self.inbox[when, sender] if when < round else published[sender % nodes].copy_message(sender)
            for when, sender in set(zip(sent.tolist(), senders.tolist(), strict=True))
        }

    def _report_variances(self, merged: AveragingVarianceStatistics) -> dict[str, Any]:
        if not (self.settings.restores_variance or self.settings.reports_variance):
            return {"merged": len(merged.variance_after)}
        return {
            "merged": len(merged.variance_after),
            "variance_merged": merged.variance_after.sum(axis=0).tolist(),
            "factor": merged.factors.sum(axis=0).tolist(),
            "factor_max": merged.factors.max(axis=0, initial=0.0).tolist(),
            "vanished": merged.vanished.sum(axis=0).tolist(),
        }

    def read_models(self, round: int, clients: Ids) -> Models:
        """Return the clients' whole models after `round`, with their private tensors."""
        self.store.commit_or_roll_back(round)
        return np.asarray(self.trainer.build_client_models(self.store.read(MODEL, clients)[1], clients)[0])

    def sum_models(self, round: int) -> Vector:
        """Return the weighted sum of the clients' whole models, added in order of client ID."""
        total = np.zeros(self.trainer.segments.full_layout.num_param_and_buffer_elements)
        weights = self.settings.mean_weights
        for clients in _split_for_reading(self.clients):
            for weight, model in zip(weights[clients], self.read_models(round, clients), strict=True):
                total += model if weight == 1 else weight * model.astype(np.float64)
        return total

    def evaluate_models(
        self, round: int, sampled: Ids, totals: Mapping[int, Vector], *, returns_mean: bool
    ) -> CommandResult:
        """Score the sampled clients' models, and sum the squared distances of all from the mean model.

        `totals` holds each node's `sum_models`. Node 0 also scores the mean model.
        """
        evaluator = self.evaluator
        mean = np.zeros_like(totals[0])
        for _, total in sorted(totals.items()):
            mean += total
        mean /= self.settings.mean_weights.sum()
        # Private tensors and buffers do not count toward the distance.
        size = self.trainer.layout.size
        center = self.trainer.segments.extract_params_by_role(mean, "shared")[:size]
        distance = 0.0
        for clients in _split_for_reading(self.clients):
            for model in self._read(MODEL, clients):
                difference = model[:size] - center
                distance += float(np.einsum("i,i->", difference, difference))
        scores = [
            evaluator.evaluate(model)
            for clients in _split_for_reading(sampled)
            for model in np.array(build_client_models(self, OWN_MODELS, clients, round)[0])
        ]
        report: dict[str, Any] = {"distance": distance}
        arrays = {name: np.array([score[name] for score in scores]) for name in (scores[0] if scores else ())}
        if self.index == 0:
            report["mean"] = evaluator.evaluate(mean.astype(np.float32))
            arrays |= {"mean model": mean.astype(np.float32)} if returns_mean else {}
        return CommandResult(report, arrays | {"evaluated clients": sampled})

    def save(self, folder: Path, round: int) -> None:
        super().save(folder, round)
        save_inbox(folder, self.index, {key: message for key, message in self.inbox.items() if key[0] <= round})

    def restore(self, folder: Path | None, round: int) -> None:
        self.inbox = {} if folder is None else load_inbox(folder, self.index)
        old = None if folder is None else load_state_of_old_release(folder, self.index)
        super().restore(folder if old is None else None, round)
        if old is not None:
            self.store.write_arrays(self.clients, old)
            self.store.commit_or_roll_back(round)
        elif folder is None:
            self._store_initial_models()


_Message = tuple[ModelsSentToNeighbors, int]


def _collect_models(messages: list[_Message], own: _Message, weights: Vector, targets: Vector) -> ModelAveragingInputs:
    source, row = own
    return ModelAveragingInputs(
        [sent.decoded[k] for sent, k in messages],
        np.array([sent.means[k] for sent, k in messages]),
        np.array([sent.variances[k] for sent, k in messages]),
        weights,
        targets,
        None if source.copies is None else (source.models[row], source.copies[row]),
    )


def _mix_gradient_differences(messages: list[_Message], own: _Message, weights: Vector) -> Vector:
    """Return sum_j m_ij (z_j - z_i)."""
    gradients = np.array([sent.gradients[k] for sent, k in (own, *messages) if sent.gradients is not None], np.float64)
    total: Vector = np.einsum("i,ij->j", weights, gradients[1:] - gradients[0])
    return total


def _split_for_reading(clients: Ids) -> list[Ids]:
    return [clients[first : first + ROWS_PER_READ] for first in range(0, len(clients), ROWS_PER_READ)]


def _as_slice_if_adjacent(rows: Ids) -> Ids | slice:
    """Return ascending row numbers as a slice if possible, which updates rows without copying them."""
    return slice(int(rows[0]), int(rows[-1]) + 1) if rows[-1] - rows[0] == len(rows) - 1 else rows
