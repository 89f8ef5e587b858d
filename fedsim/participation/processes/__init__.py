"""The built-in participation processes. fedsim finds each one automatically in its own module."""

from __future__ import annotations

from functools import cache
from typing import Annotated

from fedsim.core.config.catalog import discover_config_classes
from fedsim.core.config.tagged_unions import OneOf
from fedsim.participation.config import Participation
from fedsim.participation.plugin import EXTENSION_POINT


@cache
def get_catalog() -> dict[str, type[Participation]]:
    """Return the built-in participation processes.

    Returns
    -------
    The config class of each process, by the name that selects it under `participation.kind`.

    Examples
    --------
    >>> get_catalog()["uniform"](size=10).size
    10
    """
    return discover_config_classes(__name__, __path__, "kind")


AnyParticipation = Annotated[Participation, OneOf("kind", get_catalog, EXTENSION_POINT, packages=(__name__,))]
"""The type of the `participation:` section: any built-in or user-defined process, selected by its `kind`."""
