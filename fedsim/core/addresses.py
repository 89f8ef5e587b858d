"""Mask the password or token in a URL before it is stored or shown, and find it again.

Stored files have `***` in its place. A process restores it from an equal address that it has read in a scenario, or
that an environment variable holds. A password therefore never goes to another address than its own.
"""

from __future__ import annotations

import os
import re

MASK = "***"
_given: dict[str, str] = {}

# A match stops at the next URL, which also keeps the search linear in the length of the text.
_AFTER_USER = re.compile(r"(://[^\s:/]*:)(?:(?!://)[^\s@])*+@(?:[^\s/?@]*@)*+")
# Unlike a database's, a web address has no slash in its password, so this is a port and a path.
_PORT_AND_PATH = re.compile(r"://[^\s:/]*:\d+/")
_TOKEN_AS_USER = re.compile(r"(https?://)[^\s:/?@]++@(?![^\s/?@]*+@)")
# The quote that closes a string of YAML or JSON is no part of the password.
_IN_QUERY = re.compile(
    r"([?&][\w-]{0,40}(?:password|passwd|token|secret|(?:api|access|secret)[_-]?key|signature)=|[?&](?:sig|pwd)=)"
    r"""[^\s&]*?(?=&|(?:["'][,}\]]{0,9})?(?:\s|$))""",
    re.IGNORECASE,
)


def hide_passwords(text: str) -> str:
    """Replace the passwords and tokens of all URLs in a text.

    >>> hide_passwords("postgresql://me:secret@db/lab"), hide_passwords("postgresql://db/lab?password=secret&a=1")
    ('postgresql://me:***@db/lab', 'postgresql://db/lab?password=***&a=1')
    >>> hide_passwords('{"uri": "https://me:a@b@host", "store": "postgresql://db/lab?password=secret"}')
    '{"uri": "https://me:***@host", "store": "postgresql://db/lab?password=***"}'
    >>> hide_passwords("https://secret@host/a?access_token=secret http://host:80/data@v1")
    'https://***@host/a?access_token=*** http://host:80/data@v1'
    """

    def hide(match: re.Match[str]) -> str:
        is_web = text.endswith(("http", "https"), 0, match.start())
        return match[0] if is_web and _PORT_AND_PATH.match(match[0]) else f"{match[1]}{MASK}@"

    return _IN_QUERY.sub(rf"\1{MASK}", _TOKEN_AS_USER.sub(rf"\1{MASK}@", _AFTER_USER.sub(hide, text)))


def hide_address_password(address: str) -> str:
    """Replace the password of a single URL, which may contain spaces.

    >>> hide_address_password("postgresql://me:two words@db/lab"), hide_address_password("my runs/lab.db")
    ('postgresql://me:***@db/lab', 'my runs/lab.db')
    """
    return hide_passwords(address.replace(" ", "\0")).replace("\0", " ") if "://" in address else address


def is_address(value: object) -> bool:
    """Return whether a value is a URL, and not a text that mentions one."""
    return isinstance(value, str) and "://" in value and re.match(r"[\w+.:-]+://", value) is not None


def is_masked(value: object) -> bool:
    """Return whether a value is an address whose password was replaced."""
    return is_address(value) and MASK in str(value) and hide_address_password(str(value)) == value


def remember_password(address: str) -> None:
    """Let `restore_password` find an address in this process."""
    if (hidden := hide_address_password(address)) != address:
        _given[hidden] = address


def restore_password(address: str, *, reads_environment: bool = True) -> str:
    """Return a stored address with its password, if this process knows it."""
    if address in _given:
        return _given[address]
    if reads_environment and is_masked(address):
        return find_in_environment(address) or address
    return address


def find_in_environment(masked: str) -> str | None:
    """Return the value of an environment variable that holds this address with its password."""
    return next((value for value in os.environ.values() if hide_address_password(value) == masked != value), None)


def drop_mask(address: str) -> str:
    """Remove a missing password, so that a library looks for its own. A web address also loses its user.

    >>> drop_mask("https://me:***@host/a?token=***"), drop_mask("postgresql://me:***@db/lab?password=***&a=1")
    ('https://host/a', 'postgresql://me@db/lab?a=1')
    """
    if not is_masked(address):
        return address
    start, _, query = re.sub(r"^(https?://)[^/]*\*\*\*@", r"\1", address).replace(f":{MASK}@", "@").partition("?")
    kept = "&".join(part for part in query.split("&") if not part.endswith(f"={MASK}"))
    return f"{start}?{kept}" if kept else start
