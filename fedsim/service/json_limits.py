"""Limit the complexity of a JSON body by counting its tokens as they arrive, before it is parsed."""

from __future__ import annotations

import re

MAX_EVENTS = 5_000
MAX_TOKENS_PER_EVENT = 40_000
"""The limit on brackets, commas and strings in one event. A round with 2,000 metrics has about 5,000."""
MAX_TOKENS_PER_BODY = 1_000_000
MAX_DEPTH = 40
"""The maximum nesting depth. A round with vectors has depth five."""

_TOKEN = re.compile(rb'["\[\]{},]')
_INSIDE = re.compile(rb'(?:[^"\\]++|\\.)*+', re.DOTALL)


class BodyTooComplexError(Exception):
    """The body of a request has more events or JSON values than the service accepts."""


class JsonTokenCounter:
    """Counts the tokens of a JSON text that arrives in chunks. A string of any length is one token.

    >>> counter = JsonTokenCounter()
    >>> counter.count_tokens_in_chunk(b'[{"a": "x,[')
    >>> counter.count_tokens_in_chunk(b'y"}, {}]')
    >>> counter.events
    2
    """

    def __init__(self) -> None:
        self.events = 1
        self._depth = 0
        self._in_event = 0
        self._in_all = 0
        self._in_string = False
        self._escaped = False

    def count_tokens_in_chunk(self, chunk: bytes) -> None:
        """Count the tokens in the next chunk of the JSON text.

        Raises BodyTooComplexError for too many events or tokens, and ValueError for a NUL byte or too deep nesting.
        """
        if b"\0" in chunk:
            raise ValueError("the request body is not UTF-8 JSON: it contains a NUL byte")
        position = 0
        if self._escaped and chunk:  # The first byte is escaped, so it cannot end the string.
            chunk = b"_" + chunk[1:]
        if self._in_string and chunk:
            position = self._find_string_end(chunk, 0)
        while match := _TOKEN.search(chunk, position):
            position = match.end()
            self._count_token(match[0])
            if match[0] == b'"':
                position = self._find_string_end(chunk, position)

    def _find_string_end(self, chunk: bytes, position: int) -> int:
        """Find the end of a JSON string in one chunk of an HTTP request body, searching from the index `position`.

        Return the index after the closing quote. Return `len(chunk)` if the string continues in the next chunk,
        possibly in the middle of an escape sequence.
        """
        match = _INSIDE.match(chunk, position)
        assert match is not None, "the pattern also matches an empty string"
        end = match.end()
        self._in_string = not chunk.startswith(b'"', end)
        self._escaped = self._in_string and end < len(chunk)
        return len(chunk) if self._in_string else end + 1

    def _count_token(self, token: bytes) -> None:
        if token in b"[{":
            self._depth += 1
        elif token in b"]}":
            self._depth -= 1
        elif token == b"," and self._depth == 1:
            self.events += 1
            self._in_event = 0
        self._in_event += 1
        self._in_all += 1
        if self._depth > MAX_DEPTH:
            raise ValueError(f"the request body is nested deeper than {MAX_DEPTH} levels")
        if self.events > MAX_EVENTS:
            raise BodyTooComplexError(f"the request body has too many events; send at most {MAX_EVENTS} events at once")
        if self._in_event > MAX_TOKENS_PER_EVENT or self._in_all > MAX_TOKENS_PER_BODY:
            raise BodyTooComplexError("the request body has too many values; send fewer events or metrics at once")
