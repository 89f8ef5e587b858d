"""The training loop without a server: train locally, exchange models, and average them.

The workers exchange the models directly. Only `evaluate.clients` and evaluation hooks bring the mean model here.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message

from fedsim.backends.grid import CollectedReplies
from fedsim.clients.gossip.node import OWN_MODELS
from fedsim.clients.gossip.state import GossipSettings
from fedsim.clients.personal.trainer import find_full_model_trainer
from fedsim.core.codec import VALUE_BYTES
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.rng import Mask
from fedsim.engine.gossip.metrics import build_node_vectors, compute_evaluation_metrics, compute_gossip_metrics
from fedsim.engine.gossip.traffic import (
    MOMENT_BYTES,
    WEIGHT_BYTES,
    MessageCounts,
    MessageSizes,
    compute_round_seconds,
    count_bytes,
)
from fedsim.engine.round.loop import CompletedRound, Evaluation, RoundLoop
from fedsim.engine.round.plugin_metrics import REPLACEABLE, PluginMetrics
from fedsim.metrics.events import Notice
from fedsim.metrics.measured.gossip import ISOLATED_FRACTION, OBJECTIVE_TV
from fedsim.participation.departures import Departures, find_last_rounds
from fedsim.participation.simulator import RoundAttendance
from fedsim.server.gossip import GossipRoundResult, GossipStrategy, decode_replies
from fedsim.strategies.gossip import GossipState, find_graph
from fedsim.strategies.peers.isolation import compute_isolated_fraction
from fedsim.strategies.peers.mean_model import mark_trained, select_counted
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix, compute_spectral_gap
from fedsim.strategies.peers.model_averaging import Matrix, ParameterTensorSlices


@dataclass(frozen=True)
class GossipProgress:
    """The state of a decentralized (gossip) run after a round. The workers save the clients' models separately.

    Attributes
    ----------
    window : the mixing matrices of the latest rounds, from which the spectral gap metric is computed.
    messages : the counts of compressed messages, if their size depends on them.
    last_seen : (N,) the last round in which each client trained, if `evaluate.clients` is set.
    isolated_sum, training_rounds : the sum of `isolated_fraction`, and the number of rounds that have one.
    has_trained : (N,) whether each client has trained, after round 1.
    work : (N, N) whose work is in each model, if the shares are followed. `ReportBias` updates it in place.
    """

    round: int
    gossip: GossipState
    window: tuple[SparseMixingMatrix, ...]  # Before round 1, these are placeholders with empty rows.
    virtual_s: float = 0.0
    messages: MessageCounts | None = None
    last_seen: Ids | None = None
    isolated_sum: float = 0.0
    training_rounds: int = 0
    has_trained: Mask | None = None
    work: Matrix | None = None


@dataclass(kw_only=True)
class GossipLoop(RoundLoop[GossipProgress, GossipRoundResult]):
    """The training loop without a server: in each round, clients train their own models and average with neighbors."""

    strategy: GossipStrategy
    mean_is_finite: bool = True

    def __post_init__(self) -> None:
        self.strategy.limit_steps = self.environment.limit_steps
        self.environment.peer_message_bytes = self._sizes.usual
        if self.strategy.rule.asynchronous is not None:
            self.strategy.last_rounds = find_last_rounds(self.experiment.process)

    @cached_property
    def _departures(self) -> Departures:
        return Departures(self.experiment.process)

    def find_active(self) -> Mask | None:
        """Return the clients that have trained and have not left for good, if that is known."""
        has_trained = self.progress.has_trained
        return None if has_trained is None else has_trained & ~self._departures.find_departed(self.progress.round)

    def find_counted(self) -> Mask:
        """Return the clients whose models count in the mean model."""
        return select_counted(self.strategy.rule, self.find_active(), self._settings.weights)

    @cached_property
    def _settings(self) -> GossipSettings:
        settings = self.experiment.gossip_settings
        assert settings is not None
        return settings

    @cached_property
    def _tensors(self) -> ParameterTensorSlices:
        return ParameterTensorSlices.from_layout(self.experiment.trainer.layout, self._settings.tensors)

    @cached_property
    def _sizes(self) -> MessageSizes:
        account = self.environment.account
        settings = self._settings
        size = account.layout.size
        vectors = 2 if settings.tracks_gradients else 1
        moments = MOMENT_BYTES * len(self._tensors.names) * settings.restores_variance
        weight = WEIGHT_BYTES if self.strategy.rule.balance == "intervals" else 0
        return MessageSizes(
            whole=vectors * VALUE_BYTES * size,
            compressed=vectors * int(account.count_compressed_bytes(np.array([size]))[0]),
            fixed=account.layout.buffers.nbytes + moments + weight,
        )

    @cached_property
    def plugin_metrics(self) -> PluginMetrics:
        return PluginMetrics(self.csv, (), lambda: self.latest_results, REPLACEABLE | {OBJECTIVE_TV})

    def create_initial_progress(self) -> GossipProgress:
        count = self._settings.num_clients
        return GossipProgress(
            0,
            self.strategy.initialize_state(),
            (SparseMixingMatrix.empty(),) * self.strategy.rule.spectral_window,
            messages=MessageCounts.create(count) if self._sizes.depend_on_history else None,
            last_seen=None if self.experiment.client_evaluation is None else np.zeros(count, np.int64),
        )

    def restore_strategy_state(self, progress: GossipProgress) -> None:
        self.strategy.state = progress.gossip

    def choose_participants(self, round: int) -> Sequence[Message]:
        return list(self.strategy.configure_train(round, ArrayRecord(), ConfigRecord(), self.grid))

    def step(self, round: int, replies: CollectedReplies) -> CompletedRound[GossipRoundResult]:
        """Finish a gossip round: each client that has trained averages its model with the models of its neighbors."""
        strategy = self.strategy
        train_seconds = replies.host_seconds
        failures = self.call_and_record_duration("step_s", strategy.receive_train_replies, round, replies.replies)
        self.check_client_failures(round, failures)
        messages = self.call_and_record_duration(
            "step_s", lambda: list(strategy.configure_neighbor_averaging(round, self.grid))
        )
        sent = self.call_and_record_duration("send_s", self.grid.send_training_tasks, messages)
        merged = self.call_and_record_duration("collect_s", self.grid.collect, sent)
        outcome = self.call_and_record_duration("step_s", strategy.step, round, merged.replies)
        merge_seconds = merged.host_seconds
        host_seconds = {
            host: train_seconds.get(host, 0.0) + merge_seconds.get(host, 0.0)
            for host in {**train_seconds, **merge_seconds}
        }
        return CompletedRound(self.environment.compute_round_attendance(round), outcome, host_seconds)

    def list_started_clients(self, attendance: RoundAttendance, outcome: GossipRoundResult) -> Ids:
        """Leave out the available clients that were not due to train."""
        return np.union1d(outcome.invited.clients, np.setdiff1d(attendance.scheduled, attendance.participants))

    def advance(
        self, round: int, completed: CompletedRound[GossipRoundResult]
    ) -> tuple[GossipProgress, dict[str, float]]:
        assert self.strategy.state is not None
        before = self.progress
        outcome = completed.outcome
        attendance = completed.attendance
        exchange = outcome.exchange
        trained = outcome.cohort.clients
        sent, received, messages = count_bytes(self._sizes, before.messages, exchange)
        self.uploads = np.flatnonzero(sent), sent[sent > 0]
        seconds = compute_round_seconds(self.environment, attendance, trained, exchange, self._sizes, sent, received)
        last_seen = None
        if before.last_seen is not None:
            last_seen = before.last_seen.copy()
            last_seen[trained] = round
        isolated = compute_isolated_fraction(exchange, trained) if len(trained) else 0.0
        progress = GossipProgress(
            round=round,
            gossip=self.strategy.state,
            window=(*before.window[1:], exchange.rows),
            virtual_s=before.virtual_s + seconds,
            messages=messages,
            last_seen=last_seen,
            isolated_sum=before.isolated_sum + isolated,
            training_rounds=before.training_rounds + bool(len(trained)),
            has_trained=mark_trained(before.has_trained, trained, round, self._settings.num_clients),
            work=before.work,
        )
        values = compute_gossip_metrics(outcome, attendance, self._tensors, float(sent.sum()), float(received.sum()))
        if len(trained):
            values |= self.plugin_metrics.drop_replaced({ISOLATED_FRACTION: isolated})
        if attendance.arrivals is not None:
            values["virtual_s"] = progress.virtual_s
            self.simulated_s = seconds
        if values.get("num_degenerate"):
            text = "variance correction was skipped for averages with zero variance (such as the mean of A and -A)"
            self.emit(Notice(run=self.run_id, round=round, kind="degenerate", text=text))
        return progress, values

    def is_model_finite(self) -> bool:
        """Return whether the mean of all clients' models was free of NaN and infinity at the latest evaluation."""
        return self.mean_is_finite

    def evaluate(self, round: int) -> Evaluation:
        """Evaluate the clients' own models and the mean of all models on the workers."""
        start = perf_counter()
        strategy = self.strategy
        experiment = self.experiment
        count = self._settings.num_clients
        per_client = experiment.client_evaluation
        needs_mean = per_client is not None or bool(experiment.evaluation_hooks)
        strategy.counted = np.flatnonzero(self.find_counted())
        self._exchange_messages(strategy.configure_evaluate(round, ArrayRecord(), ConfigRecord(), self.grid))
        requests = strategy.configure_evaluate_models(round, self.grid, fetch_mean=needs_mean)
        replies = decode_replies(self._exchange_messages(requests))
        values = compute_evaluation_metrics(replies, len(strategy.counted))
        present = self.progress.gossip.sampled_among
        present = np.zeros(0, np.int64) if present is None else present
        graph = find_graph(strategy.rule, strategy.environment_info, max(1, round), present)
        vectors = {**build_node_vectors(replies, graph)}
        # In the first rounds, the window still starts with empty rows.
        window = self.progress.window[-round:] if round else ()
        if window and np.isfinite(gap := compute_spectral_gap(window, count)):
            values["spectral_gap"] = gap
        self.mean_is_finite = bool(np.isfinite(values["consensus_distance"]))
        mean = np.array(replies[0].arrays.get("mean model", ()), np.float32)
        if experiment.evaluation_hooks:
            values |= self._run_evaluation_hooks(round, mean)
        if per_client is not None:
            own = self.score_clients(round, [(OWN_MODELS, None)])
            statistics, scores = per_client.evaluate([(mean, None)], round, None, self.progress.last_seen, own)
            values |= statistics
            vectors |= scores.to_named_arrays()
        return Evaluation(values, perf_counter() - start, vectors, class_counts=replies[0].arrays.get("class counts"))

    def _run_evaluation_hooks(self, round: int, mean: Parameters) -> dict[str, float]:
        experiment = self.experiment
        # Unlike a server's model, the mean model has trained private tensors.
        experiment.server_model.private_source = mean
        shared = experiment.trainer.segments.extract_params_by_role(mean, "shared")
        server = experiment.create_server_context(round, shared)
        return self.plugin_metrics.run_hooks(experiment.evaluation_hooks, server, experiment.data.test)

    def _exchange_messages(self, messages: Iterable[Message]) -> Sequence[Message]:
        return list(self.grid.send_and_receive(list(messages)))

    def collect_final_models(self) -> tuple[dict[str, npt.NDArray[Any]], Parameters]:
        """Return the mean model's tensors with the array "nodes" of all clients' models, and that array alone."""
        trainer = self.experiment.trainer
        weights = self._settings.mean_weights
        num_nodes = self.grid.num_nodes
        nodes = np.empty((len(weights), trainer.segments.full_layout.num_param_and_buffer_elements), np.float32)
        calls = {node: (self.progress.round, np.arange(node, len(weights), num_nodes)) for node in range(num_nodes)}
        for node, models in self.grid.call_nodes("read_models", calls).items():
            nodes[node::num_nodes] = models
        mean = np.zeros(nodes.shape[1])
        counted = np.flatnonzero(self.find_counted())
        for client in counted:
            mean += weights[client] * nodes[client].astype(np.float64)
        mean /= weights[counted].sum()
        return {"nodes": nodes, **find_full_model_trainer(trainer).to_state_dict(mean.astype(np.float32))}, nodes
