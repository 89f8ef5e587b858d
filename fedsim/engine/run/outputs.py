"""Begin and end a run's records: in its folder, its database and its other sinks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.core.errors import InputsChangedError
from fedsim.core.run_files import (
    METADATA_FILE,
    SPOOL_FILE,
)
from fedsim.engine.experiment import Experiment
from fedsim.engine.run.data_hash import LONGEST_PASS_OF_STUDY, SHORT_PASS, DataHasher, Digests, is_same_data
from fedsim.engine.run.frozen_weights import hash_frozen_weights
from fedsim.engine.run.run_description import (
    build_run_started_event,
    describe_population,
    format_scenario_header,
)
from fedsim.engine.trained.record import build_record
from fedsim.engine.trained.seen_examples import list_seen_examples
from fedsim.engine.trained.warm_start import NewRun, WarmStart, check_warm_start
from fedsim.metrics import RunEnded
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.events import Event
from fedsim.metrics.output_paths import resolve_run_database_address
from fedsim.metrics.recorder import RunEventRecorder
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.sinks.console import ConsoleSink
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.backup import RunResultsBackup, remove_results_backup
from fedsim.run_folder.formats.event_log import EventLog, hide_log
from fedsim.run_folder.formats.preprocessing import write_preprocessing
from fedsim.run_folder.formats.rounds import read_round_events
from fedsim.run_folder.metadata import SOURCES_KEY, hide_new_passwords, read_trained_by, write_run_metadata
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.run_folder.plugin_files import copy_plugin_sources
from fedsim.run_folder.state import has_undelivered_events, read_json
from fedsim.run_folder.trained_by import TrainedBy, continue_after
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import Scenario, dump
from fedsim.scenario.serialization import hide_scenario_passwords
from fedsim.store.missing_rounds import find_missing_rounds, format_database_gap_warning, resend_rounds_to_database
from fedsim.store.service_sink import open_sinks
from fedsim.store.sink import DatabaseSink, LocalBufferFileSink


class RunOutputs:
    """The records of one session. `RunSession` describes the parameters."""

    def __init__(
        self,
        scenario: Scenario,
        folder: RunFolder,
        run: str,
        hash: str,
        sinks: Sequence[Sink],
        destination: Path | None,
        catalog: MetricCatalog,
        mkl_branches: MklBranches,
    ) -> None:
        self._given = scenario
        self._scenario = hide_scenario_passwords(scenario)
        self._folder = folder
        self._run = run
        self._hash = hash
        self._destination = destination
        self.mkl_branches = mkl_branches
        self.home = destination or folder.path
        self.store = resolve_run_database_address(
            folder.path, scenario.metrics.store, destination and destination.absolute().parent
        )
        database = (DatabaseSink if destination is None else LocalBufferFileSink)(self.store, folder.path / SPOOL_FILE)
        hide_log(folder.path, scenario.metrics.sinks)
        sinks = [database, *sinks, *open_sinks(scenario.metrics, folder.path)]
        self.recorder = RunEventRecorder(sinks, EventLog(folder.path), catalog)
        self.backup: RunResultsBackup | None = None
        self.warm_start: WarmStart | None = None
        # A study sets these, so that its runs share one pass over the data.
        self.digests: Digests | None = None
        self.sources: Mapping[str, Any] = {}
        self.trained_by: tuple[TrainedBy, ...] = ()

    def begin(self, experiment: Experiment, inherited: Iterable[Event] | None, after_round: int) -> None:
        """Back up an earlier result, describe the run, and record the results that a branch has `inherited`."""
        folder = self._folder
        self.trained_by = continue_after(read_trained_by(folder.path), after_round)
        self.backup = folder.set_results_aside()
        text = dump(self._scenario)
        stored = format_scenario_header(experiment, self._hash) + dump(hide_new_passwords(self._given, folder.path))
        if inherited is None:
            folder.write_scenario(stored)
        self.sources = self._describe_sources(experiment)
        self.write_metadata(experiment)
        copy_plugin_sources(folder, self._scenario)
        if self.backup is None:
            describe_population(experiment, folder.path)
        new_run = NewRun(experiment.scenario, experiment.data, experiment.inputs, self.sources)
        self.warm_start = check_warm_start(new_run, is_remote=self._destination is not None)
        seen = None
        # Anyone who has the fingerprints can test whether an example was trained on.
        if experiment.scenario.effective_privacy is None:
            inherited_examples = self.warm_start.seen if self.warm_start else None
            seen = list_seen_examples(experiment.scenario, experiment.data, inherited_examples)
        choice = experiment.task_choice if experiment.task else None
        self._preprocessing = build_record(experiment.scenario, experiment.data, choice), seen
        if self.backup is None:
            write_preprocessing(folder.path, *self._preprocessing)
        self._started = build_run_started_event(experiment, self._run, self._hash, self.home, self.store, text)
        self.recorder.emit(self._started)
        if inherited is not None:
            self.recorder.inherit(inherited, skipped=ConsoleSink)
            # The scenario lets a run resume, which a branch must not do without its parent's results.
            self.recorder.flush()
            folder.write_scenario(stored)

    def _describe_sources(self, experiment: Experiment) -> Mapping[str, Any]:
        record = read_json(self._folder.path / METADATA_FILE)
        if record:
            stored: Mapping[str, Any] = record.get(SOURCES_KEY) or {}
            # If an earlier session has no digest, nobody knows what the run has seen.
            return {**stored, **(self.digests or {})} if "pool" in stored else stored
        hasher = DataHasher(max(SHORT_PASS, _count_planned_examples(experiment)))
        digests = hasher.digest(experiment.scenario, experiment.data) if self.digests is None else self.digests
        return {**self.sources, **digests}

    def write_metadata(self, experiment: Experiment) -> None:
        """Record what a resume must know, such as the kernel."""
        write_run_metadata(
            self._folder.path,
            self._run,
            experiment.scenario,
            self._hash,
            experiment.inputs,
            self._destination,
            hash_frozen_weights(experiment),
            experiment.trainer.kernel_choice.kernel,
            experiment.native_library,
            self.mkl_branches,
            self.trained_by,
            self.sources,
        )

    def finish(self, summary: Summary, write_models: Callable[[], None], notice: Callable[[str, str], None]) -> Summary:
        """Write the models and the summary, close the sinks, and return the stored summary.

        A resumed run that got less far than before gets its earlier results back. Without the lock, no file is written.
        """
        path = self._folder.path
        backup = self.backup
        holds_lock = self._folder.holds_lock()
        is_indexed = is_restored = False
        try:
            if holds_lock and backup and backup.has_more_rounds_than_resumed_run(summary["rounds"], summary["status"]):
                before = replace(self._scenario, rounds=backup.planned_rounds)
                self._started = replace(self._started, rounds=before.rounds, scenario=dump(before))
                summary = backup.restore(path)
                is_restored = True
            elif holds_lock:
                # An older folder gains its record only now, since a restored summary's checksums must still hold.
                if backup is not None:
                    write_preprocessing(path, *self._preprocessing)
                write_models()
                resent = self._resend_lost_rounds(notice)
                is_indexed = resent == 0
                summary = self._folder.write_summary({**summary, "told_again": resent or 0})
        finally:
            # Even on a full disk, the database learns that the run has ended.
            ended = RunEnded(run=self._run, status=str(summary["status"]), summary=summary)
            self.recorder.emit(ended)
            self.recorder.close()
        # Only now is the database's content final. If the spool still exists, it holds the events that are missing.
        if not is_indexed and not has_undelivered_events(path):
            rounds = read_round_events(self._run, path)
            # Rounds that were sent again from rounds.csv still lack their vectors.
            rewrite_all = is_restored or bool(summary.get("told_again"))
            resend_rounds_to_database(self.store, self._started, rounds, ended, rewrite_all=rewrite_all)
        if holds_lock:
            remove_results_backup(path)
        return summary

    def _resend_lost_rounds(self, notice: Callable[[str, str], None]) -> int | None:
        """Return how many rounds the database had lost, or None if it does not answer."""
        is_flushed = self.recorder.flush()
        if self._destination is not None:
            return 0
        if not is_flushed:
            return None
        # Rounds that wait in the spool are not lost, but earlier ones may be.
        is_spooling = has_undelivered_events(self._folder.path)
        rounds = read_round_events(self._run, self._folder.path)
        missing = find_missing_rounds(self.store, self._run, rounds)
        if missing:
            if not is_spooling:
                notice(format_database_gap_warning(self.store, len(missing)), "store")
            for event in missing:
                self.recorder.emit(event)
        return None if missing is None else len(missing)


def require_same_data(folder: Path, experiment: Experiment, digests: Digests | None = None) -> Digests | None:
    """Raise InputsChangedError if the run in a folder would go on with other examples. Return today's digests."""
    stored = read_json(folder / METADATA_FILE).get(SOURCES_KEY) or {}
    if "pool" not in stored:
        return digests
    if digests is None:
        digests = DataHasher().digest(experiment.scenario, experiment.data)
    if is_same_data(stored, digests) is False:
        advice = "restore them, or start a new run with `fedsim run`"
        raise InputsChangedError(f"{folder}: data.dataset: gives other examples than when the run began; {advice}")
    return digests


def _count_planned_examples(experiment: Experiment) -> int:
    """Estimate what training reads. A digest may read as much, so that a short run on large data stays short."""
    population = experiment.population
    if population.steps is None:
        return 0
    examples = population.steps * experiment.scenario.client.examples_per_step
    shares = 1.0 if population.probabilities is None else population.probabilities
    return min(LONGEST_PASS_OF_STUDY, int(experiment.scenario.rounds * (shares * examples).sum()))
