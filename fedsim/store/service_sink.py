"""Send a run's events over HTTP to `fedsim serve` on another machine. Each event is recorded exactly once."""

from __future__ import annotations

import http.client
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import cache
from itertools import groupby
from pathlib import Path
from weakref import WeakSet

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import SERVICE_SPOOL_FILE
from fedsim.metrics.config import MetricsConfig
from fedsim.metrics.events import Event, RolledBack, RunStarted
from fedsim.metrics.service_client import COMMAND_TIMEOUT_S, NETWORK_ERRORS, HttpStatusError, ServiceClient
from fedsim.metrics.sinks.base import Sink
from fedsim.metrics.sinks.spooled import SenderRejectedError, SpoolingSink
from fedsim.metrics.spool import UndeliveredEventFile
from fedsim.run_folder.state import read_run_id
from fedsim.store.sync import announce_trial, find_plan, send_batch, send_plan, split_events_into_batches, sync_run

log = logging.getLogger(__name__)


TIMEOUT_S = 4.0
"""The HTTP timeout in seconds. It is shorter than the wait for a flush, so events are spooled before a checkpoint."""
MAX_BATCH_S = 5.0
_open_sinks: WeakSet[HttpSink] = WeakSet()


class HttpSink(SpoolingSink):
    """Sends events to `fedsim serve` at `url`, or to a spool (a local buffer file) while delivery fails.

    If the service has lost earlier events, the sink sends them again from the run folder, in which the spool lies.
    The constructor raises ScenarioError for an invalid address.
    """

    def __init__(self, url: str, spool: str | Path, *, token: str | None = None, timeout_s: float = TIMEOUT_S) -> None:
        self._service = ServiceClient(url, token, timeout_s)
        super().__init__(spool, url)
        self._folder = self._spool.path.parent
        self._receipts: dict[str, str | None] = {}
        _open_sinks.add(self)

    def write(self, events: Sequence[Event]) -> None:
        """Send or spool events. The more runs this process trains, the longer each collects its next batch."""
        self.interval_s = min(MAX_BATCH_S, SpoolingSink.interval_s * len(_open_sinks))
        super().write(events)

    def close(self) -> None:
        """Try once more to deliver the spool."""
        _open_sinks.discard(self)
        super().close()

    def __str__(self) -> str:
        return f"the service {self._service.url}"

    def _deliver_events(self, events: Sequence[Event]) -> None:
        if not events:
            return
        is_new_connection = not self._service.is_connected
        self._send_or_repair(events[0].run, lambda: self._send_events(events))
        # A resumed run has no receipt for its earlier rounds. A service without receipts cannot say what it holds.
        if any(isinstance(event, RolledBack) and event.round and self._receipts.get(event.run) for event in events):
            self._repair(events[0].run)
        if is_new_connection:  # the service is reachable (again), so the spools of killed runs can be delivered too
            self._deliver_other_runs_buffered_events(self._send_events)

    def _send_heartbeat(self, run: str) -> None:
        if self._receipts.get(run):
            post = self._service.post
            self._send_or_repair(run, lambda: post("/api/heartbeats", run=run, receipt=int(self._receipts[run] or 0)))

    def _send_or_repair(self, run: str, send: Callable[[], object]) -> None:
        try:
            send()
        except HttpStatusError as error:
            if error.status == http.client.FORBIDDEN:
                raise SenderRejectedError(str(error)) from error
            if error.status != http.client.CONFLICT or not self._repair(run):
                raise
            self._receipts[run] = "0"
            send()

    def _repair(self, run: str) -> bool:
        if read_run_id(self._folder) != run:
            return False
        result = sync_run(self._service, self._folder)
        if result.rounds and (problems := "; ".join(filter(None, (result.problems, *result.rejected[:1])))):
            log.warning("%s may lack parts of this run (%s); run `fedsim sync %s`", self, problems, self._folder)
        return True

    def _send_events(self, events: Sequence[Event]) -> None:
        for event in events:
            if isinstance(event, RunStarted) and event.folder:
                announce_trial(self._service, event.folder)
                if plan := find_plan(Path(event.folder).parent):
                    send_plan(self._service, plan)
        for run, own in groupby(events, lambda event: event.run):
            for batch in split_events_into_batches(own):
                rejected = send_batch(self._service, batch, self._receipts.get(run))
                self._receipts[run] = self._service.receipt or self._receipts.get(run)
                for text, error in rejected.items():
                    rejected_file = self._spool.path.with_suffix(".refused")
                    log.warning("%s rejected an event (%s); the event is saved in %s", self, error, rejected_file)
                    with open(rejected_file, "a", encoding="utf-8") as file:
                        file.write(f"{text}\n")

    def _close_connection(self) -> None:
        self._service.close()


