"""Ask the nodes to evaluate their clients' own models, and warn where only the global model can be evaluated."""

from __future__ import annotations

import logging
from dataclasses import dataclass

import numpy as np

from fedsim.backends.grid import NodeGrid
from fedsim.engine.experiment.client_evaluation import Models, NodeScores
from fedsim.engine.experiment.components import Experiment

log = logging.getLogger(__name__)

INCOMPLETE = "the global model has no trained values for the private parameters, so {} use their initial values"


@dataclass
class PersonalEvaluation:
    """Collects the results of the evaluations that need the clients' state. They run between two rounds."""

    experiment: Experiment
    grid: NodeGrid
    _warned: bool = False

    def collect(self, models: Models, round: int) -> NodeScores | None:
        """Return the nodes' scores after a round, or None if the run needs none. `models` are the server's."""
        per_client, work = self.experiment.judge, self.experiment.scenario.client.work
        if per_client is None:
            return None
        unwarned = self.experiment.foreign is not None and not per_client.has_own_models and not self._warned
        if not (per_client.has_own_models or per_client.last_seen or unwarned):
            return None
        clients, count = per_client.clients.clients, self.grid.num_nodes
        found = np.full((3, len(clients)), np.nan)
        for params, members in models:
            uses = np.ones(len(clients), bool) if members is None else np.isin(clients, members)
            places = {node: np.flatnonzero(uses & (clients % count == node)) for node in range(count)}
            settings = round, per_client.has_own_models, self.experiment.scenario.personal_epochs
            calls = {node: (params, clients[place], *settings) for node, place in places.items() if len(place)}
            for node, rows in self.grid.call_nodes("evaluate_clients", calls).items():
                found[:, places[node]] = rows
        scores = NodeScores(found[0] == 1, found[1], found[2])
        if unwarned and scores.has_state.any():
            self._warned = True
            log.warning(
                "evaluate.clients scores the global model, although client.work (%s) keeps state for each client. If "
                "the state is part of the client's model, add a method personalize(module, state) that applies it.",
                work.name,
            )
        return scores

    def explain_global_model(self) -> str | None:
        """Return a notice if the global model lacks private parameters. Warn if only the global model is evaluated."""
        experiment = self.experiment
        if experiment.task is None or not experiment.trainer.segments.private_names:
            return None
        if experiment.judge is None:
            log.warning("%s; set `evaluate: {clients: all}` for personal_*", INCOMPLETE.format("the metrics test_*"))
            return None
        return f"{INCOMPLETE.format('test_* and client_*')}; personal_* uses each client's own model"
