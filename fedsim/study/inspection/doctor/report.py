"""The report of `fedsim doctor`. It is meant for a public bug report, so it names no user, host or secret."""

from __future__ import annotations

import os
import platform
import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from textwrap import fill

from fedsim.core import FedsimError
from fedsim.core.wording import pluralize

WIDTH = 110
_SECRET_NAME = re.compile(r"TOKEN|SECRET|PASSW|CREDENTIAL|KEY", re.IGNORECASE)
_SHORTEST_SECRET = 6
"""Shorter values are switches, such as TOKENIZERS_PARALLELISM=false."""
_ADDRESS = re.compile(r"\b\d{1,3}(\.\d{1,3}){3}\b|(?<![\w:])(?=[\da-f:]*(::|(:[\da-f]+){7}))[\da-f:]{3,}(?!\w)")


class Outcome(StrEnum):
    """The result of one check."""

    OK = "ok"
    WARNING = "warn"
    FAILED = "FAIL"


@dataclass
class Report:
    """Passes each line to `write` as soon as it is known, and counts the outcomes. `address` is the cluster's."""

    write: Callable[[str], None]
    address: str | None = None
    counts: Counter[Outcome] = field(default_factory=Counter)

    def begin(self, title: str) -> None:
        """Begin a section."""
        self.write(f"\n{fill(title, WIDTH)}")

    def add_facts(self, facts: Mapping[str, str]) -> None:
        """List facts, which neither pass nor fail."""
        for name, text in facts.items():
            # A version such as 5.15.153.1 looks like an address.
            self._write_row(name, redact(text) if name == "GPUs" else text)

    def add(self, outcome: Outcome, name: str, text: str) -> None:
        """Record a check."""
        self.counts[outcome] += 1
        if self.address not in (None, "auto"):
            text = text.replace(str(self.address), "<address>")
        self._write_row(f"{outcome:5} {name}", redact(text))

    def end(self) -> None:
        """Write the totals."""
        passed, warned, failed = (self.counts[outcome] for outcome in Outcome)
        self.write(f"\n{passed} passed, {failed} failed, {warned} {pluralize('warning', warned)}")

    def _write_row(self, name: str, text: str) -> None:
        start = f"  {name:16} "
        indent = " " * len(start)
        self.write(
            fill(
                text,
                WIDTH,
                initial_indent=start,
                subsequent_indent=indent,
                break_long_words=False,
                break_on_hyphens=False,
            )
        )


def describe_error(error: BaseException) -> str:
    """Return an error as one line. Call this where it was raised, because each machine has its own secrets."""
    text = str(error) if isinstance(error, FedsimError) else f"{type(error).__name__}: {error}"
    return " ".join(redact(text).split())


def redact(text: str) -> str:
    """Remove the environment's secrets, passwords in URLs, IP addresses, the home folder and this machine's name.

    >>> redact("no answer from postgresql://me:pw@10.0.0.7/runs or [fd00::7]:6379 in aten::add")
    'no answer from postgresql://<secret>@<address>/runs or [<address>]:6379 in aten::add'
    """
    secrets = [
        part.strip() for name, value in os.environ.items() if _SECRET_NAME.search(name) for part in value.split(",")
    ]
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= _SHORTEST_SECRET:
            text = text.replace(secret, "<secret>")
    text = re.sub(r"(?<=://)[^/\s]+@", "<secret>@", text)
    for private, public in ((os.path.expanduser("~").rstrip("/"), "~"), (platform.node(), "<host>")):
        if private:
            text = re.sub(rf"(?<!\w){re.escape(private)}(?!\w)", public, text)
    return _ADDRESS.sub("<address>", text)
