"""The public surface of every release still exists: it may only grow."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import fields
from typing import Any

import pytest

from fedsim.core.config.serialization import ADDED_LATER
from tests.compat import surface
from tests.compat.freeze import RELEASES

SNAPSHOTS = {path.parent.name: json.loads(path.read_text()) for path in sorted(RELEASES.glob("*/surface.json"))}
each_release = pytest.mark.parametrize("release", SNAPSHOTS)
pytestmark = pytest.mark.filterwarnings("ignore:.*import fedsim\\.(strategies|clients):DeprecationWarning")

CHANGED_DEFAULTS = {
    ("0.1", "Scenario", "engine"): "`auto` gives the same results as `serial`",
    ("0.1", "Npz", "divide_by"): "null divides by 1, and only rejects bytes in a new run",
    ("0.9", "Table", "repeated_times"): "`auto` only accepts tables that `error` refused, and has its hash",
}
CHANGED_SIGNATURES = {
    # Both forms work; test_programs.py shows it.
    ("Comparison", "write"),
    ("Metric", ""),
    ("partitions", ""),
    ("laws", ""),
    ("play", ""),
    ("sources", ""),
    ("Kernel", "train"),
    ("LaneResult", ""),
    ("Adam", "init"),
    ("Momentum", "init"),
}
NEVER_WRITTEN = {("columns", "probe_s"), ("columns", "save_s")}
"""Release 0.1 declared these columns, but its rounds.csv did not have them."""


def broken_calls(old: str, new: str) -> Iterator[str]:
    """Yield the ways in which a call that fits the signature `old` fails with `new`."""

    def split(text: str) -> tuple[list[str], dict[str, bool], set[str]]:
        words = text.split()
        starred = [place for place, word in enumerate(words) if word.startswith("*")]
        positional = [word.rstrip("=") for word in words[: min(starred, default=len(words))]]
        optional = {word.rstrip("="): word.endswith("=") for word in words if not word.startswith("*")}
        return positional, optional, {"*" * words[place].count("*") for place in starred if words[place] != "*"}

    (was_positional, was_optional, was_starred), (positional, optional, starred) = split(old), split(new)
    if positional[: len(was_positional)] != was_positional:
        yield f"the positional parameters were {was_positional}"
    yield from (f"{stars} is gone" for stars in was_starred - starred)
    yield from (f"{name} is gone" for name in was_optional if name not in optional and "**" not in starred)
    yield from (f"{name} is required" for name, can in optional.items() if not can and was_optional.get(name, True))


@pytest.mark.parametrize(
    ("new", "breaks"),
    [
        ("a b= * c=", False),
        ("a= b= d= * c= e=", False),
        ("a d= b= * c=", True),
        ("a b * c=", True),
        ("a * b= c=", True),
        ("a b=", True),
        ("a b= * c= d", True),
    ],
)
def test_signatures_may_grow_but_not_change(new: str, breaks: bool) -> None:
    assert bool(list(broken_calls("a b= * c=", new))) == breaks


def missing_from(name: str, before: dict[str, Any]) -> Iterator[str]:
    try:
        value = surface.resolve(name)
    except ImportError:
        yield f"{name} is gone: add it to fedsim/compat/moved.json"
        return
    now = surface.describe(value)
    for member, signature in before.items():
        if (name.partition(":")[2], member) in CHANGED_SIGNATURES:
            continue
        if member not in now:
            yield f"{name}.{member} is gone"
        elif signature is not None and now[member] is not None:
            function = getattr(value, member) if member else value.__init__ if isinstance(value, type) else value
            for old, new in getattr(function, "old_keywords", {}).items():
                signature = re.sub(rf"\b{old}\b", new, signature)
            yield from (f"{name}.{member}: {text}" for text in broken_calls(signature, str(now[member])))


@each_release
@pytest.mark.slow
def test_python_names_and_signatures_remain(release: str) -> None:
    names = SNAPSHOTS[release]["python"]
    assert "\n".join(line for name, before in names.items() for line in missing_from(name, before)) == ""


@each_release
def test_scenario_keys_keep_their_defaults(release: str) -> None:
    changed = []
    for name, before in SNAPSHOTS[release]["keys"].items():
        now = {key.name: surface.default_of(key) for key in surface.keys_of(surface.resolve(name))}
        changed += [
            f"{name}.{key}: was {default}, is {now.get(key, 'gone')}"
            for key, default in before.items()
            if key not in now or default not in ("required", now[key])
            if (release, name.partition(":")[2], key) not in CHANGED_DEFAULTS
        ]
    assert changed == []


def test_keys_added_since_the_last_release_are_marked_later() -> None:
    """Without `field(default=..., metadata=LATER)`, a new key changes the hash of every stored run."""
    last = max(SNAPSHOTS, key=lambda release: [*map(int, release.split("."))])
    unmarked = [
        f"{name}.{key.name}"
        for name, before in SNAPSHOTS[last]["keys"].items()
        for key in fields(surface.resolve(name))
        if key in surface.keys_of(surface.resolve(name))
        and key.name not in before
        and not ADDED_LATER.items() <= key.metadata.items()
    ]
    assert unmarked == []


def test_flags_routes_metrics_columns_and_exit_codes_remain() -> None:
    now = surface.interface()
    gone = [
        f"{release}, {part}: {entry}"
        for release, snapshot in SNAPSHOTS.items()
        for part, entries in snapshot["interface"].items()
        for entry in entries
        if entry not in now[part] and (part, entry) not in NEVER_WRITTEN
    ]
    assert gone == []
