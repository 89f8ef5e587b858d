"""Send requests to `fedsim serve`. Without redirects and proxies, a token goes only to the service's address."""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from urllib.parse import SplitResult, quote, urlencode, urlsplit

from fedsim.core.errors import ScenarioError
from fedsim.metrics.passwords import hide_address_password

if TYPE_CHECKING:
    from urllib3 import BaseHTTPResponse, HTTPConnectionPool

TOKEN_ENV = "FEDSIM_TOKEN"
EVENTS_ROUTE = "/api/events"
RECEIPT_HEADER = "fedsim-receipt"
"""The number of batches that the service has stored of a run. If it falls, the database was restored."""
COMMAND_TIMEOUT_S = 60.0
NETWORK_ERRORS = (OSError, UnicodeError)


class HttpStatusError(Exception):
    """The answer to a request was an error, or did not come from fedsim."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"the server answered {status}: {text}")
        self.status = status


class ServiceClient:
    """A connection that opens when it is needed. `option` names the source of the URL in errors."""

    def __init__(self, url: str, token: str | None, timeout_s: float, option: str = "metrics.service") -> None:
        self.url = url
        self.token = token
        self.receipt: str | None = None
        """The `RECEIPT_HEADER` of the latest answer."""
        self._prefix = parse_service_url(url, option).path.rstrip("/")
        self._timeout_s = timeout_s
        self._connection: HTTPConnectionPool | None = None

    @classmethod
    def from_environment(cls, url: str, option: str) -> ServiceClient:
        """Return the client of a command, which has the token in FEDSIM_TOKEN, if any."""
        token = os.environ.get(TOKEN_ENV, "").strip()
        if not (token.isascii() and token.isprintable()):
            raise ScenarioError(f"{TOKEN_ENV}: the token must be printable ASCII")
        return cls(url, token or None, COMMAND_TIMEOUT_S, option)

    @property
    def is_connected(self) -> bool:
        """Whether an earlier request has left a connection."""
        return self._connection is not None

    def close(self) -> None:
        """Close the connection. The next request opens another."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def get(self, route: str, **query: object) -> dict[str, Any]:
        """Return the answer to a query. Like every request, it raises HttpStatusError or one of `NETWORK_ERRORS`."""
        return self._request("GET", f"{route}?{urlencode(query, doseq=True)}", None, {})

    def post(self, route: str, **fields: object) -> dict[str, Any]:
        """Send a JSON object, and return the answer."""
        return self._request("POST", route, json.dumps(fields).encode(), {})

    def post_events(self, batch: Sequence[str], receipt: str | None = None) -> dict[str, Any]:
        """Send encoded events, with the receipt for the run's previous ones."""
        headers = {RECEIPT_HEADER: receipt} if receipt else {}
        return self._request("POST", EVENTS_ROUTE, f"[{','.join(batch)}]".encode(), headers)

    def read_pages(self, run: str, **query: object) -> Iterator[dict[str, Any]]:
        """Yield the pages of `GET /api/runs/RUN/export`."""
        first: int | None = 0
        while first is not None:
            page = self.get(f"/api/runs/{quote(run, safe='')}/export", first=first, **query)
            yield page
            first = page["next"]

    def check_service(self) -> None:
        """Raise ScenarioError if another kind of server answers."""
        if "runs" not in self.get("/api/export", limit=0):
            raise ScenarioError(f"{self.url}: this server is not `fedsim serve`; check the address")

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Turn the errors of requests into a ScenarioError with the cause and the remedy."""
        try:
            yield
        except HttpStatusError as error:
            text = str(error)
            if error.status == HTTPStatus.UNAUTHORIZED:
                text = f"the service {'rejects the' if self.token else 'needs a'} token; set a valid one in {TOKEN_ENV}"
            elif error.status < 400 or error.status in (404, 405, 501):
                text += "; give the address of fedsim's dashboard, with its scheme, port and path"
            raise ScenarioError(f"{self.url}: {text}") from error
        except ssl.SSLCertVerificationError as error:
            advice = "if your lab signs its own, set SSL_CERT_FILE to the signer's certificate"
            raise ScenarioError(f"{self.url}: untrusted certificate ({error.verify_message}); {advice}") from error
        except NETWORK_ERRORS as error:
            advice = "check the address, and that `fedsim serve` runs there"
            raise ScenarioError(f"{self.url}: cannot be reached ({error}); {advice}") from error

    def _request(self, method: str, route: str, body: bytes | None, extra: Mapping[str, str]) -> dict[str, Any]:
        headers = {"content-type": "application/json", "user-agent": "fedsim", **extra}
        if self.token is not None:
            headers["authorization"] = f"Bearer {self.token}"
        response = self._send(method, self._prefix + route, body, headers)
        self.receipt = response.headers.get(RECEIPT_HEADER)
        content = None
        with suppress(ValueError):
            content = json.loads(response.data)
        if location := response.headers.get("location"):
            raise HttpStatusError(response.status, f"a redirect to {location}")
        if not isinstance(content, dict):
            raise HttpStatusError(response.status, f"{response.reason}, which does not come from fedsim")
        if response.status != HTTPStatus.OK:
            raise HttpStatusError(response.status, str(content.get("detail", response.reason))[:2_000])
        return content

    def _send(self, method: str, path: str, body: bytes | None, headers: Mapping[str, str]) -> BaseHTTPResponse:
        import urllib3

        was_connected = self.is_connected
        try:
            self._connection = self._connection or urllib3.connection_from_url(self.url, timeout=self._timeout_s)
            return self._connection.urlopen(method, path, body, headers, retries=False, redirect=False)
        except urllib3.exceptions.HTTPError as error:
            self.close()
            # The service may close an idle connection just as it is used. urllib3's retries would also repeat a
            # request that timed out, and so delay a checkpoint.
            if was_connected and not isinstance(error, urllib3.exceptions.TimeoutError):
                return self._send(method, path, body, headers)
            cause = error.__context__
            raise cause if isinstance(cause, OSError) else ConnectionError(error) from None


@contextmanager
def ignoring_not_found() -> Iterator[None]:
    """Ignore the status 404, which the service gives for a run that it lacks, or a table that it may not write."""
    try:
        yield
    except HttpStatusError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise


def is_service_url(address: object) -> bool:
    """Return whether the address of a store is that of a service."""
    return isinstance(address, str) and address.lower().startswith(("http://", "https://"))


def parse_service_url(url: str, option: str = "metrics.service") -> SplitResult:
    """Parse the URL of a `fedsim serve` service. Raise ScenarioError unless it is http(s)://HOST[:PORT][/PREFIX]."""
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and (parts.port is None or parts.port > 0)
    except ValueError:
        is_valid = False
    if not is_valid or parts.username or parts.query or parts.fragment or not url.isprintable() or " " in url:
        raise ScenarioError(f"{option}: {hide_address_password(url)!r} is not a valid address; use http://HOST:PORT")
    return parts
