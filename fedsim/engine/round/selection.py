"""Run `participation.select` in the rounds of a server: ask an adaptive selector, and keep the cohorts."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids
from fedsim.core.draw import Draw
from fedsim.engine.round.feature import RoundFeature, RoundRecord, RunState
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.metrics.tenths import by_tenth
from fedsim.participation.processes.schedule import CohortListReplayProcess
from fedsim.participation.schedules.file import write_schedule
from fedsim.participation.selection_round import Feedback, SelectionRound
from fedsim.participation.selector import Selector, get_adaptive_selector, run_observe, run_select
from fedsim.pipeline.reports import read_reports
from fedsim.server.client_queries import RunningClients

END_OF_ROUND = -1


@dataclass(frozen=True)
class SelectionState:
    """An adaptive selector's state, and all cohorts so far in one array, each followed by `END_OF_ROUND`."""

    selector: Any
    cohorts: Ids


class RunSelection(RoundFeature):
    """The selection of one run. Without an adaptive selector, it has no state and only counts the places."""

    def __init__(self, loop: ServerLoop) -> None:
        self.loop = loop
        self.experiment, self.environment, self.strategy = loop.experiment, loop.environment, loop.strategy
        self._round: SelectionRound | None = None
        self._selector = get_adaptive_selector(self.experiment.scenario.participation)
        self._places = np.zeros(self.experiment.population.num_clients, np.int64)
        self._log = np.zeros(0, np.int64)

    def start(self, state: RunState[Any]) -> None:
        if self._selector is not None:
            state.progress.selection = SelectionState(self._selector.start(len(self._places)), np.zeros(0, np.int64))

    def restore(self, state: RunState[Any]) -> None:
        if state.progress.selection is not None:
            self._log = state.progress.selection.cohorts.copy()
            self._places = np.bincount(self._log[self._log != END_OF_ROUND], minlength=len(self._places))
        elif self.experiment.availability is not None:
            self._places = np.zeros_like(self._places)
            for number in range(1, state.progress.round + 1):
                self._places[self.experiment.process.cohort(number)] += 1

    def before_round(self, round: int) -> None:
        if self._selector is not None and (state := self.loop.progress.selection) is not None:
            self.loop.call_and_record_duration("choose_s", self._choose, self._selector, state, round)

    def _choose(self, selector: Selector, state: SelectionState, round: int) -> None:
        """Let an adaptive selector choose, and tell the environment and the strategy."""
        scenario, population = self.experiment.scenario, self.experiment.population
        # Attackers that always come are added to the selector's choice.
        added = np.zeros(0, np.int64) if population.attackers is None else population.attackers.always_present
        present = self.experiment.process.cohort(round)
        available, added = np.setdiff1d(present, added), np.intersect1d(present, added)
        parts = self.strategy, self.loop.grid, self.environment
        clients = RunningClients(round, *parts, available, population.num_examples, scenario.client.examples_per_step)
        size = selector.size
        if scenario.devices is not None:
            size = scenario.devices.count_invited_clients(size)
        self._round = SelectionRound(round, available.copy(), size, scenario.seed, clients)
        self.strategy.draw = None
        chosen, draw = run_select(selector, state.selector, self._round)
        cohort = np.union1d(chosen, added)
        if draw is not None:
            draw = replace(draw, skipped=self._keep_clients_in_time(round, draw.skipped))
            self.strategy.draw = _add_certain_clients(draw, cohort)
        self.environment.set_cohort(round, cohort, present, tuple(clients.questions))

    def _keep_clients_in_time(self, round: int, clients: Ids) -> Ids:
        """Drop those that would have missed the deadline, since a rule counts a skipped client toward its p_i."""
        clock = self.environment.clock
        if clock is None or clock.deadline_s is None:
            return clients
        sizes = self.environment.account.predict_bytes(round, clients)
        seconds = clock.compute_completion_seconds(
            round, clients, self.environment.count_gradients(round, clients), *sizes
        )
        return clients[seconds <= clock.deadline_s]

    def after_step(self, record: RoundRecord) -> None:
        state, attendance, outcome = record.before.selection, record.attendance, record.outcome
        if self.experiment.availability is not None:
            self._places[attendance.scheduled] += 1
        if self._selector is None or state is None:
            return
        assert self._round is not None, "`before_round` begins a round"
        available = self._round.available
        selected, replied = (np.intersect1d(ids, available) for ids in (attendance.scheduled, outcome.cohort.clients))
        reports = read_reports(outcome.replies, self._selector.reports, replied)
        for name in (name for name, values in reports.items() if np.isnan(values).any()):
            raise ScenarioError(
                f"participation.select.how: needs each client's {name}, but the training code reports none; "
                "report it, or choose another selector"
            )
        after = run_observe(self._selector, state.selector, self._round, Feedback(selected, replied, reports))
        self.loop.progress.selection = SelectionState(
            after, self._append_to_log(len(state.cohorts), attendance.scheduled)
        )

    def _append_to_log(self, length: int, cohort: Ids) -> Ids:
        # The states are views of one growing array, so that a round does not copy all earlier ones.
        end = length + len(cohort) + 1
        if end > len(self._log):
            self._log = np.resize(self._log, 2 * end)
        self._log[length:end] = *cohort, END_OF_ROUND
        return self._log[:end]

    def before_evaluation(self, round: int) -> dict[str, float]:
        """Return the shares of the places so far, by tenth of the clients' availability."""
        availability, population = self.experiment.availability, self.experiment.population
        if availability is None or not self._places.any():
            return {}
        clients = population.training_clients
        if population.attackers is not None:
            clients = np.setdiff1d(clients, population.attackers.always_present)
        probabilities = None if availability.probabilities is None else availability.probabilities[clients]
        tenths = by_tenth("places", self._places[clients] / self._places.sum(), probabilities, np.sum)
        return {"never_selected": float((self._places[clients] == 0).sum()), **tenths}

    def describe_clients(self) -> dict[str, Any]:
        """Return each client's share of the places so far."""
        if self.experiment.availability is None:
            return {}
        return {"place_share": self._places / max(self._places.sum(), 1)}

    def save_cohorts(self, path: Path) -> None:
        """Write the cohorts of a selector other than `uniform` as a schedule file."""
        state, rounds = self.loop.progress.selection, self.loop.last_round
        if not rounds or not isinstance(self.experiment.scenario.participation.select, Selector):
            return
        process = self.experiment.process
        if state is not None:
            ends = np.flatnonzero(state.cohorts == END_OF_ROUND)
            cohorts = tuple(part[:-1] for part in np.split(state.cohorts, ends + 1)[:-1])
            process = CohortListReplayProcess(process.num_clients, cohorts)
        write_schedule(path, process, rounds)


def _add_certain_clients(draw: Draw, cohort: Ids) -> Draw:
    chances = np.ones(len(cohort))
    chances[cohort.searchsorted(draw.clients)] = draw.chances
    return replace(draw, clients=cohort, chances=chances)
