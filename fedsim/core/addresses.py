"""Mask the secret in a URL, a connection string or an option before it is stored or shown, and find it again.

Stored files have `***` in its place. A process restores it from an equal address that it has read in a scenario, or
that an environment variable holds. A password therefore never goes to another address than its own.
"""

from __future__ import annotations

import os
import re

from fedsim.core.secret_options import MASK, SCHEME, fill_secret, is_secret, name_variable, read_secret

MIN_SECRET_LENGTH = 6
"""A shorter secret is too likely to be a word of a message by chance."""
_given: dict[str, str] = {}

# A match stops at the next URL, which also keeps the search linear in the length of the text.
_AFTER_USER = re.compile(r"(://[^\s:/]*:)(?:(?!://)[^\s@])*+@(?:[^\s/?@]*@)*+")
# Unlike a database's, a web address has no slash in its password, so this is a port and a path.
_PORT_AND_PATH = re.compile(r"://[^\s:/]*:\d+/")
_TOKEN_AS_USER = re.compile(r"(https?://)[^\s:/?@]++@(?![^\s/?@]*+@)")
# The quote that closes a string of YAML or JSON is no part of the password.
_IN_QUERY = re.compile(
    r"([?&][\w-]{0,40}(?:password|passwd|token|secret|(?:api|access|secret)[_-]?key|signature)=|[?&](?:sig|pwd|odbc_connect)=)"
    r"""[^\s&]*?(?=&|(?:["'][,}\]]{0,9})?(?:\s|$))""",
    re.IGNORECASE,
)

# A connection string has pairs, between spaces as in libpq's, or between semicolons as in ODBC's and Azure's.
_PAIR_START = re.compile(r"\s*[\w ]{1,40}=|jdbc:")
_IN_PAIRS = re.compile(
    r"((?:^|[\s;])(?:token|\w{0,20}(?:password|pwd|secret|signature|(?:account|access|api|auth)_?(?:key|token)))\s*=\s*)"
    r"""(?:'(?:\\.|[^'\\])*+'|"[^"]*+"|\{(?:[^}]|\}\})*+\}|.+?(?=\s+\w+\s*=|;\s*[\w ]{1,40}=|;?\s*$))""",
    re.IGNORECASE,
)

_SECRET_ENDING = re.compile(r"(?:token|secrets?|keys?|pass\w*|pwd|credentials?|authorization)[=:]", re.IGNORECASE)
_IN_LABEL = re.compile(r"""(?<![\w.?&-])([\w.-]++)=([^\s,&"'`\\]+)""")
_AFTER_SEMICOLON = re.compile(r"""(?<=;)([\w.-]++)=([^\s;"']+)""")
# A long value goes on in the lines that are indented further.
_IN_YAML = re.compile(r"^( ++)(- )?([\w.-]++): (.++(?:\n\1(?(2)  ) .*+)*+)", re.MULTILINE)


def hide_passwords(text: str) -> str:
    r"""Replace the passwords and tokens of all URLs in a text, and those of options in labels and in YAML.

    >>> hide_passwords("mine:api_key=secret, max_tokens=5"), hide_passwords("data:\n  token: secret")
    ('mine:api_key=***, max_tokens=5', "data:\n  token: '***'")
    """
    text = _hide_in_addresses(text)
    if not _SECRET_ENDING.search(text):
        return text

    def hide_in_label(match: re.Match[str]) -> str:
        return f"{match[1]}={MASK}" if is_secret(match[1], match[2]) else match[0]

    def hide_in_yaml(match: re.Match[str]) -> str:
        value = match[4].strip("'")
        is_text = value not in ("null", "true", "false", "[]", "{}") and not re.fullmatch(r"[-\d.]+", value)
        return f"{match[0].removesuffix(match[4])}'{MASK}'" if is_text and is_secret(match[3], value) else match[0]

    text = _IN_LABEL.sub(hide_in_label, _AFTER_SEMICOLON.sub(hide_in_label, text))
    return _IN_YAML.sub(hide_in_yaml, text)


def hide_known_secrets(text: str) -> str:
    """Mask a message, which may also quote the bare value of a secret option that this process has read."""
    for hidden, address in [*_given.items()]:
        text = text.replace(address, hidden)
    values = (str(read_secret(address)) for address in [*_given.values()] if address.startswith(SCHEME))
    for value in sorted(values, key=len, reverse=True):
        if len(value) >= MIN_SECRET_LENGTH:
            text = text.replace(value, MASK)
    return hide_passwords(text)


def hide_option(name: str, value: object) -> object:
    """Return an option's value for a label or a table."""
    if is_secret(name, value):
        return MASK
    if isinstance(value, list | tuple) and any(hide_option(name, item) is not item for item in value):
        return [hide_option(name, item) for item in value]
    return hide_address_password(value) if isinstance(value, str) and is_address(value) else value


def _hide_in_addresses(text: str) -> str:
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
    """Replace the password of a single URL or connection string, which may contain spaces.

    >>> hide_address_password("postgresql://me:two words@db/lab"), hide_address_password("my runs/lab.db")
    ('postgresql://me:***@db/lab', 'my runs/lab.db')
    >>> hide_address_password("host=db password='a b' user=me"), hide_address_password("Server=db;PWD=a b;User Id=me")
    ('host=db password=*** user=me', 'Server=db;PWD=***;User Id=me')
    """
    if _is_connection_string(address):
        address = _IN_PAIRS.sub(rf"\1{MASK}", address)
    return _hide_in_addresses(address.replace(" ", "\0")).replace("\0", " ") if "://" in address else address


def is_address(value: object) -> bool:
    """Return whether a value is a URL or a connection string with a secret, and not a text that mentions one."""
    if not isinstance(value, str):
        return False
    return ("://" in value and re.match(r"[\w+.:-]+://", value) is not None) or _is_connection_string(value)


def _is_connection_string(text: str) -> bool:
    return "=" in text and _PAIR_START.match(text) is not None and _IN_PAIRS.search(text) is not None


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
    if masked.startswith(SCHEME):
        value = os.environ.get(name_variable(masked))
        return fill_secret(masked, value) if value else None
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
