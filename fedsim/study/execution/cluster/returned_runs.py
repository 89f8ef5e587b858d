"""The driver's side of a run that trains on a cluster: its folder, its checkpoints, the database and the sinks.

A worker trains a copy of the scenario that has the serial engine and writes only to its own folder. It thus needs no
token, password, tracker library or shared folder. The driver puts its own sections back into the files and events that
it receives, so that the stored run looks as if it had trained here.
"""

from __future__ import annotations

import logging
import tempfile
from collections import deque
from collections.abc import Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedsim.core import FedsimError
from fedsim.core.config.input_files import resolve_path
from fedsim.core.run_files import (
    CHECKPOINT_FOLDER,
    SPOOL_FILE,
)
from fedsim.engine.checkpoint.location import locate_checkpoints
from fedsim.engine.run.copies import finish_separation, separate_copy
from fedsim.metrics.config import MetricsConfig, SinkConfig
from fedsim.metrics.event_json import event_from_json
from fedsim.metrics.events import Event, RunEnded, RunStarted, new_run_id
from fedsim.metrics.output_paths import resolve_run_database_address
from fedsim.metrics.passwords import describe_error
from fedsim.metrics.recorder import RemoteEventRecorder
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.spool import HEADER_START
from fedsim.run_folder.copies import find_original
from fedsim.run_folder.formats.event_log import hide_log, reveal_log
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.run_folder.state import has_scenario
from fedsim.run_folder.transfer import (
    RunReport,
    get_sent_run_id,
    publish_summary,
    read_for_worker,
    replace_yaml_sections,
    save_sent_traceback,
    stage_summary,
    write_from_worker,
)
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import RayEngine, Scenario
from fedsim.scenario.plugins import record_in_memory_plugins, run_used_same_plugin_objects
from fedsim.scenario.sections import Device, to_serial_engine
from fedsim.store.service_sink import open_sinks
from fedsim.store.sink import LocalBufferFileSink, write_spool_file_to_database
from fedsim.study.execution.run_execution import ExecutableRun, with_shared_results_database
from fedsim.system.files import reporting_disk_errors
from fedsim.system.remote_checkpoint_folder import is_url

log = logging.getLogger(__name__)

MAX_CLOSING_RUNS = 8
"""The sinks of this many runs may be finishing at a time. A tracker takes seconds for each run."""
CLOSE_TIMEOUT_S = 120.0
"""A sink may get all events of a run at once, so it has longer than in a local run."""


def build_worker_scenario(scenario: Scenario, device: Device) -> Scenario:
    """Return the scenario that a worker trains on `device`."""
    engine = scenario.engine
    if isinstance(engine, RayEngine):
        engine = replace(to_serial_engine(engine), device=device)
    checkpoint = scenario.checkpoint
    if checkpoint is not None and not is_url(checkpoint.path or ""):
        checkpoint = replace(checkpoint, path=None)
    metrics = MetricsConfig(defined_in=scenario.metrics.defined_in)
    return replace(scenario, engine=engine, metrics=metrics, checkpoint=checkpoint, origin=None)


def check_sinks(scenarios: Iterable[Scenario]) -> None:
    """Raise ScenarioError if a built-in tracker cannot be used. A user's sink opens only for runs."""
    for metrics in {repr(scenario.metrics): scenario.metrics for scenario in scenarios}.values():
        for config in metrics.sinks:
            if not isinstance(config, SinkConfig):
                with tempfile.TemporaryDirectory(prefix="fedsim-") as folder:
                    config.open(Path(folder)).close()


