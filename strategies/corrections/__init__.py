"""Corrections for client drift, which work with any rule: `strategy: {correction: {name: scaffold}}`.

A module in this package that defines a `Correction` with a `name` field is discovered automatically.
"""

from __future__ import annotations

from functools import cache

from fedsim.core import Correction
from fedsim.core.config.catalogue import discover


@cache
def catalogue() -> dict[str, type[Correction]]:
    """Return the built-in corrections by their name in `correction: {name: ...}`."""
    return discover(__name__, __path__, "name")