def send_study_plan(study: Path, url: str | None, token_env: str | None) -> None:
    """Send a study's final plan, and the events that a busy service has left in spools. A failure only warns."""
    if url is None or (plan := find_plan(study)) is None:
        return
    try:
        with closing(ServiceClient(url, read_access_token(token_env), TIMEOUT_S)) as service:
            send_plan(service, plan)
        for spool in study.rglob(SERVICE_SPOOL_FILE):
            if spool.exists() and UndeliveredEventFile(spool).read_target_address() == url:
                HttpSink(url, spool, token=service.token, timeout_s=COMMAND_TIMEOUT_S).close()
                if spool.exists():
                    break
    except (*NETWORK_ERRORS, HttpStatusError, ScenarioError) as error:
        log.warning("the study's labels were not sent (%s); run `fedsim sync %s --service %s`", error, study, url)


def offer_study_plan(study: Path, url: str, token_env: str | None) -> None:
    """Send the plan of a study that is under way. A failure is silent, because a later plan replaces this one."""
    if (plan := find_plan(study)) is None:
        return
    with (
        suppress(*NETWORK_ERRORS, HttpStatusError, ScenarioError),
        closing(ServiceClient(url, read_access_token(token_env), TIMEOUT_S)) as service,
    ):
        service.post("/api/plans", folder=plan.folder, text=plan.text)


def read_access_token(token_env: str | None) -> str | None:
    """Read the access token for `fedsim serve` from an environment variable.

    Raise ScenarioError if the variable is not set or the token is invalid.
    """
    if token_env is None:
        return None
    token = os.environ.get(token_env, "").strip()
    if not token:
        raise ScenarioError(
            f"metrics.token_env: the environment variable {token_env} is not set; set it to the service's token"
        )
    if not (token.isascii() and token.isprintable()):
        raise ScenarioError(f"metrics.token_env: the token in {token_env} must be printable ASCII")
    return token


def open_sinks(config: MetricsConfig, folder: Path) -> list[Sink]:
    """Open a run's trackers and its service. Raise ScenarioError if a token or a package is missing."""
    opened = [sink.open(folder) for sink in config.sinks]
    if config.service is not None:
        opened.append(HttpSink(config.service, folder / SERVICE_SPOOL_FILE, token=read_access_token(config.token_env)))
    return opened


def check_service_token(url: str | None, token_env: str | None) -> None:
    """Raise ScenarioError if the service at `url` rejects the token in the environment variable `token_env`.

    A service that does not answer passes, because a run spools its events until the service is back.
    """
    if url is not None:
        _try_token(url, token_env, read_access_token(token_env))


# Otherwise, each run of a study would wait for a service that does not answer. A rejection is not cached.
@cache
def _try_token(url: str, token_env: str | None, token: str | None) -> None:
    try:
        with suppress(*NETWORK_ERRORS), closing(ServiceClient(url, token, TIMEOUT_S)) as service:
            service.post_events([])
    except HttpStatusError as error:
        if error.status in (http.client.FORBIDDEN, http.client.MISDIRECTED_REQUEST):
            raise ScenarioError(f"metrics.service: {url}: {error}") from error
        if error.status == http.client.UNAUTHORIZED:
            text = f"rejects the token in {token_env}; set it to the service's token"
            if token_env is None:
                text = "needs a token; name the environment variable that holds it"
            raise ScenarioError(f"metrics.token_env: {url} {text}") from error
