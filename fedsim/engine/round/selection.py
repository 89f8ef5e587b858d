"""Run `participation.select` in the round loop: ask an adaptive selector, and keep the cohorts."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.contracts import Ids
from fedsim.core.draw import Draw
from fedsim.engine.branch.point import join_cohorts
from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.metrics.tenths import by_tenth
from fedsim.participation.processes.schedule import CohortListReplayProcess
from fedsim.participation.schedules.file import write_schedule
from fedsim.participation.selection_round import Feedback, SelectionRound
from fedsim.participation.selector import (
    Selector,
    find_unasked_selectors,
    get_adaptive_selector,
    is_asked,
    run_observe,
    run_select,
)
from fedsim.participation.traces.nesting import choose_ranking, find_dropouts, list_dropout_traces
from fedsim.pipeline.reports import read_reports
from fedsim.plugins.extension_point import PluginConfig
from fedsim.server.base import RoundResult
from fedsim.server.client_queries import RunningClients

log = logging.getLogger("fedsim")

END_OF_ROUND = -1


@dataclass(frozen=True)
class SelectionState:
    """An adaptive selector's state, and all cohorts so far in one array, each followed by `END_OF_ROUND`."""

    selector: Any
    cohorts: Ids


class RunSelection(RoundFeature):
    """The selection of one run. Without an adaptive selector, it has no state and only counts the places."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        self.loop = loop
        self.experiment = loop.experiment
        self.environment = loop.environment
        self.strategy = loop.strategy if isinstance(loop, ServerLoop) else None
        self._counts_places = self.strategy is not None and self.experiment.availability is not None
        self._round: SelectionRound | None = None
        self._selector = get_adaptive_selector(self.experiment.scenario.participation)
        self._places = np.zeros(self.experiment.population.num_clients, np.int64)
        self._log = np.zeros(0, np.int64)
        self._rates = None
        if (availability := self.experiment.availability) is not None:
            self._rates = choose_ranking(availability, availability.probabilities)

    def _find_holder(self, state: RunState[Any]) -> Any:
        """Return the object with the field `selection`. The checkpoints of a server keep it in the progress."""
        return state if self.strategy is None else state.progress

    def start(self, state: RunState[Any]) -> None:
        if self._selector is not None:
            initial = self._selector.start(len(self._places))
            self._find_holder(state).selection = SelectionState(initial, np.zeros(0, np.int64))

    def restore(self, state: RunState[Any]) -> None:
        if (selection := self._find_holder(state).selection) is not None:
            self._log = selection.cohorts.copy()
            self._places = np.bincount(self._log[self._log != END_OF_ROUND], minlength=len(self._places))
        elif self._counts_places:
            self._places = np.zeros_like(self._places)
            process = join_cohorts(self.experiment.branch, self.experiment.process)
            for number in range(1, state.progress.round + 1):
                self._places[process.cohort(number)] += 1

    def before_round(self, round: int) -> None:
        if self._selector is not None and (state := self._find_holder(self.loop.state).selection) is not None:
            self.loop.call_and_record_duration("choose_s", self._choose, self._selector, state, round)

    def _choose(self, selector: Selector, state: SelectionState, round: int) -> None:
        """Let an adaptive selector choose, and tell the environment and the strategy."""
        scenario = self.experiment.scenario
        population = self.experiment.population
        present = self.experiment.process.cohort(round)
        available, added = self._split_off_attackers(present)
        parts = self.strategy, self.loop.grid, self.environment
        clients = RunningClients(round, *parts, available, population.num_examples, scenario.client.examples_per_step)
        self._round = SelectionRound(round, available.copy(), self._count_invited(selector), scenario.seed, clients)
        if self.strategy is not None:
            self.strategy.draw = None
        chosen, draw = run_select(selector, state.selector, self._round)
        cohort = np.union1d(chosen, added)
        if draw is not None and self.strategy is not None:
            draw = replace(draw, skipped=self._keep_clients_in_time(round, draw.skipped))
            self.strategy.draw = _add_certain_clients(draw, cohort)
        self.environment.set_cohort(round, cohort, present, tuple(clients.questions))

    def _split_off_attackers(self, present: Ids) -> tuple[Ids, Ids]:
        """Return the clients to choose from, and the attackers that always come, which are added to the choice."""
        attackers = self.experiment.population.attackers
        added = np.zeros(0, np.int64) if attackers is None else attackers.always_present
        return np.setdiff1d(present, added), np.intersect1d(present, added)

    def _count_invited(self, selector: Selector) -> int:
        devices = self.experiment.scenario.devices
        return selector.size if devices is None else devices.count_invited_clients(selector.size)

    def _keep_clients_in_time(self, round: int, clients: Ids) -> Ids:
        """Drop those that would have been late or left, since a rule counts a skipped client toward its p_i."""
        clock = self.environment.clock
        traces = list_dropout_traces(self.experiment.process)
        if clock is None:
            return clients[~find_dropouts(traces, round, clients, None)]
        sizes = self.environment.account.predict_bytes(round, clients)
        seconds = clock.compute_completion_seconds(
            round, clients, self.environment.count_gradients(round, clients), *sizes
        )
        return clients[(seconds <= (clock.deadline_s or np.inf)) & ~find_dropouts(traces, round, clients, seconds)]

    def after_step(self, record: AnyRecord) -> None:
        attendance = record.attendance
        outcome = record.outcome
        if self._counts_places:
            self._places[attendance.scheduled] += 1
        if self._selector is None:
            return
        holder = self._find_holder(self.loop.state)
        state = holder.selection
        assert self._round is not None, "`before_round` begins a round"
        available = self._round.available
        selected, replied = (np.intersect1d(ids, available) for ids in (attendance.scheduled, outcome.cohort.clients))
        reports = {}
        if self._selector.reports:
            assert isinstance(outcome, RoundResult), "a selector that needs reports needs a server"
            reports = read_reports(outcome.replies, self._selector.reports, replied)
        for name, values in reports.items():
            if np.isnan(values).any():
                raise ScenarioError(
                    f"participation.select.how: needs each client's {name}, but the training code reports none; "
                    "report it, or choose another selector"
                )
        after = run_observe(self._selector, state.selector, self._round, Feedback(selected, replied, reports))
        holder.selection = SelectionState(after, self._append_to_log(len(state.cohorts), attendance.scheduled))

    def _append_to_log(self, length: int, cohort: Ids) -> Ids:
        # The states are views of one growing array, so that a round does not copy all earlier ones.
        end = length + len(cohort) + 1
        if end > len(self._log):
            self._log = np.resize(self._log, 2 * end)
        self._log[length:end] = *cohort, END_OF_ROUND
        return self._log[:end]

    def before_evaluation(self, round: int) -> dict[str, float]:
        """Return the shares of the places so far, by tenth of the clients' availability."""
        availability = self.experiment.availability
        population = self.experiment.population
        if availability is None or not self._counts_places or not self._places.any():
            return {}
        clients = population.training_clients
        if population.attackers is not None:
            clients = np.setdiff1d(clients, population.attackers.always_present)
        probabilities = None if self._rates is None else self._rates[clients]
        tenths = by_tenth("places", self._places[clients] / self._places.sum(), probabilities, np.sum)
        return {"never_selected": float((self._places[clients] == 0).sum()), **tenths}

    def describe_clients(self) -> dict[str, Any]:
        """Return each client's share of the places so far."""
        if not self._counts_places:
            return {}
        return {"place_share": self._places / max(self._places.sum(), 1)}

    def finish(self) -> None:
        """Warn about a custom selector that has had no effect."""
        process = self.experiment.process
        rounds = range(1, self.loop.last_round + 1)
        unasked = list(find_unasked_selectors(process))
        if (adaptive := self._selector) is not None and isinstance(adaptive, PluginConfig):
            offers = (self._split_off_attackers(process.cohort(round))[0] for round in rounds)
            if not any(is_asked(adaptive, available, self._count_invited(adaptive)) for available in offers):
                unasked.append(adaptive)
        for selector in unasked:
            if rounds and not selector.selects_every_round and isinstance(selector, PluginConfig):
                log.warning(
                    "participation.select: warning: %s was never asked, because all available clients had a place in "
                    "every round; lower `size`, or set `selects_every_round = True` in the class",
                    selector.plugin_ref.text,
                )

    def save_cohorts(self, path: Path) -> None:
        """Write the cohorts of a selector other than `uniform` as a schedule file."""
        state = self._find_holder(self.loop.state).selection
        rounds = self.loop.last_round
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
