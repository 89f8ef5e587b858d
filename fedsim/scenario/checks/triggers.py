"""What a check is about, said above it: it runs where a scenario says something there, and nowhere else.

    @about("client.clip_update")
    def updates_that_are_clipped_are_sent_to_a_server(strategy, client):
        if strategy.name == "gossip":
            yield ("client", "clip_update"), "clips what a client sends to a server, and in gossip clients send models"

A check names the sections that it looks at as its parameters (`folder` too), and runs when all of them are valid. Any
file of this room may hold checks; no list is to be edited.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from functools import cache
from importlib import import_module
from inspect import signature
from pkgutil import walk_packages
from typing import Any, TypeVar

from fedsim.core.config.class_cache import of_class

Found = Iterator[tuple[tuple[str, ...], str]]
F = TypeVar("F", bound=Callable[..., Found])


@dataclass(frozen=True)
class Topic:
    """A section that is given, or a key in it that holds something, other than its default or just that word."""

    section: str
    key: str = ""
    word: str = ""
    told: bool = False
    """Whether the key is a method that tells."""


@dataclass(frozen=True)
class Check:
    """A check, and when it runs: where one of its topics comes up, and all sections that it `needs` are valid.

    `each` says that strategies under `compare:` are asked as the one under `strategy:` is.
    """

    asks: Callable[..., Found]
    needs: tuple[str, ...]
    topics: tuple[Topic, ...]
    each: bool


def about(*topics: str, each: bool = False) -> Callable[[F], F]:
    """Say what a check is about: `section`, `section.key`, `section.key=word` or `section.method()`, any of them.

    A method counts where a class has one of its own, not where it is the contract's.
    """

    def noted(check: F) -> F:
        check.__dict__["check"] = Check(check, tuple(signature(check).parameters), tuple(map(_topic, topics)), each)
        return check

    return noted


def _topic(text: str) -> Topic:
    key, _, word = text.partition("=")
    section, _, inner = key.partition(".")
    return Topic(section, inner.removesuffix("()"), word, inner.endswith("()"))


def crowd(rule: Any) -> int:
    """Return how many clients a rule can be tried on: as many as it lists probabilities for, else two."""
    listed = getattr(rule, "probabilities", None)
    return len(listed) if isinstance(listed, tuple) else 2


@cache
def checks() -> tuple[Check, ...]:
    """Return every check in the files of this room, file by file."""
    room = __name__.rpartition(".")[0]
    modules = [import_module(found.name) for found in walk_packages(import_module(room).__path__, f"{room}.")]
    members = (member for module in modules for member in vars(module).values() if callable(member))
    return tuple(dict.fromkeys(member.check for member in members if isinstance(getattr(member, "check", None), Check)))


@of_class
def defaults(cls: type) -> Mapping[str, Any]:
    """Return the defaults of a config's keys."""
    found = {f.name: f.default for f in fields(cls)} if is_dataclass(cls) else {}
    made = {f.name: f.default_factory() for f in fields(cls) if f.default_factory is not MISSING} if found else {}
    return {name: value for name, value in (found | made).items() if value is not MISSING}
