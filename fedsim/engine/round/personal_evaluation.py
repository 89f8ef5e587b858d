"""Evaluate the clients' personal models on the workers that hold them, and warn if this is not possible."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedsim.clients.client_evaluation import select_client_test_data
from fedsim.core import Cohort
from fedsim.engine.experiment.client_evaluation import PersonalScores, ServerModels
from fedsim.engine.round.feature import RoundFeature
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.metrics.events import Notice
from fedsim.metrics.missing_tenths import describe_missing_tenths
from fedsim.server.base import ServerState

INCOMPLETE_MODEL_WARNING = (
    "the global model has no trained values for the private parameters, so {} use their initial values"
)


class PersonalEvaluation(RoundFeature):
    """Asks the nodes to evaluate their clients' personal models between two rounds."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        self.loop = loop
        self.experiment = loop.experiment
        self._warned = False

    def score_clients(self, round: int, models: ServerModels) -> PersonalScores | None:
        server = self.loop.progress.server if isinstance(self.loop, ServerLoop) else None
        if round == 0:
            self.warn_about_missing_test_examples()
            if server is not None and (text := self.explain_missing_private_parameters()):
                self.loop.emit(Notice(run=self.loop.run_id, round=0, kind="evaluation", text=text))
        per_client = self.experiment.client_evaluation
        work = self.experiment.scenario.client.work
        if per_client is None:
            return None
        may_warn = (
            self.experiment.custom_local_training is not None
            and not per_client.has_personal_models
            and not self._warned
        )
        if not (per_client.has_personal_models or per_client.evaluates_last_trained or may_warn):
            return None
        clients = per_client.evaluator.clients
        count = self.loop.grid.num_nodes
        scores = PersonalScores(np.zeros(len(clients), bool), *np.full((2, len(clients)), np.nan))
        # Remote calls carry only plain values, so the nodes rebuild the settings of fine-tuning.
        tuning = per_client.evaluator.fine_tuning
        lr = 0.0 if tuning is None else tuning.lr
        epochs = self.experiment.scenario.personal_epochs
        settings = round, per_client.has_personal_models, epochs, lr, self._get_shared_arrays(server, round)
        for params, members in models:
            uses = np.ones(len(clients), bool) if members is None else np.isin(clients, members)
            positions = {node: np.flatnonzero(uses & (clients % count == node)) for node in range(count)}
            calls = {node: (params, clients[indices], *settings) for node, indices in positions.items() if len(indices)}
            for node, answer in self.loop.grid.call_nodes("evaluate_clients", calls).items():
                for name, values in answer.items():
                    getattr(scores, name)[positions[node]] = values
        if may_warn and scores.has_state.any():
            self._warned = True
            self.loop.warn(
                "unscored_state",
                f"evaluate.clients scores the global model, although client.work ({work.name}) keeps state for each "
                "client. If the state is part of the client's model, add a method personalize(module, state) that "
                "applies it.",
            )
        return scores

    def _get_shared_arrays(self, server: ServerState | None, round: int) -> dict[str, Any]:
        """Return what a personalization method's own rule would send next."""
        method = self.experiment.scenario.personal
        if server is None or method is None or not method.has_own_rule:
            return {}
        cohort = Cohort(round + 1, np.zeros(0, np.int64))
        return dict(self.experiment.rule.build_instructions(server.rule, cohort).to_float32().shared)

    def warn_about_missing_test_examples(self) -> None:
        """Warn if clients are left out for lack of test examples."""
        if self.experiment.client_evaluation is None:
            return
        tests = select_client_test_data(self.experiment.data)
        if tests is not None and (missing := int((tests.num_examples == 0).sum())):
            text = f"{missing:,} of {len(tests.num_examples):,} clients have no test example and are not scored"
            self.loop.warn("unscored_clients", f"evaluate.clients: {text}")
        if tenths := describe_missing_tenths("client", self.experiment.client_evaluation.description, {}):
            self.loop.warn("unscored_tenths", f"evaluate.clients: tenths without a score (1 is the rarest): {tenths}")

    def explain_missing_private_parameters(self) -> str | None:
        """Return a note that the global model lacks the private parameters. If nothing else is scored, warn instead."""
        experiment = self.experiment
        if experiment.task is None or not experiment.trainer.segments.private_names:
            return None
        if experiment.client_evaluation is None:
            fact = INCOMPLETE_MODEL_WARNING.format("the metrics test_*")
            remedy = "set `evaluate: {clients: all}` to evaluate the personal models (personal_*)"
            self.loop.warn("incomplete_model", f"{fact}; {remedy}")
            return None
        return f"{INCOMPLETE_MODEL_WARNING.format('test_* and client_*')}; personal_* uses each client's own model"
