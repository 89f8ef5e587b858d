"""What happened to a scenario's values between its files and its validated form."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from fedsim.core import Problem
from fedsim.scenario.yaml_tree import SourceLocation

KeyPath = tuple[str, ...]
Fate = Literal["replaced", "dropped", "kept", "overruled"]


@dataclass(frozen=True)
class Change:
    """What a later file or an override did to a value that was written at `location`.

    A value is `replaced` by another for the same key, `dropped` with its section, or `kept` although the section now
    names another choice. An override that is replaced or dropped is `overruled`. `cause` is the later value with its
    key. A change is `expected` if it needs no warning.
    """

    path: KeyPath
    value: str
    location: SourceLocation
    fate: Fate
    cause: str
    cause_location: SourceLocation
    expected: bool


@dataclass(frozen=True)
class History:
    """The record from which warnings and `fedsim validate --show` are written."""

    changes: tuple[Change, ...] = ()
    overridden: frozenset[KeyPath] = frozenset()
    """The keys that an override has set, as opposed to a file."""
    references: Mapping[KeyPath, KeyPath] = field(default_factory=dict)
    """For each key whose value is a reference, the key that it refers to."""
    unset_variables: tuple[Problem, ...] = ()
