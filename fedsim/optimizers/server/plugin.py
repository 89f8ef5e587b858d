"""Server optimisers that are not ours: a user's own frozen dataclass `Transform`."""

from __future__ import annotations

from functools import wraps
from typing import Any

import numpy as np

from fedsim.core.server_optimizer import Server, Transform, Vector
from fedsim.plugins.errors import ForeignError, guarded
from fedsim.plugins.extension_point import Door, derived, made
from fedsim.plugins.reference import Thing

CALLED = ("init", "rest")
"""What the server calls of a transform beside `apply`; what fails in there is told with its own file and line."""


def config(door: Door, thing: Thing) -> type:
    """Return a user's transform as the config class under `server_optimizer:`: itself, called by its reference."""
    cls = derived(door, thing, Transform, "a server optimiser has init and apply")
    apply = guarded(cls.apply, str(thing.text))

    @wraps(cls.apply)
    def applying(self: Transform, state: Any, update: Vector, server: Server) -> Any:
        found = apply(self, state, update, server)
        if not isinstance(found, tuple) or len(found) != 2 or np.shape(found[1]) != np.shape(update):
            text = f"apply must return (state, update), the update of shape {np.shape(update)}"
            raise ForeignError(f"{thing.text}: {thing.place}: {text}")
        return found

    return made(door, thing, "kind", cls, methods={"apply": applying}, guard=CALLED)


DOOR = Door(
    "fedsim.server_optimizers",
    "a server optimiser: a frozen dataclass derived from fedsim.optimizers.server.Transform, with init and apply",
    config,
)
