"""The client side of gossip: a node whose clients have their own models, publish them, and average them.

Training is that of any `Node`. Optimizer state, such as momentum, stays with each client and is not averaged. All
writes of a round, from pulling, training and averaging, are one transaction of the client store.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, replace
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.clients.evaluation import evaluate_by_class
from fedsim.clients.gossip.arithmetic import Arithmetic, GpuArithmetic
from fedsim.clients.gossip.messages import ClientMerge, ModelsSentToNeighbors, ReceivedModel
from fedsim.clients.gossip.state import (
    MODEL,
    OPTIMIZER,
    PUBLIC_GRADIENT,
    PUBLIC_MODEL,
    VARIANCES,
    GossipSettings,
    Inbox,
    load_inbox,
    save_inbox,
)
from fedsim.clients.gossip.training import OwnModelTraining, Pulled, locate_pulls
from fedsim.clients.node import CommandResult, Node
from fedsim.clients.personal.own_models import build_client_models
from fedsim.clients.personal.state import PERSONAL_STATE
from fedsim.clients.personal.trainer import find_full_model_trainer
from fedsim.clients.storage_formats import Rows
from fedsim.clients.update_validation import UpdateValidatingTrainer
from fedsim.clients.uplink_compression import UplinkCompressor
from fedsim.core.aggregation_requests import sum_statistics_exactly
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.pipeline.runner import read_with_initial_value
from fedsim.pipeline.sums import ROWS_PER_READ
from fedsim.strategies.peers.gradient_tracking import CORRECTION
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix
from fedsim.strategies.peers.model_averaging import (
    AveragingVarianceStatistics,
    Matrix,
    Models,
    ParameterTensorSlices,
    compute_tensor_means_and_variances,
)

PublishedByNode = Mapping[int, ModelsSentToNeighbors]
OWN_MODELS: Parameters = np.zeros(0, np.float32)
"""Stands for the clients' own models where a node expects the server's model."""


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
        self.arithmetic = Arithmetic(self.tensors)
        needs_numpy = settings.compression is not None or settings.average is not None
        if self.device.is_gpu and not needs_numpy:
            self.arithmetic = GpuArithmetic(self.tensors, self.device)
        self.inbox: Inbox = {}
        self.keeps_optimizer_state = OPTIMIZER in self.store
        self._store_initial_models()

    def _store_initial_models(self) -> None:
        trainer = self.trainer
        whole = find_full_model_trainer(trainer)
        common = whole.create_initial_model() if self.settings.has_common_start else None
        for clients in self._split_for_reading(self.clients):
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

    def _split_for_reading(self, clients: Ids) -> list[Ids]:
        # A GPU may have room for only a few models.
        step = 1 if self.device.is_gpu else ROWS_PER_READ
        return [clients[first : first + step] for first in range(0, len(clients), step)]

    def _read(self, name: str, clients: Ids) -> Rows:
        return self.arithmetic.load(read_with_initial_value(self.store, name, clients))

    def run_command(
        self, action: str, values: Mapping[str, Any], arrays: Mapping[str, Any], published: Mapping[int, Any]
    ) -> CommandResult:
        round = values["round"]
        match action:
            case "offer":
                self.store.begin_round(round)
                return CommandResult({}, publication=self._describe_stored(arrays["clients"]))
            case "train":
                return self.train_own_models(round, arrays, self._pull(round, arrays, published))
            case "merge":
                rows = SparseMixingMatrix(**{field.name: arrays[field.name] for field in fields(SparseMixingMatrix)})
                report = self.merge(round, rows, arrays["connected"], published)
                self._update_inbox(round, arrays["waiting_rounds"], arrays["waiting_senders"], published)
                return CommandResult(report)
            case "total":
                return CommandResult({}, publication=self.sum_models(round, arrays["counted"]))
        return self.evaluate_models(round, arrays["clients"], arrays["counted"], published, returns_mean=values["mean"])

    def list_trainings_of_command(
        self, action: str, values: Mapping[str, Any], arrays: Mapping[str, Any], published: Mapping[int, Any]
    ) -> list[UpdateValidatingTrainer]:
        if action != "train":
            return []
        round = values["round"]
        pulled = self._pull(round, arrays, published)
        return self._plan_training(round, arrays, pulled).list_trainings()

    def _plan_training(self, round: int, arrays: Mapping[str, Any], pulled: Pulled) -> OwnModelTraining:
        return OwnModelTraining(self, self.arithmetic, self.settings.tracks_gradients, round, arrays, pulled)

    def _pull(self, round: int, arrays: Mapping[str, Any], published: PublishedByNode) -> Pulled:
        """Begin the round, and find the offers that the clients copy."""
        self.store.begin_round(round)
        pulled = {}
        for client, sender in zip(arrays["pulling"].tolist(), arrays["reads"].tolist(), strict=True):
            offer = published[sender % self.settings.num_nodes]
            pulled[client] = offer, offer.row_of[sender]
        return pulled

    def train_own_models(self, round: int, arrays: Mapping[str, Any], pulled: Pulled) -> CommandResult:
        """Train clients from their own or their pulled models, and publish the messages of those that succeed."""
        clients = arrays["clients"]
        trained = self._plan_training(round, arrays, pulled).run()
        pulls = locate_pulls(clients, pulled)
        for row, (offer, k) in pulls.items():
            if not trained.succeeded[row]:
                self._store_pull(clients[row : row + 1], trained.models[row : row + 1], offer.variances[k : k + 1])
        kept = slice(None) if trained.succeeded.all() else trained.succeeded
        sent = self._encode(round, self._describe(clients[kept], trained.models[kept]), trained.gradients[kept])
        report: dict[str, Any] = {
            "statistics": sum_statistics_exactly(outcome.statistics for outcome in trained.outcomes),
            "failures": [[f.client, f.kind, f.text] for outcome in trained.outcomes for f in outcome.failures],
        }
        if VARIANCES in self.store:
            before = read_with_initial_value(self.store, VARIANCES, clients)
            for row, (offer, k) in pulls.items():
                before[row] = offer.variances[k]
            report["variance_before"] = before[kept].sum(axis=0).tolist()
            report["variance_trained"] = sent.variances.sum(axis=0).tolist()
        return CommandResult(report, {"clients": sent.clients, "steps": trained.steps[kept]}, sent)

    def _store_pull(self, clients: Ids, models: Models, variances: Matrix) -> None:
        """Let clients that failed keep what they have pulled. `merge` stores the models of the others."""
        arrays: dict[str, Any] = {MODEL: models, VARIANCES: variances}
        if OPTIMIZER in self.store:
            arrays[OPTIMIZER] = np.zeros((len(clients), self.store.memories[OPTIMIZER].size), np.float32, like=models)
        self.store.write_arrays(clients, arrays)

    def _describe(self, clients: Ids, models: Models) -> ModelsSentToNeighbors:
        moments = self.arithmetic.measure(models)
        return ModelsSentToNeighbors(clients, models, moments.means, moments.variances)

    def _describe_stored(self, clients: Ids) -> ModelsSentToNeighbors:
        models = self.arithmetic.allocate(len(clients), self.tensors.size)
        for rows in self.tensors.split_for_cache(len(clients)):
            models[rows] = self._read(MODEL, clients[rows])
        return self._describe(clients, models)

    def _encode(self, round: int, sent: ModelsSentToNeighbors, gradients: Models) -> ModelsSentToNeighbors:
        """Add what the neighbors decode. `merge` stores it only for the clients that turn out to have a neighbor."""
        settings = self.settings
        size = self.trainer.layout.size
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
        store = self.store
        trained = published.get(self.index)
        if trained is None:
            store.begin_round(round)
            trained = self._describe_stored(self.clients[:0])
        resting = trained
        if not np.array_equal(trained.clients, rows.clients):
            for alone in self._split_for_reading(np.flatnonzero(~np.isin(trained.clients, rows.clients))):
                unmixed: dict[str, Any] = {MODEL: trained.models[alone], VARIANCES: trained.variances[alone]}
                store.write_arrays(trained.clients[alone], unmixed)
            # In asynchronous gossip, a client can average without having trained.
            idle = rows.clients[~np.isin(rows.clients, trained.clients)]
            resting = self._describe_stored(idle)
        self._store_public_copies(trained, connected)

        @cache
        def find(sender: int, sent: int) -> ReceivedModel:
            if sent != round:
                source = self.inbox[sent, sender]
            else:
                source = resting if sender in resting.row_of else published[sender % self.settings.num_nodes]
            return ReceivedModel.read(source, sender, self.arithmetic.receive)

        messages = list(map(find, rows.senders.tolist(), rows.sent.tolist()))
        entries = [slice(*ends) for ends in pairwise(rows.starts.tolist())]
        merges = [
            ClientMerge(client, find(client, round), messages[part], rows.weights[part], rows.targets[part])
            for client, part in zip(rows.clients.tolist(), entries, strict=True)
        ]
        found = AveragingVarianceStatistics.allocate(len(merges), len(self.tensors.names))
        blocks = self.tensors.split_for_cache(len(merges))
        if isinstance(self.arithmetic, GpuArithmetic):
            step = self.arithmetic.limit_rows(self.trainer.clients_per_call)
            blocks = [slice(first, first + step) for first in range(0, len(merges), step)]
        for block in blocks:
            found.set_rows(block, self._merge_and_store(round, rows.clients[block], merges[block]))
        variances: dict[str, Any] = {VARIANCES: found.variance_after}
        store.write_arrays(rows.clients, variances)
        return self._report_variances(found)

    def _merge_and_store(self, round: int, clients: Ids, merges: Sequence[ClientMerge]) -> AveragingVarianceStatistics:
        settings = self.settings
        layout = self.trainer.layout
        inputs = [one.collect_models(settings.average, layout.size, settings.seed, round) for one in merges]
        models, found = self.arithmetic.merge(inputs, correct=settings.restores_variance)
        if layout.buffers.local:
            for model, one in zip(models, merges, strict=True):
                model[layout.size :] = one.own.model[layout.size :]
        arrays = {MODEL: models}
        if settings.tracks_gradients:
            arrays[CORRECTION] = self._read(CORRECTION, clients)
            for correction, one in zip(arrays[CORRECTION], merges, strict=True):
                correction += one.mix_gradient_differences(self.arithmetic.load)
        self.store.write_arrays(clients, arrays)
        return found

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
        models = np.empty((len(clients), self.trainer.segments.full_layout.num_param_and_buffer_elements), np.float32)
        for row, model in enumerate(self._iterate_whole_models(round, clients)):
            models[row] = np.asarray(model)
        return models

    def _iterate_whole_models(self, round: int, clients: Ids) -> Iterator[Parameters]:
        self.store.commit_or_roll_back(round)
        for some in self._split_for_reading(clients):
            yield from self.arithmetic.load(self.trainer.build_client_models(self.store.read(MODEL, some)[1], some)[0])

    def sum_models(self, round: int, counted: Ids) -> Vector:
        """Return the weighted sum of the whole models of this node's counted clients, added in order of client ID."""
        total = self.arithmetic.create_sum(self.trainer.segments.full_layout.num_param_and_buffer_elements)
        clients = np.intersect1d(self.clients, counted)
        weights = self.settings.mean_weights[clients]
        for model, weight in zip(self._iterate_whole_models(round, clients), weights.tolist(), strict=True):
            total += model if weight == 1 else weight * model.astype(np.float64)
        return self.arithmetic.keep(total)

    def evaluate_models(
        self, round: int, sampled: Ids, counted: Ids, totals: Mapping[int, Vector], *, returns_mean: bool
    ) -> CommandResult:
        """Score the sampled clients' models, and sum the squared distances of the counted ones from the mean model.

        `totals` holds each node's `sum_models`. Node 0 also scores the mean model.
        """
        evaluator = self.evaluator
        arithmetic = self.arithmetic
        mean = arithmetic.create_sum(len(totals[0]))
        for _, total in sorted(totals.items()):
            mean += total
        mean /= self.settings.mean_weights[counted].sum()
        # Private tensors and buffers do not count toward the distance.
        size = self.trainer.layout.size
        center = self.trainer.segments.extract_params_by_role(mean, "shared")[:size]
        distance = 0.0
        for clients in self._split_for_reading(np.intersect1d(self.clients, counted)):
            for model in self._read(MODEL, clients):
                distance += arithmetic.sum_squares(model[:size] - center)
        scores = [
            evaluator.evaluate(model)
            for clients in self._split_for_reading(sampled)
            for model in arithmetic.load(build_client_models(self, OWN_MODELS, clients, round)[0]).copy()
        ]
        report: dict[str, Any] = {"distance": distance}
        arrays = {name: np.array([score[name] for score in scores]) for name in (scores[0] if scores else ())}
        if self.index == 0:
            report["mean"], counts = evaluate_by_class(evaluator, mean.astype(np.float32))
            if counts is not None:
                arrays["class counts"] = counts
            arrays |= {"mean model": np.asarray(mean.astype(np.float32))} if returns_mean else {}
        return CommandResult(report, arrays | {"evaluated clients": sampled})

    def save(self, folder: Path, round: int) -> None:
        super().save(folder, round)
        save_inbox(folder, self.index, {key: message for key, message in self.inbox.items() if key[0] <= round})

    def restore(self, folder: Path | None, round: int) -> None:
        self.inbox = {} if folder is None else load_inbox(folder, self.index)
        super().restore(folder, round)
        if folder is None:
            self._store_initial_models()
