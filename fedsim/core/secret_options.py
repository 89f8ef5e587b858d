"""Recognize an option whose name marks a secret, such as a plugin's `api_key`.

Such an option is masked, kept and restored as the address `option://PLUGIN/NAME?secret=VALUE`, so it takes the same way
as the token of a URL. The plugin is part of the address, so that one plugin never gets another's secret.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

MASK = "***"
SCHEME = "option://"

_PASSWORDS = frozenset({"password", "passwd", "pwd", "passphrase"})
_SECRETS = _PASSWORDS | {"secret", "credential", "authorization", "apikey", "apitoken", "accesstoken", "secretkey"}
_KINDS_OF_KEY = frozenset(
    "access account api app auth encryption license private secret subscription".split()  # noqa: SIM905
)
_TOKENS_OF_TEXT = frozenset(
    "begin blank bos class cls end eos eot first image instruction last mask max min new newline next oov pad padding "  # noqa: SIM905
    "per placeholder prefix prompt response sep separator sos special start stop suffix target trigger unk "
    "unknown".split()
)
_TAG_KEYS = ("name", "kind", "method", "dataset", "codec")
_PLUGIN = re.compile(r"(?:.*/)?([\w.-]+:[\w.]+)")


@lru_cache(maxsize=4096)
def _find_kind(name: str) -> str | None:
    """Return the word that marks a name as a secret's. Of a dotted key, only the last part counts."""
    words = re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name.rpartition(".")[2])
    before, last = ["", "", *(word.lower() for word in words)][-2:]
    if last == "token":
        return None if before in _TOKENS_OF_TEXT else last
    last = last.removesuffix("s")
    return last if last in _SECRETS or (last == "key" and before in _KINDS_OF_KEY) else None


def is_secret(name: str, value: object) -> bool:
    """Return whether an option holds a password, a key or a token of a service.

    >>> [is_secret(name, "abc") for name in ("data.api_key", "HF_TOKEN", "clientSecret", "pad_token", "token_env")]
    [True, True, True, False, False]
    """
    kind = _find_kind(name)
    if not isinstance(value, str):
        return kind in _PASSWORDS and type(value) is int
    # Such as <pad> or [CLS].
    is_special_token = kind == "token" and value[:1] + value[-1:] in ("<>", "[]")
    return kind is not None and bool(value) and not is_special_token


class OptionPlace(NamedTuple):
    """Where a walk over a scenario stands: the nearest plugin, and the keys below it, or else from the top."""

    plugin: str = ""
    path: tuple[str, ...] = ()
    secret_name: str = ""

    def enter(self, section: Mapping[Any, Any]) -> OptionPlace:
        """Return the place of a section's keys."""
        # A scenario's own `name` is free text.
        for key in () if "rounds" in section and not self.path else _TAG_KEYS:
            tag = section.get(key)
            if isinstance(tag, str) and ":" in tag and (found := _PLUGIN.fullmatch(tag)):
                return OptionPlace(found[1])
        return self

    def step(self, key: object) -> OptionPlace:
        """Return the place of a value. All of a list, or of a plugin's mapping, shares a secret's name."""
        name = str(key)
        inherited = self.secret_name if self.plugin or isinstance(key, int) else ""
        return OptionPlace(self.plugin, (*self.path, name), name if _find_kind(name) else inherited)

    def to_address(self, value: object) -> str | None:
        """Return the address of a secret at this place, or None if the value is none."""
        # The mappings of built-in data are by the names of columns and classes.
        names_a_column = not self.plugin and self.path[:1] == ("data",) and len(self.path) > 2
        if not self.secret_name or names_a_column or not is_secret(self.secret_name, value):
            return None
        name = quote("/".join(filter(None, (self.plugin, ".".join(self.path)))))
        return f"{SCHEME}{name}?secret={MASK if value == MASK else quote(json.dumps(value), safe='')}"


TOP = OptionPlace()


def read_secret(address: str) -> Any:
    """Return the option's value in an address."""
    text = address.partition("?secret=")[2]
    return text if text == MASK else json.loads(unquote(text))


def fill_secret(masked: str, value: str) -> str:
    """Return the address of an option with this value."""
    return masked.removesuffix(MASK) + quote(json.dumps(value), safe="")


def name_variable(address: str) -> str:
    """Return the environment variable that can hold an option's secret.

    >>> name_variable("option://data.py%3Aload/api_key?secret=***")
    'FEDSIM_SECRET_API_KEY'
    """
    return "FEDSIM_SECRET_" + re.sub(r"\W", "_", _read_name(address).rpartition("/")[2]).upper()


def describe_address(address: str) -> str:
    """Name a masked address, or the option that it stands for, in a message."""
    if not address.startswith(SCHEME):
        return address
    plugin, _, key = _read_name(address).rpartition("/")
    return f"`{key}` of {plugin}" if plugin else f"`{key}`"


def _read_name(address: str) -> str:
    return unquote(address.removeprefix(SCHEME).partition("?")[0])
