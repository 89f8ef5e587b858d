"""The built-in participation processes. Each is one file, discovered automatically."""

from __future__ import annotations

from functools import cache
from typing import Annotated

from fedsim.core.config.catalogue import discover
from fedsim.core.config.tagged import OneOf
from fedsim.participation.config import Participation
from fedsim.participation.plugin import EXTENSION_POINT


@cache
def catalogue() -> dict[str, type[Participation]]:
    """Return every process by its name in `participation: {kind: ...}`."""
    return discover(__name__, __path__, "kind")


AnyParticipation = Annotated[Participation, OneOf("kind", catalogue, EXTENSION_POINT)]
"""The type of the section `participation:`: any process, chosen by its kind."""