class Deliveries:
    """Writes the events of a study's runs to the database, and closes their sinks in the background."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(MAX_CLOSING_RUNS, "fedsim-sinks")
        self._closing: deque[tuple[Path, Future[Any]]] = deque()
        self._has_warned = False

    def write_to_database(self, spool: Path, store: str) -> None:
        """Deliver a spool. If that fails, it stays on disk, and a later run or study delivers it."""
        try:
            write_spool_file_to_database(spool, store)
        except Exception as error:  # The run's folder is complete, whatever the database error.
            if not self._has_warned:
                text = "%s cannot be written (%s); the metrics stay buffered in the run folders"
                log.warning(text, store, describe_error(error))
            self._has_warned = True

    def close_later(self, folder: Path, recorders: Iterable[RemoteEventRecorder]) -> None:
        """Let the sinks of the run in `folder` finish."""
        if len(self._closing) == MAX_CLOSING_RUNS:
            self._closing.popleft()[1].result()

        def close() -> None:
            for recorder in recorders:
                recorder.close(CLOSE_TIMEOUT_S)
            reveal_log(folder)

        self._closing.append((folder, self._threads.submit(close)))

    def wait_for(self, folder: Path) -> None:
        """Wait for the sinks of an earlier attempt of a run."""
        for other, closed in self._closing:
            if other == folder:
                closed.result()

    def close(self) -> None:
        """Wait for all sinks."""
        self._threads.shutdown()


class ReturnedRun:
    """One attempt of a run. It locks the run's folder from the worker's first report until `close`."""

    def __init__(self, job: ExecutableRun, deliveries: Deliveries) -> None:
        self.job = job
        self._folder = job.folder
        self._scenario = _point_scenario_to_study_database(job)
        self._deliveries = deliveries
        self._lock: RunFolder | None = None
        self._recorders: tuple[RemoteEventRecorder, RemoteEventRecorder] | None = None
        self._events_end = 0

    def read_partial_files(self, worker_scenario: Scenario) -> dict[str, bytes]:
        """Return the files from which a worker continues the run, or none if it starts at round 1."""
        finish_separation(self._folder, self._scenario)
        run = None if self.job.overwrite else self._read_stored_id()
        if run is None or not run_used_same_plugin_objects(run, self._scenario):
            return {}
        self._deliveries.wait_for(self._folder)
        if (original := find_original(self._folder)) is not None:
            run = new_run_id()
            separate_copy(self._folder, original, self._scenario, run)
            record_in_memory_plugins(run, self._scenario)
        return read_for_worker(self._folder, self._locate_checkpoints(run), worker_scenario)

    def store(self, report: RunReport) -> None:
        """Update the folder and deliver the new events. Wherever this process is killed, the run can continue.

        Raises
        ------
        LockedError : another process is writing a run there.
        DiskError : the disk is full, or the folder cannot be written.
        """
        has_trained = report.status == "running" or bool(report.events)
        if not has_trained:
            save_sent_traceback(self._folder, report.files)
        # If a report was lost, the last one brings everything.
        if not has_trained or report.events_start > self._events_end:
            return
        lines = report.events[self._events_end - report.events_start :].splitlines()
        with reporting_disk_errors(self._folder):
            self._write_files(report.files)
            self._deliver([event_from_json(line) for line in lines if not line.startswith(HEADER_START)])
        self._events_end = report.events_start + len(report.events)

    def close(self) -> None:
        """Close the sinks and unlock the folder."""
        if self._recorders is not None:
            self._deliveries.close_later(self._folder, self._recorders)
        if self._lock is not None:
            self._lock.release(has_open_sinks=True)
        self._recorders = self._lock = None

    def _read_stored_id(self) -> str | None:
        with suppress(*METADATA_ERRORS):
            if has_scenario(self._folder):
                return RunMetadata.read(self._folder).run
        return None

    def _locate_checkpoints(self, run: str) -> Path:
        location = locate_checkpoints(self._scenario, self._folder, run)
        return location if isinstance(location, Path) else self._folder / CHECKPOINT_FOLDER

    def _claim_folder(self, run: str) -> None:
        self._deliveries.wait_for(self._folder)
        self._folder.mkdir(parents=True, exist_ok=True)
        self._lock = RunFolder(self._folder)
        self._lock.remove_summary()
        if run != self._read_stored_id():
            self._lock.clear()
        hide_log(self._folder, self._scenario.metrics.sinks)
        record_in_memory_plugins(run, self._scenario)
        self.job = replace(self.job, overwrite=False)

    @property
    def _user_files(self) -> list[str]:
        return [] if self._lock is None else self._lock.user_files

    def _write_files(self, received: Mapping[str, bytes | None]) -> None:
        run = get_sent_run_id(received)
        if self._lock is None:
            self._claim_folder(run)
        write_from_worker(self._folder, self._locate_checkpoints(run), received, self._scenario, self._user_files)

    def _deliver(self, received: list[Event]) -> None:
        store = resolve_run_database_address(self._folder, self._scenario.metrics.store)
        events: list[Event] = []
        for event in received:
            if isinstance(event, RunStarted):
                events.append(
                    replace(event, scenario=replace_yaml_sections(event.scenario, self._scenario), store=store)
                )
            elif isinstance(event, RunEnded):
                summary = stage_summary(self._folder, {**event.summary, "store": store}, self._user_files)
                events.append(replace(event, summary=summary))
            else:
                events.append(event)
        spool = LocalBufferFileSink(store, self._folder / SPOOL_FILE)
        try:
            spool.write(events)
        finally:
            spool.close()
        service, trackers = self._recorders = self._recorders or self._open_recorders()
        for event in events:
            service.emit(event)
        if any(isinstance(event, RunEnded) for event in events):
            # The summary marks the run as finished, so it appears once the events are safe.
            service.flush()
            publish_summary(self._folder)
        for event in events:
            trackers.emit(event)
        self._deliveries.write_to_database(self._folder / SPOOL_FILE, store)

    def _open_recorders(self) -> tuple[RemoteEventRecorder, RemoteEventRecorder]:
        metrics = self._scenario.metrics
        trackers: list[Sink] = []
        for config in metrics.sinks:
            try:
                trackers.append(config.open(self._folder))
            except FedsimError as error:
                log.warning("%s: %s; the run is stored without this sink", self._folder, error)
        service = open_sinks(replace(metrics, sinks=()), self._folder)
        return RemoteEventRecorder(service), RemoteEventRecorder(trackers)


def _point_scenario_to_study_database(job: ExecutableRun) -> Scenario:
    """Return a run's scenario with `metrics.store` set to the study's database, as an absolute path or a URL."""
    scenario = with_shared_results_database(job.scenario, job.folder)
    store = scenario.metrics.store
    if store is None or "://" in store:
        return scenario
    return replace(scenario, metrics=replace(scenario.metrics, store=str(resolve_path(store).absolute())))
