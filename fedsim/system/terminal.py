"""Escape control characters in console output, so that names from input files cannot control the terminal."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO

_CONTROL_CHARACTERS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u200e\u200f\u202a-\u202e\u2066-\u2069]")
"""Control characters except tab and newline, and the marks that change the direction of text."""


def escape_control_characters(text: str) -> str:
    r"""Return text with every terminal control character replaced by its escape sequence.

    >>> print(escape_control_characters("\x1b[2Jgone"))
    \x1b[2Jgone
    """
    return _CONTROL_CHARACTERS.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


class ControlCharacterEscapingStream:
    """A wrapper for standard output or standard error that escapes terminal control characters in the printed text.

    Attributes
    ----------
    rich_proxied_file : the wrapped stream. The formatting library `rich` writes directly to this attribute, so its
        color codes are not escaped. Call `escape_control_characters` on any text before printing it with `rich`.
    """

    def __init__(self, stream: TextIO) -> None:
        self.rich_proxied_file = stream

    def __getattr__(self, name: str) -> Any:
        if name == "buffer":  # click would bypass this wrapper through it for some encodings
            raise AttributeError(name)
        return getattr(self.rich_proxied_file, name)

    def write(self, text: str) -> int:
        """Write text with its control characters escaped."""
        self.rich_proxied_file.write(escape_control_characters(text))
        return len(text)


@contextmanager
def allowing_control_characters() -> Iterator[None]:
    """Let terminal control characters through inside this block, so that a user's program can print in color."""
    out, err = (
        stream.rich_proxied_file if isinstance(stream, ControlCharacterEscapingStream) else stream
        for stream in (sys.stdout, sys.stderr)
    )
    with redirect_stdout(out), redirect_stderr(err):
        yield
