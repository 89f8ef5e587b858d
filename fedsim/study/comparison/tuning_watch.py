"""Follow a comparison's trials as they end, and tell the terminal, the dashboard and a lab's service."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path

from fedsim.analysis.comparison_files import write_tuning_files
from fedsim.analysis.results.methods import add_setting
from fedsim.analysis.results.search_maps import SearchMap, TuningBoard, TuningState, write_board
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.tuning import GridSearchResults
from fedsim.analysis.views.search_map import map_search
from fedsim.core import FedsimError
from fedsim.metrics.config import MetricsConfig
from fedsim.store.missing_rounds import offer_stored_plan
from fedsim.store.service_sink import offer_study_plan
from fedsim.study.execution.run_execution import JobsByIndex, PlannedRun
from fedsim.study.execution.runner import StudyRunner
from fedsim.study.tuning.failures import raise_if_interrupted
from fedsim.study.tuning.searches.space import Point
from fedsim.study.tuning.tuning_runs import Trial, TuningProgress

MAX_SHARE = 0.02
"""The share of a study's time that scoring its trials for display may take. Sending them may take as much."""
ADVANCE_S = 0.5
"""What each may take beyond its share, so that the first trials are shown at once."""


@dataclass(frozen=True)
class WatchedSetting:
    """The searches of one setting, with the methods' `names` by label, and the `folder` for its files."""

    label: str
    names: Mapping[str, str]
    folder: Path
    progress: TuningProgress


