"""Mask the passwords in URLs, such as that of `metrics.store`, before other people can read them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fedsim.metrics.events import Event, Notice, RunEnded, RunStarted

# A match stops at the next URL, which also keeps the search linear in the length of the text.
_AFTER_USER = re.compile(r"(://[^\s:/]*:)(?:(?!://)[^\s@])*+@(?:[^\s/?@]*@)*+")
# The quote that closes a string of YAML or JSON is no part of the password.
_IN_QUERY = re.compile(r"""([?&]\w*password=)[^\s&]*?(?=&|(?:["'][,}\]]{0,9})?(?:\s|$))""")


def hide_passwords(text: str) -> str:
    """Replace the passwords of all URLs in a text.

    >>> hide_passwords("postgresql://me:secret@db/lab"), hide_passwords("postgresql://db/lab?password=secret&a=1")
    ('postgresql://me:***@db/lab', 'postgresql://db/lab?password=***&a=1')
    >>> hide_passwords('{"uri": "https://me:a@b@host", "store": "postgresql://db/lab?password=secret"}')
    '{"uri": "https://me:***@host", "store": "postgresql://db/lab?password=***"}'
    """
    return _IN_QUERY.sub(r"\1***", _AFTER_USER.sub(r"\1***@", text))


def hide_address_password(address: str) -> str:
    """Replace the password of a single URL, which may contain spaces.

    >>> hide_address_password("postgresql://me:two words@db/lab"), hide_address_password("my runs/lab.db")
    ('postgresql://me:***@db/lab', 'my runs/lab.db')
    """
    return hide_passwords(address.replace(" ", "\0")).replace("\0", " ") if "://" in address else address


def describe_error(error: BaseException) -> str:
    """Return an error in one line, without passwords and without the statement that SQLAlchemy adds."""
    return hide_passwords(" ".join(str(vars(error).get("orig") or error).split()))


def hide_nested_passwords(value: Any) -> Any:
    """Replace the passwords in all strings of nested mappings and lists."""
    if isinstance(value, str):
        return hide_passwords(value)
    if isinstance(value, Mapping):
        return {key: hide_nested_passwords(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [hide_nested_passwords(item) for item in value]
    return value


def hide_event_passwords(event: Event) -> Event:
    """Replace the passwords in an event's scenario, database address, summary or message."""
    match event:
        case RunStarted():
            return replace(event, scenario=hide_passwords(event.scenario), store=hide_passwords(event.store))
        case RunEnded():
            return replace(event, summary=hide_nested_passwords(event.summary))
        case Notice():
            return replace(event, text=hide_passwords(event.text))
    return event
