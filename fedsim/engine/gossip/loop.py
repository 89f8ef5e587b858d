"""The training loop for decentralized (gossip) training: train locally, exchange models, and average them.

The workers exchange the models directly, so no model passes through the main process.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message

from fedsim.backends.grid import CollectedReplies
from fedsim.core.contracts import Parameters
from fedsim.engine.gossip.metrics import compute_evaluation_metrics, compute_gossip_metrics
from fedsim.engine.round.loop import CompletedRound, RoundLoop
from fedsim.metrics.events import Notice
from fedsim.server.gossip import GossipRoundResult, GossipStrategy, decode_replies
from fedsim.strategies.gossip import GossipState
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix, compute_spectral_gap


@dataclass(frozen=True)
class GossipProgress:
    """The state of a decentralized (gossip) run after a round. The workers save the clients' models separately.

    Attributes
    ----------
    window : the mixing matrices of the latest rounds, from which the spectral gap metric is computed.
    """

    round: int
    gossip: GossipState
    window: tuple[SparseMixingMatrix, ...]  # Before round 1, these are placeholders with empty rows.
    virtual_s: float = 0.0


@dataclass(kw_only=True)
class GossipLoop(RoundLoop[GossipProgress, GossipRoundResult]):
    """The training loop without a server: in each round, clients train their own models and average with neighbors."""

    strategy: GossipStrategy
    mean_is_finite: bool = True

    def create_initial_progress(self) -> GossipProgress:
        """Return the state of a gossip run before round 1."""
        return GossipProgress(
            0, self.strategy.initialize_state(), (SparseMixingMatrix.empty(),) * self.strategy.rule.spectral_window
        )

    def restore_strategy_state(self, progress: GossipProgress) -> None:
        """Give the gossip strategy its saved state: the undelivered messages and when each client trains next."""
        self.strategy.state = progress.gossip

    def choose_participants(self, round: int) -> Sequence[Message]:
        """Choose the available clients that train in this round, and build the messages for their nodes."""
        return list(self.strategy.configure_train(round, ArrayRecord(), ConfigRecord(), self.grid))

    def step(self, round: int, replies: CollectedReplies) -> CompletedRound[GossipRoundResult]:
        """Finish a gossip round: each client that has trained averages its model with the models of its neighbors."""
        strategy, train_seconds = self.strategy, replies.host_seconds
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

    def update_state_after_round(self, round: int, completed: CompletedRound[GossipRoundResult]) -> dict[str, float]:
        """Update the state of the gossip run after a round, and return the round's metrics."""
        assert self.strategy.state is not None
        before, outcome, arrivals = self.progress, completed.outcome, completed.attendance.arrivals
        self._progress = GossipProgress(
            round,
            self.strategy.state,
            (*before.window[1:], outcome.exchange.rows),
            before.virtual_s + (arrivals.seconds if arrivals is not None else 0.0),
        )
        plan = self.experiment.gossip_settings
        assert plan is not None
        values = compute_gossip_metrics(outcome, completed.attendance, self.experiment.trainer.layout, plan)
        if arrivals is not None:
            values["virtual_s"] = self.progress.virtual_s
        if values.get("num_degenerate"):
            text = "variance correction was skipped for averages with zero variance (such as the mean of A and -A)"
            self.emit(Notice(run=self.run_id, round=round, kind="degenerate", text=text))
        return {**values, **self.compute_round_timings(completed.host_seconds)}

    def is_model_finite(self) -> bool:
        """Return whether the mean of all clients' models was free of NaN and infinity at the latest evaluation."""
        return self.mean_is_finite

    def evaluate(self, round: int) -> None:
        """Evaluate the clients' own models and the mean of all models on the workers, and report the metrics."""
        start = perf_counter()
        strategy = self.strategy
        self._exchange_messages(strategy.configure_evaluate(round, ArrayRecord(), ConfigRecord(), self.grid))
        replies = decode_replies(self._exchange_messages(strategy.configure_evaluate_models(round, self.grid)))
        values = compute_evaluation_metrics(replies, self.experiment.population.num_clients)
        # In the first rounds, the window still starts with empty rows.
        window = self.progress.window[-round:] if round else ()
        if window:
            values["spectral_gap"] = compute_spectral_gap(window, self.experiment.population.num_clients)
        self.mean_is_finite = bool(np.isfinite(values["consensus_distance"]))
        self.report_evaluation(round, values, perf_counter() - start)

    def _exchange_messages(self, messages: Iterable[Message]) -> Sequence[Message]:
        return list(self.grid.send_and_receive(list(messages)))

    def collect_final_models(self) -> tuple[dict[str, npt.NDArray[Any]], Parameters]:
        """Fetch the final models of all clients of a gossip run from the workers.

        Returns
        -------
        arrays : the content of the result file params.npz. It has each tensor of the mean model, and an array named
            "nodes" with all clients' models.
        models : all clients' models, one per row. The run's summary reports their checksum as `params_sha256`.
        """
        count, layout = self.experiment.population.num_clients, self.experiment.trainer.layout
        nodes = np.empty((count, layout.num_param_and_buffer_elements), np.float32)  # (N, d + b)
        arguments = dict.fromkeys(range(self.grid.num_nodes), (self.progress.round,))
        for clients, models in self.grid.call_nodes("export_models", arguments).values():
            nodes[clients] = models
        mean = np.add.reduce(nodes, axis=0, dtype=np.float64) / count
        return {"nodes": nodes, **self.experiment.trainer.to_state_dict(mean.astype(np.float32))}, nodes