class _Allowance:
    """Keeps a repeated task within `MAX_SHARE` of the time. Time saved during a slow trial serves those that follow."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began = time.monotonic()
        self._spent_s = 0.0

    @property
    def has_time(self) -> bool:
        return self._spent_s <= ADVANCE_S + MAX_SHARE * (time.monotonic() - self._began)

    @contextmanager
    def spending(self) -> Iterator[None]:
        began = self._clock()
        yield
        self._spent_s += self._clock() - began


class TuningWatch:
    """Knows the trials of the current batch too, of which a search hears only when all have ended."""

    def __init__(
        self,
        settings: Mapping[str, WatchedSetting],
        runner: StudyRunner,
        metrics: MetricsConfig,
        final_runs: Sequence[PlannedRun],
    ) -> None:
        self._settings = settings
        self._runner = runner
        self._metrics = metrics
        self._final_runs = final_runs
        self._batch: Sequence[tuple[Point, PlannedRun]] = ()
        self._ended: dict[int, Trial] = {}
        self._pending: dict[int, str] = {}
        self._budgets: dict[tuple[str, str], int] = {}
        self._done: Counter[tuple[str, str]] = Counter()
        self._failed: Counter[tuple[str, str]] = Counter()
        self._summaries: dict[str, GridSearchResults | None] = dict.fromkeys(settings)
        self._changed: set[str] = set()
        self._maps: dict[tuple[str, str], SearchMap] = {}
        # On a busy machine, waiting for a core is no cost of scoring.
        self._scoring = _Allowance(time.thread_time)
        self._sending = _Allowance(time.monotonic)

    def begin_batch(self, batch: Sequence[tuple[Point, PlannedRun]]) -> None:
        """Expect the rest of each budget, except of a search that has ended early."""
        self._batch = batch
        self._ended = {}
        self._pending = {}
        runs = {(run.setting, run.entry): run for _, run in batch}
        counts = Counter((run.setting, run.entry) for _, run in batch)
        for setting, watched in self._settings.items():
            grid = watched.progress.grid
            for label in grid.searches:
                method = setting, label
                whole = grid.count_trials(label) * grid.request.num_seeds
                known = self._done[method] + counts[method]
                self._budgets[method] = max(known, whole) if counts[method] else known
        ahead = [run for method, run in runs.items() for _ in range(self._budgets[method] - self._done[method])]
        self._runner.announce([*ahead, *self._final_runs])

    def start(self, finished: Mapping[int, RunResult], jobs: JobsByIndex) -> None:
        """Take note of the batch's runs that had finished before, and of those that will train."""
        is_first = not self._maps
        self._pending = {index: job.folder.name for index, job in jobs.items()}
        for index, outcome in finished.items():
            self._note(index, outcome)
        if jobs:
            self._update(is_news=is_first)

    def record(self, index: int, outcome: RunResult) -> None:
        """Take note of a run that has ended."""
        self._note(index, outcome)
        # The next batch follows at once.
        if self._pending:
            self._update()

    def finish(self, tunings: Mapping[str, GridSearchResults]) -> None:
        """Publish the results by setting, and write their files."""
        self._budgets = {method: self._done[method] for method in self._budgets}
        self._end("finished", tunings)
        self._write_files(tunings, is_interrupted=False)

    @contextmanager
    def noting_interruption(self) -> Iterator[None]:
        """If the block does not end normally, publish the trials so far and write their files."""
        try:
            yield
        except (KeyboardInterrupt, FedsimError):
            # What stopped the study, such as a full disk, may stop this too.
            with suppress(FedsimError, OSError):
                self._end("interrupted", {setting: self._summarize(setting) for setting in self._settings})
                whole = {setting: self._summarize(setting, has_all_runs=True) for setting in self._settings}
                self._write_files(whole, is_interrupted=True)
            raise

    def _end(self, state: TuningState, summaries: Mapping[str, GridSearchResults | None]) -> None:
        has_trained = bool(self._maps)
        self._pending = {}
        self._summaries = dict(summaries)
        self._draw_maps()
        if has_trained:
            self._show(is_news=True)
        self._write(state)
        self._send()

    def _write_files(self, tunings: Mapping[str, GridSearchResults | None], *, is_interrupted: bool) -> None:
        for setting, tuning in tunings.items():
            watched = self._settings[setting]
            trials = (*watched.progress.trials, *self._ended.values())
            # A card draws the trials that only its records have.
            if tuning is not None and tuning.grid_points and any(trial.outcome.curves is None for trial in trials):
                named = replace(tuning, _names=watched.names)
                write_tuning_files(watched.folder, named, is_interrupted=is_interrupted)

    def _summarize(self, setting: str, *, has_all_runs: bool = False) -> GridSearchResults | None:
        """Return the leaders among a setting's trials so far, or None if there is no trial yet.

        A trial of several runs counts only when all of them have ended, unless the result `has_all_runs`.
        """
        progress = self._settings[setting].progress
        groups: dict[tuple[str, Point], list[Trial]] = {}
        for trial in progress.trials:
            groups.setdefault((trial.run.entry, trial.point), []).append(trial)
        known = {id(trial.run) for trial in progress.trials}
        waiting = set()
        for index, (point, run) in enumerate(self._batch):
            place = (run.entry, point)
            if run.setting != setting or id(run) in known:
                continue
            # A point's k-th score stands for its k-th seed.
            if index not in self._ended:
                waiting.add(place)
            elif place not in waiting:
                groups.setdefault(place, []).append(self._ended[index])
        request = progress.grid.request
        if has_all_runs:
            request = replace(request, num_seeds=1)
            trials = [trial for own in groups.values() for trial in own]
        elif request.budget is None and groups:
            # A fixed grid trains seed by seed, and its points are compared on the seeds that all of them have.
            request = replace(request, num_seeds=min(map(len, groups.values())))
            trials = [trial for own in groups.values() for trial in own[: request.num_seeds]]
        else:
            trials = [trial for own in groups.values() for trial in own[: len(own) - len(own) % request.num_seeds]]
        if not trials:
            return None
        so_far = replace(progress, grid=replace(progress.grid, request=request), trials=trials)
        so_far.preload_curves()
        return so_far.summarize()[0]

    def _note(self, index: int, outcome: RunResult) -> None:
        point, run = self._batch[index]
        self._pending.pop(index, None)
        try:
            raise_if_interrupted([run], [outcome])
        except FedsimError:
            # This is no score, and the search will say so.
            return
        self._ended[index] = Trial(point, run, outcome)
        self._changed.add(run.setting)
        if outcome.status != NOT_RUN:
            self._done[run.setting, run.entry] += 1
            self._failed[run.setting, run.entry] += bool(outcome.exit_code)

    def _update(self, *, is_news: bool = False) -> None:
        if self._scoring.has_time:
            if self._changed:
                # The search needs this library anyway, so its import is no cost of watching.
                import_module("pandas")
            with self._scoring.spending():
                self._summaries |= {setting: self._summarize(setting) for setting in self._changed}
                self._changed.clear()
                self._draw_maps()
                self._write("running")
            if self._sending.has_time:
                with self._sending.spending():
                    self._send()
        self._show(is_news=is_news)

    def _draw_maps(self) -> None:
        for setting, label in self._budgets:
            watched = self._settings[setting]
            runs = ((folder, self._batch[index][1]) for index, folder in self._pending.items())
            pending = {folder: run.trial or {} for folder, run in runs if (run.setting, run.entry) == (setting, label)}
            name = add_setting(watched.names[label], watched.label)
            self._maps[setting, label] = map_search(name, self._summaries[setting], label, pending)

    def _list_searches(self) -> tuple[SearchMap, ...]:
        return tuple(
            replace(search, done=self._done[method], budget=self._budgets[method], failed=self._failed[method])
            for method, search in self._maps.items()
        )

    def _show(self, *, is_news: bool) -> None:
        if self._runner.progress is not None:
            self._runner.progress.show_tuning(self._list_searches(), is_news=is_news)

    def _write(self, state: TuningState) -> None:
        folder = self._runner.folder
        write_board(folder, TuningBoard(folder.absolute().name, state, round(time.time(), 1), self._list_searches()))

    def _send(self) -> None:
        folder = self._runner.folder
        if self._metrics.store is not None:
            offer_stored_plan(self._metrics.store, folder)
        if self._metrics.service is not None:
            offer_study_plan(folder, self._metrics.service, self._metrics.token_env)
