"""Send a run's events over HTTP to `fedsim serve` on another machine. Each event is recorded exactly once."""

from __future__ import annotations

import http.client
import json
import logging
import os
import ssl
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from fedsim.core.errors import ScenarioError
from fedsim.metrics.event_json import event_to_json
from fedsim.metrics.events import Event
from fedsim.metrics.sinks.spooled import SenderRejectedError, SpoolingSink

log = logging.getLogger(__name__)

SERVICE_SPOOL_FILE = "spool-service.jsonl"
"""The name of this sink's spool file in the run folder."""

EVENTS_ROUTE = "/api/events"
TIMEOUT_S = 4.0
"""The HTTP timeout in seconds. It is shorter than the wait for a flush, so events are spooled before a checkpoint."""
BATCH_BYTES, BATCH_EVENTS = 4_000_000, 1_000
"""The limits of one request. A single larger event is sent alone."""


PERMANENT_ERROR_STATUSES = (400, 413, 422)
"""HTTP statuses that a retry cannot change: the event is invalid or too large."""


class HttpStatusError(Exception):
    """The `fedsim serve` service responded to a request with an HTTP error status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"the server answered {status}: {text}")
        self.status = status


class HttpSink(SpoolingSink):
    """Sends events to `fedsim serve` at `url`, or to a spool (a local buffer file) while delivery fails.

    The sink follows no redirects and uses no proxies, so the token goes only to this address.
    The constructor raises ScenarioError for an invalid address.
    """

    def __init__(self, url: str, spool: str | Path, *, token: str | None = None, timeout_s: float = TIMEOUT_S) -> None:
        self._parts = parse_service_url(url)
        super().__init__(spool, url)
        self._token = token
        self._timeout_s = timeout_s
        self._connection: http.client.HTTPConnection | None = None

    def __str__(self) -> str:
        return f"the service {self._parts.scheme}://{self._parts.netloc}"

    def _deliver_events(self, events: Sequence[Event]) -> None:
        is_new_connection = self._connection is None
        self._send_events(events)
        if is_new_connection:  # the service is reachable (again), so the spools of killed runs can be delivered too
            self._deliver_other_runs_buffered_events(self._send_events)

    def _send_events(self, events: Sequence[Event]) -> None:
        for batch in split_events_into_batches(events):
            try:
                self._post_event_batch(batch)
            except HttpStatusError as error:
                if error.status not in PERMANENT_ERROR_STATUSES:
                    raise
                self._send_events_individually(batch)

    def _send_events_individually(self, batch: Sequence[str]) -> None:
        """Send each event of a rejected batch to the `fedsim serve` service in its own request.

        An event that the service permanently rejects is saved in a file, so that it does not block the others.
        """
        for text in batch:
            try:
                self._post_event_batch([text])
            except HttpStatusError as error:
                if error.status not in PERMANENT_ERROR_STATUSES:
                    raise
                rejected_file = self._spool.path.with_suffix(".refused")
                log.warning("%s rejected an event (%s); the event is saved in %s", self, error, rejected_file)
                with open(rejected_file, "a", encoding="utf-8") as file:
                    file.write(f"{text}\n")

    def _close_connection(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _post_event_batch(self, batch: Sequence[str]) -> None:
        """Send one batch of events to the service, which answers with status 200 once it has stored them.

        If the service has closed an idle connection, reconnect once.
        """
        body = f"[{','.join(batch)}]".encode()
        headers = _build_headers(self._token)
        reused = self._connection is not None
        try:
            status, text = self._send_request(body, headers)
        except (http.client.HTTPException, ConnectionError):
            self._close_connection()
            if not reused:
                raise
            status, text = self._send_request(body, headers)
        if status == http.client.FORBIDDEN:
            raise SenderRejectedError(
                f"the service rejected the events with HTTP status {status}: {_extract_error_detail(text)}"
            )
        if status != http.client.OK:
            raise HttpStatusError(status, text)

    def _send_request(self, body: bytes, headers: dict[str, str]) -> tuple[int, str]:
        if self._connection is None:
            self._connection = _create_connection(self._parts, self._timeout_s)
        self._connection.request("POST", self._parts.path.rstrip("/") + EVENTS_ROUTE, body, headers)
        response = self._connection.getresponse()
        return response.status, response.read(2_000).decode("utf-8", "replace")


def parse_service_url(url: str) -> SplitResult:
    """Parse the URL of a `fedsim serve` service. Raise ScenarioError unless it is http(s)://HOST[:PORT][/PREFIX]."""
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and (parts.port is None or parts.port > 0)
    except ValueError:
        is_valid = False
    if not is_valid or parts.username or parts.query or parts.fragment or not url.isprintable() or " " in url:
        raise ScenarioError(f"metrics.service: {url!r} is not a valid address; use http://HOST:PORT")
    return parts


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


def check_service_token(url: str | None, token_env: str | None) -> None:
    """Raise ScenarioError if the service at `url` rejects the token in the environment variable `token_env`.

    A service that does not answer passes, because a run spools its events until the service is back.
    """
    if url is not None:
        _try_token(url, token_env, read_access_token(token_env))


# Otherwise, each run of a study would wait for a service that does not answer. A rejection is not cached.
@cache
def _try_token(url: str, token_env: str | None, token: str | None) -> None:
    parts = parse_service_url(url)
    with (
        suppress(OSError, UnicodeError, http.client.HTTPException),
        closing(_create_connection(parts, TIMEOUT_S)) as connection,
    ):
        connection.request("POST", parts.path.rstrip("/") + EVENTS_ROUTE, b"[]", _build_headers(token))
        with connection.getresponse() as response:
            if response.status != http.client.UNAUTHORIZED:
                return
        if token_env is None:
            raise ScenarioError(f"metrics.token_env: {url} needs a token; name the environment variable that holds it")
        raise ScenarioError(f"metrics.token_env: {url} rejects the token in {token_env}; set it to the service's token")


def _build_headers(token: str | None) -> dict[str, str]:
    headers = {"content-type": "application/json", "user-agent": "fedsim"}
    return headers if token is None else headers | {"authorization": f"Bearer {token}"}


def split_events_into_batches(events: Sequence[Event]) -> Iterator[list[str]]:
    """Encode events as JSON and yield them in order, in batches that are small enough for one HTTP request."""
    batch: list[str] = []
    size = 0
    for event in events:
        text = event_to_json(event)
        if batch and (size + len(text) > BATCH_BYTES or len(batch) == BATCH_EVENTS):
            yield batch
            batch, size = [], 0
        batch.append(text)
        size += len(text) + 1  # and a comma
    if batch:
        yield batch


def _extract_error_detail(text: str) -> str:
    """Return the `detail` field of an error response, or the whole response if it has none.

    >>> _extract_error_detail('{"detail": "not yours"}'), _extract_error_detail("Forbidden")
    ('not yours', 'Forbidden')
    """
    try:
        body = json.loads(text)
    except ValueError:
        return text
    return str(body["detail"]) if isinstance(body, dict) and "detail" in body else text


def _create_connection(parts: SplitResult, timeout_s: float) -> http.client.HTTPConnection:
    host = str(parts.hostname)
    if parts.scheme == "https":
        return http.client.HTTPSConnection(host, parts.port, timeout=timeout_s, context=ssl.create_default_context())
    return http.client.HTTPConnection(host, parts.port, timeout=timeout_s)
