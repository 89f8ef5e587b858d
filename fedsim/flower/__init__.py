"""Use fedsim from Flower: run a scenario as a Flower app, or use an aggregation rule in your own ServerApp."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fedsim.flower.mod import identity_mod
    from fedsim.flower.server_side import strategy

__all__ = ["identity_mod", "strategy"]

_WHERE = {"identity_mod": "fedsim.flower.mod", "strategy": "fedsim.flower.server_side"}


def __getattr__(name: str) -> Any:
    """Import a public name on first use, so that a ClientApp does not load the server's libraries."""
    if name in _WHERE:
        return getattr(import_module(_WHERE[name]), name)
    raise AttributeError(f"module 'fedsim.flower' has no attribute '{name}'")
