"""Custom drift corrections: a user's frozen dataclass derived from `Correction`."""

from __future__ import annotations

from fedsim.core.contracts import Correction
from fedsim.plugins.extension_point import Door, derived, made
from fedsim.plugins.reference import Thing

CALLED = (
    "begin",
    "remember",
    "start",
    "order",
    "ask",
    "step",
    "problems",
    "problems_in",
    "memory_means",
    "regrouped",
    "known",
)
"""The methods that the engine calls on a correction. An error in one is reported with the user's file and line."""


def config(door: Door, thing: Thing) -> type:
    """Validate a user's correction class and return its config class for `correction: {name: ...}`."""
    cls = derived(door, thing, Correction, "a correction has start and step")
    return made(door, thing, "name", cls, guard=CALLED)


DOOR = Door(
    "fedsim.corrections",
    "a correction: a frozen dataclass derived from fedsim.core.Correction, with start and step",
    config,
)
