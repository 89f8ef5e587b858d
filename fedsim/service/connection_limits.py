"""HTTP connection limits, so that slow or greedy clients cannot occupy all connections."""

from __future__ import annotations

import asyncio
from typing import Any

from uvicorn.protocols.http.h11_impl import H11Protocol

from fedsim.system.process_resources import get_open_file_limit

REQUEST_TIMEOUT_S = 10.0
"""The time allowed for a request's headers, counted from the connection or from the request's first byte."""
MAX_HEADER_BYTES = 32_768
"""The maximum size of a request line with its headers."""


def compute_connection_limit() -> int:
    """Return the maximum number of HTTP connections. Half of the file descriptors are reserved for the database."""
    return max(8, min(1_000, get_open_file_limit(2_000) // 2))


class RequestTimeoutHttpProtocol(H11Protocol):
    """An HTTP connection to the dashboard's server that is closed if the browser sends no HTTP request in time.

    The class also enforces two limits, as fractions of the server's maximum number of connections:

    - At most half may be connections that have not sent a request.
    - At most three quarters may come from one IP address.

    If a new connection exceeds a limit, the oldest connection that has not sent a request is closed. If there is no
    such connection, the new connection is closed.
    """

    request_s = REQUEST_TIMEOUT_S
    _deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Accept a new HTTP connection, and start the timeout for its first request.

        If too many connections are now open, close one that has not sent a request.
        """
        super().connection_made(transport)
        self._start_request_timeout()
        connections = [
            connection for connection in self.connections if isinstance(connection, RequestTimeoutHttpProtocol)
        ]
        same_peer = [connection for connection in connections if connection._client_address == self._client_address]
        # Never empty, because the new connection is waiting.
        waiting = sorted(
            (connection for connection in connections if connection._is_waiting_for_request),
            key=RequestTimeoutHttpProtocol._get_request_deadline,
        )
        limit = compute_connection_limit()
        if len(waiting) > limit // 2:
            waiting[0]._close_connection()
        elif len(same_peer) > limit * 3 // 4:
            next(
                connection for connection in waiting if connection._client_address == self._client_address
            )._close_connection()
        elif len(connections) > limit:
            waiting[0]._close_connection()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the request timeout when the connection closes."""
        self._cancel_request_timeout()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Process received bytes. The request timeout keeps running until a request's headers are complete."""
        super().data_received(data)
        if self.cycle is None or self.cycle.response_complete:
            self._start_request_timeout()
        else:
            self._cancel_request_timeout()

    @property
    def _client_address(self) -> Any:
        return self.client[0] if self.client else None

    @property
    def _is_waiting_for_request(self) -> bool:
        return self._deadline is not None

    def _get_request_deadline(self) -> float:
        return self._deadline.when() if self._deadline is not None else 0.0

    def _start_request_timeout(self) -> None:
        if self._deadline is None and not self.transport.is_closing():
            self._deadline = self.loop.call_later(self.request_s, self._close_connection)

    def _cancel_request_timeout(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _close_connection(self) -> None:
        self._cancel_request_timeout()
        self.connections.discard(self)
        self.transport.abort()
