"""Access control for the service: allowed host names, tokens, request size limits, and browser security headers."""

from __future__ import annotations

import asyncio
import hmac
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from ipaddress import ip_address
from urllib.parse import parse_qs

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fedsim.core import ScenarioError
from fedsim.service.json_limits import BodyTooComplexError, JsonTokenCounter
from fedsim.service.tokens import Token
from fedsim.store.run_ownership import ANONYMOUS_SENDER, hash_token

LOOPBACK = ("127.0.0.1", "localhost", "::1")
COOKIE = "fedsim_session"
PUBLIC_PATHS = ("/healthz", "/login", "/static/style.css", "/static/look.css")
"""The paths that need no token. They reveal nothing about runs."""
_ORIGIN = re.compile(r"https?://((\*\.)?[a-z0-9-]+(\.[a-z0-9-]+)*)(:[0-9]+)?/?", re.IGNORECASE | re.ASCII)

SECURITY_HEADERS = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; "
        "connect-src 'self'; manifest-src 'self'; base-uri 'none'; form-action 'self'"
    ),
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}


@dataclass(frozen=True)
class RequestLimits:
    """The size and time limits for one HTTP request."""

    body_bytes: int = 32_000_000
    query_bytes: int = 8_000
    login_bytes: int = 4_000
    login_s: float = 10.0


@dataclass(frozen=True)
class AccessRules:
    """Who may use the HTTP service of `fedsim serve`: the accepted access tokens, host names and request sizes.

    Attributes
    ----------
    token : the secret access token, or several tokens separated by commas. Without any token, anyone has access.
    hosts : the accepted names in the HTTP Host header. They protect a service without a token against DNS rebinding
        attacks. If no names are given, any name is accepted, and there must be a token.
    limits : size and time limits for HTTP requests.
    named_tokens : further tokens, from `read_token_file`.
    frame_origins : the origins whose pages may show the dashboard in a frame.
    """

    token: str | None = None
    hosts: Sequence[str] = LOOPBACK
    limits: RequestLimits = field(default_factory=RequestLimits)
    named_tokens: Sequence[Token] = ()
    frame_origins: Sequence[str] = ()

    def __post_init__(self) -> None:
        assert self.token is None or self.token, "the token must not be empty"
        assert self.tokens or self.hosts, "without a token, `hosts` must list the accepted host names"
        for origin in self.frame_origins:
            if not _ORIGIN.fullmatch(origin):
                raise ScenarioError(
                    f"--frame-origin: {origin!r} is not an origin; write https://HOST or https://*.DOMAIN"
                )

    @cached_property
    def tokens(self) -> list[Token]:
        """The tokens that the service accepts. The whole of `token` is one too, because a token may contain a comma."""
        secrets = (self.token or "", *(part.strip() for part in (self.token or "").split(",")))
        return [*self.named_tokens, *(Token(secret, hash_token(secret)) for secret in dict.fromkeys(secrets) if secret)]

    def find_token(self, text: str, encode: Callable[[str], str] = str) -> Token | None:
        """Return the token that `encode` turns into this text. The comparison takes constant time."""
        given = _hash_text(text)
        matches = [token for token in self.tokens if hmac.compare_digest(given, _hash_text(encode(token.secret)))]
        return matches[0] if matches else None

    def identify_sender(self, headers: Headers) -> Token | None:
        """Return the token in a request's header or cookie, or None if it needs a valid one and has none."""
        if not self.tokens:
            return Token("", ANONYMOUS_SENDER)
        kind, _, text = headers.get("authorization", "").partition(" ")
        if kind.lower() == "bearer" and (token := self.find_token(text.strip())):
            return token
        return next(
            filter(None, (self.find_token(text, build_session_cookie) for text in _read_cookies(headers))), None
        )


def build_session_cookie(token: str) -> str:
    """Return the browser cookie that stands for an access token. The token cannot be recovered from the cookie."""
    return hmac.new(token.encode("utf-8", "surrogatepass"), b"fedsim session", sha256).hexdigest()


