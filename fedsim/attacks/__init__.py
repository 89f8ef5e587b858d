"""Attacks, one per module. `base` has the interface, and `hooks` runs an attack on the clients."""

from __future__ import annotations

from typing import Annotated

from fedsim.attacks.base import Attack, TrialRows
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.tagged_unions import OneOf

__all__ = ["Attack"]

get_catalog = create_lazy_catalog(__name__, "kind")
AnyAttack = Annotated[Attack, OneOf("kind", get_catalog, "fedsim.attacks.plugin:EXTENSION_POINT")]
