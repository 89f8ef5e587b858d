"""Participation probabilities that vary over time (`participation.modulate`). Each pattern has its own module."""

from __future__ import annotations

from functools import cache
from typing import Annotated

from fedsim.core.config.catalog import discover_config_classes
from fedsim.core.config.tagged_unions import OneOf
from fedsim.participation.modulations.config import Modulation


@cache
def get_catalog() -> dict[str, type[Modulation]]:
    """Return a dict from the name of each built-in modulation, such as `sine`, to its config class.

    A modulation varies the participation probabilities over time. It is set under `participation.modulate`.

    >>> sorted(get_catalog())
    ['interleaved', 'sine', 'staircase']
    """
    return discover_config_classes(__name__, __path__, "kind")


AnyModulation = Annotated[Modulation, OneOf("kind", get_catalog)]
"""The type of `participation.modulate`: any subclass of `Modulation`, selected by its `kind`."""