def _hash_text(text: str) -> bytes:
    return sha256(text.encode("utf-8", "surrogatepass")).digest()


def _read_cookies(headers: Headers) -> list[str]:
    # Other programs' cookies follow no standard, and a service under another path has one of the same name.
    pairs = (pair.strip().partition("=") for line in headers.getlist("cookie") for pair in line.split(";"))
    return [value for name, _, value in pairs if name == COOKIE]


class _RequestRejectedError(Exception):
    """Raised to stop reading the body of a rejected request."""


class AccessMiddleware:
    """ASGI middleware that checks the access token, host name and size of every HTTP request."""

    def __init__(self, app: ASGIApp, access: AccessRules) -> None:
        self._app = app
        self._access = access
        ancestors = " ".join(origin.rstrip("/") for origin in access.frame_origins) or "'none'"
        policy = f"{SECURITY_HEADERS['content-security-policy']}; frame-ancestors {ancestors}"
        self._headers = SECURITY_HEADERS | {"content-security-policy": policy}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Reject requests that break the rules. Pass on the others with a body limit, and add security headers."""
        if scope["type"] != "http":  # Lifespan events. The service has no WebSockets.
            await self._app(scope, receive, send)
            return
        response_started = False
        refusal: Response | None = None

        async def send_with_headers(message: Message) -> None:
            nonlocal response_started
            if refusal is not None and not response_started:
                return  # Discard the application's response to a truncated body.
            if message["type"] == "http.response.start":
                response_started = True
                headers = MutableHeaders(scope=message)
                for name, value in self._headers.items():
                    headers.setdefault(name, value)
                if scope["path"].startswith("/api/"):
                    headers.setdefault("cache-control", "no-store")
            await send(message)

        headers = Headers(scope=scope)
        token = self._access.identify_sender(headers)
        scope.setdefault("state", {})["sender"] = token and token.sender
        rejection = self._check_request(scope, headers, token)
        if rejection is not None:
            await rejection(scope, receive, send_with_headers)
            return
        limit = self._access.limits.body_bytes
        if scope["path"] == "/login" and scope["method"] == "POST" and self._access.tokens:
            try:
                async with asyncio.timeout(self._access.limits.login_s):
                    response = await self._login(receive, headers)
            except TimeoutError:
                response = _build_error_response(408, "the login request timed out")
            await response(scope, receive, send_with_headers)
            return
        received_bytes = 0
        counter = JsonTokenCounter()

        async def receive_with_limits() -> Message:
            nonlocal received_bytes, refusal
            message = await receive()
            body = message.get("body", b"")
            received_bytes += len(body)  # content-length may be missing, or wrong
            refusal = (
                _build_body_too_large_response(limit)
                if received_bytes > limit
                else _check_request_body_chunk(counter, body)
            )
            if refusal is not None:
                raise _RequestRejectedError
            return message

        with suppress(_RequestRejectedError):
            await self._app(scope, receive_with_limits, send_with_headers)
        if refusal is not None and not response_started:
            # Clear it first, or `send_with_headers` would discard this response too.
            error_response = refusal
            refusal = None
            await error_response(scope, receive, send_with_headers)

    def _check_request(self, scope: Scope, headers: Headers, token: Token | None) -> Response | None:
        access = self._access
        is_change = scope["method"] not in ("GET", "HEAD", "OPTIONS") and scope["path"] != "/login"
        if access.hosts and _parse_host_name(headers.get("host", "")) not in access.hosts:
            text = "this server does not accept the request's host name; start it with a token to accept any"
            # A sender discards the events for which it gets 400.
            return _build_error_response(421 if is_change else 400, text)
        if len(scope.get("query_string", b"")) > access.limits.query_bytes:
            return _build_error_response(414, f"the query is longer than {access.limits.query_bytes} bytes")
        if scope["path"] not in PUBLIC_PATHS and token is None:
            if "text/html" in headers.get("accept", "") and scope["method"] == "GET":
                root = "../" * (scope["path"].count("/") - 1)
                return HTMLResponse(_LOGIN_PAGE.format(note="", root=root), 401, {"www-authenticate": "Bearer"})
            refusal = _build_error_response(401, "a token is needed; send the header Authorization: Bearer TOKEN")
            refusal.headers["www-authenticate"] = "Bearer"
            return refusal
        if is_change and token is not None and not token.can_write:
            return _build_error_response(403, "this token is read-only; use one that may write")
        if is_change and headers.get("sec-fetch-site") in ("cross-site", "same-site"):
            return _build_error_response(403, "a page of another origin may not change runs")
        length = headers.get("content-length", "0")
        if not length.isascii() or not length.isdigit():
            return _build_error_response(400, "content-length is not a number")
        return (
            _build_body_too_large_response(access.limits.body_bytes) if int(length) > access.limits.body_bytes else None
        )

    async def _login(self, receive: Receive, headers: Headers) -> Response:
        body = b""
        while True:
            message = await receive()
            body += message.get("body", b"")
            if len(body) > self._access.limits.login_bytes:
                return _build_body_too_large_response(self._access.limits.login_bytes)
            if not message.get("more_body"):
                break
        token = parse_qs(body.decode("utf-8", "replace")).get("token", [""])[0].strip()
        if not self._access.find_token(token):
            return HTMLResponse(_LOGIN_PAGE.format(note="<p role=alert>The token is not valid.</p>", root=""), 401)
        attributes = "SameSite=strict"
        if headers.get("x-forwarded-proto") == "https":
            attributes += "; Secure"
        if self._access.frame_origins and headers.get("sec-fetch-dest") == "iframe":
            attributes = "SameSite=none; Secure; Partitioned"
        # Addresses are relative, and the cookie has no path, so both follow the prefix under which a proxy serves them.
        cookie = f"{COOKIE}={build_session_cookie(token)}; HttpOnly; Max-Age={30 * 24 * 3600}; {attributes}"
        return RedirectResponse("./", 303, {"set-cookie": cookie})


def is_loopback_host(host: str) -> bool:
    """Return whether an address is a loopback address.

    >>> [is_loopback_host(host) for host in ("127.0.0.2", "::1", "localhost", "127.evil.example", "127.1", "0.0.0.0")]
    [True, True, True, False, False, False]
    """
    try:
        return host in LOOPBACK or ip_address(host).is_loopback
    except ValueError:
        return False


def _parse_host_name(host: str) -> str:
    """Return the name in a Host header, without its port.

    >>> _parse_host_name("localhost:8080"), _parse_host_name("[::1]:8080"), _parse_host_name("LOCALHOST")
    ('localhost', '::1', 'localhost')
    """
    if host.startswith("["):
        return host[1:].partition("]")[0].lower()
    return host.partition(":")[0].lower()


def _build_error_response(status: int, text: str) -> Response:
    return JSONResponse({"detail": text}, status)


def _check_request_body_chunk(counter: JsonTokenCounter, chunk: bytes) -> Response | None:
    """Check the next chunk of an HTTP request's JSON body against the limits on its complexity.

    Return an error response if the body is malformed or has too many JSON tokens, and None otherwise.
    """
    try:
        counter.count_tokens_in_chunk(chunk)
    except BodyTooComplexError as error:
        return _build_error_response(413, str(error))
    except ValueError as error:
        return _build_error_response(400, str(error))
    return None


def _build_body_too_large_response(limit: int) -> Response:
    return _build_error_response(413, f"the body is larger than {limit} bytes; send fewer events at once")


_LOGIN_PAGE = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Sign in · fedsim</title>
<link rel="icon" href="data:,">
<link rel="stylesheet" href="{root}static/look.css">
<link rel="stylesheet" href="{root}static/style.css">
</head>
<body class="login">
<main>
<h1>fedsim</h1>
<p>This service requires an access token.</p>
{note}
<form method="post" action="{root}login">
<label for="token">Token</label>
<input id="token" name="token" type="password" autocomplete="current-password" required autofocus>
<button type="submit">Sign in</button>
</form>
</main>
</body>
</html>
"""
