"""The `about` decorator, which registers a check and names the settings that trigger it.

    @about("client.clip_update")
    def check_clipping_has_server(strategy, client):
        if strategy.name == "gossip":
            yield ("client", "clip_update"), "clips updates sent to a server, but gossip has no server"

A check's parameters name the sections that it needs (or `folder`). It runs only if all of them are valid. Checks are
discovered in every module of this package, so there is no list to edit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from functools import cache
from importlib import import_module
from inspect import signature
from pkgutil import walk_packages
from typing import Any, TypeVar

from fedsim.core.config.class_cache import cache_per_class

Found = Iterator[tuple[tuple[str, ...], str]]
F = TypeVar("F", bound=Callable[..., Found])


@dataclass(frozen=True)
class CheckTrigger:
    """A trigger: a section that is present, a key with a non-empty, non-default value, or a key that equals `word`."""

    section: str
    key: str = ""
    word: str = ""
    is_method: bool = False
    """Whether the key is a method, whose return value is tested."""


@dataclass(frozen=True)
class Check:
    """A check, which runs if one of its `topics` matches and all sections that it `needs` are valid.

    If `each` is True, the check also runs for each strategy under `compare:`.
    """

    asks: Callable[..., Found]
    needs: tuple[str, ...]
    topics: tuple[CheckTrigger, ...]
    each: bool


def about(*topics: str, each: bool = False) -> Callable[[F], F]:
    """Register a check that runs if any of the topics matches.

    A topic has the form `section`, `section.key`, `section.key=value` or `section.method()`.
    A method is called only on concrete classes, not on the base classes in `fedsim.core.contracts`.
    """

    def noted(check: F) -> F:
        check.__dict__["check"] = Check(
            check, tuple(signature(check).parameters), tuple(map(_parse_topic, topics)), each
        )
        return check

    return noted


def _parse_topic(text: str) -> CheckTrigger:
    key, _, word = text.partition("=")
    section, _, inner = key.partition(".")
    return CheckTrigger(section, inner.removesuffix("()"), word, inner.endswith("()"))


def trial_population_size(rule: Any) -> int:
    """Return the number of clients with which to test a rule: the length of its list of probabilities, or two."""
    listed = getattr(rule, "probabilities", None)
    return len(listed) if isinstance(listed, tuple) else 2


@cache
def list_checks() -> tuple[Check, ...]:
    """Return all checks in this package, ordered by module."""
    package = __name__.rpartition(".")[0]
    modules = [import_module(found.name) for found in walk_packages(import_module(package).__path__, f"{package}.")]
    members = (member for module in modules for member in vars(module).values() if callable(member))
    return tuple(dict.fromkeys(member.check for member in members if isinstance(getattr(member, "check", None), Check)))


@cache_per_class
def get_defaults(cls: type) -> Mapping[str, Any]:
    """Return the defaults of a config's keys."""
    found = {f.name: f.default for f in fields(cls)} if is_dataclass(cls) else {}
    made = {f.name: f.default_factory() for f in fields(cls) if f.default_factory is not MISSING} if found else {}
    return {name: value for name, value in (found | made).items() if value is not MISSING}
