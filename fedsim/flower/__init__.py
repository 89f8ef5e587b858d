"""Use fedsim from Flower: run a scenario as a Flower app, or use an aggregation rule in your own ServerApp."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fedsim.flower.server_side import strategy

__all__ = ["strategy"]


def __getattr__(name: str) -> Any:
    """Import `strategy` on first use, because it loads Flower."""
    if name == "strategy":
        from fedsim.flower.server_side import strategy

        return strategy
    raise AttributeError(f"module 'fedsim.flower' has no attribute '{name}'")
