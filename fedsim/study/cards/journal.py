"""Decide which of a card's runs are trained, read from a record or left out, and record those that end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from fedsim.analysis.cards.records import RECORDS_FILE, RecordKey, RunRecord, append_record, read_records
from fedsim.analysis.run_result import NOT_RUN, SUCCESS_STATUSES, RunResult
from fedsim.core import ScenarioError
from fedsim.core.wording import count_noun, pluralize
from fedsim.metrics.passwords import hide_passwords
from fedsim.metrics.sinks.console import format_duration
from fedsim.run_folder.discovery import TUNING_FOLDER
from fedsim.scenario.card import Card
from fedsim.scenario.error_messages import did_you_mean
from fedsim.scenario.serialization import dump
from fedsim.scenario.tuning import SEARCHES
from fedsim.study.cards.progress import Progress
from fedsim.study.cards.provenance import DataHashes, describe_run, hash_protocol
from fedsim.study.execution.run_execution import ExecutableRun, PlannedRun, SequentialScenarioRunner
from fedsim.study.execution.stored_runs import find_outdated_runs
from fedsim.system.signals import get_stop_signals
from fedsim.system.versions import read_commit

TUNING = "tuning"
"""Stands in `--only` like a seed. Since trials always run, it selects them alone."""


@dataclass(frozen=True)
class Part:
    """The entries, settings and seeds that `--only` selects."""

    entries: set[str]
    settings: set[str]
    seeds: set[str]

    @classmethod
    def parse(cls, only: Sequence[str], runs: Sequence[PlannedRun]) -> Part:
        """Sort names into the three kinds. A kind that is not named is selected whole."""
        entries = [run.entry for run in runs]
        settings = [run.setting for run in runs]
        seeds = [f"seed={run.scenario.seed}" for run in runs if run.trial is None]
        if any(run.trial is not None for run in runs) and TUNING not in (*entries, *settings):
            seeds.append(TUNING)
        known = dict.fromkeys(filter(None, [*entries, *settings, *seeds]))
        for name in only:
            if name not in known:
                choices = f"{did_you_mean(name, known)}; choose from {', '.join(map(repr, known))}"
                raise ScenarioError(f"--only: {name!r} is no entry, setting or seed of this card{choices}")
        return cls(*({*kind} & {*only} or {*kind} for kind in (entries, settings, seeds)))

    def __contains__(self, run: PlannedRun) -> bool:
        has_seed = run.trial is not None or f"seed={run.scenario.seed}" in self.seeds
        return has_seed and run.entry in self.entries and run.setting in self.settings


def find_recorded_search(files: Iterable[Path]) -> str | None:
    """Return the search whose trials are in files of records, if fedsim has it."""
    names = (record.summary.get("search") for file in files for record in read_records(file).values())
    return next((name for name in names if name in SEARCHES), None)


class CardJournal:
    """The `Journal` of `fedsim reproduce`. Every finished run is recorded in the output folder, and in `file`.

    `used` collects the records of the runs in the results, and `recalled` the compared runs that a record replaced.
    A trial's record names the `search`, so that the card continues with it in any folder.
    """

    def __init__(self, card: Card, part: Part, folder: Path, file: Path | None, report: Callable[[str], None]) -> None:
        self.card = card
        self.part = part
        self.report = report
        self.data_hashes = DataHashes()
        self.progress = Progress(report, 0)
        self.search: str | None = None
        self.used: dict[RecordKey, RunRecord] = {}
        self.recalled: list[tuple[PlannedRun, RunResult]] = []
        self._loader = SequentialScenarioRunner(get_stop_signals())
        self._commit = read_commit()
        self._files = {path: read_records(path) for path in (folder / RECORDS_FILE, file) if path is not None}
        self._quotable = {} if file is None else dict(self._files[file])
        outdated = {*find_outdated_runs(folder).values(), *find_outdated_runs(folder / TUNING_FOLDER).values()}
        own = self._files[folder / RECORDS_FILE].items()
        self._own = {key: record for key, record in own if record.summary["run"] not in outdated}
        self._files[folder / RECORDS_FILE] = self._own
        self._file = file
        self._shipped: dict[RecordKey, RunRecord] = {}

    def read_shipped(self, file: Path) -> None:
        """Let the records that come with a card replace its runs."""
        self._shipped = read_records(file)
        self._quotable = self._shipped | self._quotable

    def look_up(self, run: PlannedRun) -> RunResult | None:
        """Return a run's recorded result, if there is one."""
        if not (self._quotable or self._own):
            return None
        key = self._identify(run)
        record = self._quotable.get(key) or self._own.get(key)
        return None if record is None else record.as_result(Path())

    def explain_quoting(self, runs: Sequence[PlannedRun]) -> None:
        """Say how many of the baselines' runs the shipped records replace, and why not the others."""
        shipped = self._shipped
        data = {(record.setting, record.entry, record.seed): record.data for record in shipped.values()}
        reasons = Counter[str]()
        runs = [run for run in runs if run in self.part]
        for run in self._list_missing(runs, shipped):
            place = run.setting, run.entry, run.scenario.seed
            if place not in data:
                reasons["no results are shipped for them"] += 1
            elif data[place] != self.data_hashes.compute(run.scenario, run.scenario.seed):
                reasons["the data's hash differs from that of the shipped results"] += 1
            else:
                reasons["the protocol differs from that of the shipped results"] += 1
        if quoted := len(runs) - reasons.total():
            self.report(f"reusing {count_noun(quoted, 'run')} of the baselines from the shipped results")
        for reason, count in reasons.items():
            self.report(
                f"training {count_noun(count, 'run')} of the baselines, unless they have finished here: {reason}"
            )

    def explain_unused_records(self, runs: Sequence[PlannedRun]) -> None:
        """Say how many records in `file` are of other runs than the card's."""
        if self._file is None or not (records := self._files[self._file]):
            return
        protocols = set(map(hash_protocol, runs))
        if count := sum(record.protocol not in protocols for record in records.values()):
            self.report(
                f"{self._file}: {count} of its {count_noun(len(records), 'run')} have another protocol or seed; "
                "they stay in the file, but are not used"
            )

    def announce(
        self,
        runs: Sequence[PlannedRun],
        round_s: float,
        measured_s: Mapping[str, float],
        cores: int,
        *,
        overwrite: bool,
    ) -> None:
        """Report the expected time, given the seconds of a round on one core: the card's average, and by entry."""
        selected = [run for run in runs if run in self.part]
        missing = self._list_missing(selected, {} if overwrite else self._quotable | self._own)
        rounds = sum(run.scenario.rounds for run in missing)
        self.progress = Progress(self.report, rounds)
        cores = max(1, min(cores, len(missing)))
        seconds = sum(run.scenario.rounds * measured_s.get(run.entry, round_s) for run in missing)
        expected = f"about {format_duration(seconds / cores)} on {cores} {pluralize('core', cores)}"
        self.report(f"expected time: {expected}, to train {len(missing)} of {count_noun(len(runs), 'run')}")
        if any(run.entry not in measured_s for run in missing):
            self.report("that is the card's average; a slower method or machine can take several times as long")
        elif missing:
            self.report("that follows from a trial of two rounds on this machine; later rounds may be slower")

    def sum_seconds(self) -> float:
        """Return the training time of the runs in the results, without those that came with the card."""
        return sum(record.seconds for key, record in self.used.items() if record != self._shipped.get(key))

    def recall(self, run: PlannedRun, job: ExecutableRun) -> RunResult | None:
        """Return a recorded result, one that says "not run", or None if the run must be trained."""
        is_selected = run in self.part
        record = None
        if (self._quotable or self._own) and not (is_selected and job.overwrite):
            key = self._identify(run)
            record = self._quotable.get(key) or (None if is_selected else self._own.get(key))
        # The run's own folder may hold an unfinished attempt, which must not be read.
        nowhere = job.folder.with_name(f"{job.folder.name}-absent")
        if record is not None:
            self.used[record.key] = record
            result = record.as_result(nowhere)
            if run.trial is None:
                result = replace(result, recorded_scenario=hide_passwords(dump(run.scenario)))
                self.recalled.append((run, result))
            return result
        if not is_selected:
            return RunResult(nowhere, NOT_RUN, was_reused=True, curves={})
        self.progress.add(job.folder, run.scenario.rounds, resumes=not job.overwrite)
        return None

    def note(self, run: PlannedRun, result: RunResult) -> None:
        """Record a run, unless it failed for another reason than divergence."""
        if result.status in (*SUCCESS_STATUSES, "diverged") and result.summary.get("run") is not None:
            key = self._identify(run)
            record = self._own.get(key)
            if record is None or record.summary["run"] != result.summary["run"]:
                commit = "" if result.was_reused else self._commit
                record = describe_run(self.card, run, key, result, commit, self._loader)
                if edition := self.data_hashes.editions.get(record.data):
                    record = replace(record, summary={**record.summary, "edition": edition})
                if self.search is not None and run.trial is not None:
                    record = replace(record, summary={**record.summary, "search": self.search})
            self.used[key] = record
            for path, records in self._files.items():
                if key not in records or records[key].summary["run"] != record.summary["run"]:
                    append_record(path, record)
                    records[key] = record
        if not result.was_reused:
            self.progress.finish(result.folder)

    def _identify(self, run: PlannedRun) -> RecordKey:
        return run.setting, run.entry, hash_protocol(run), self.data_hashes.compute(run.scenario, run.scenario.seed)

    def _list_missing(self, runs: Sequence[PlannedRun], records: dict[RecordKey, RunRecord]) -> list[PlannedRun]:
        return [run for run in runs if not records or self._identify(run) not in records]
