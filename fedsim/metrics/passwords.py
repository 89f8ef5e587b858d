"""Mask the passwords of URLs in events and errors, before other people can read them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fedsim.core.addresses import hide_address_password as hide_address_password
from fedsim.core.addresses import hide_known_secrets, hide_option, is_address
from fedsim.core.addresses import hide_passwords as hide_passwords
from fedsim.metrics.events import Event, Notice, RunEnded, RunStarted


def describe_error(error: BaseException) -> str:
    """Return an error in one line, without passwords and without the statement that SQLAlchemy adds."""
    return hide_passwords(" ".join(str(vars(error).get("orig") or error).split()))


def hide_nested_passwords(value: Any) -> Any:
    """Replace the passwords in all strings of nested mappings and lists."""
    if isinstance(value, str):
        return hide_passwords(hide_address_password(value) if is_address(value) else value)
    if isinstance(value, Mapping):
        return {key: hide_nested_passwords(hide_option(str(key), item)) for key, item in value.items()}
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
            return replace(event, text=hide_known_secrets(event.text))
    return event
