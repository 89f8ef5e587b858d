"""Check strategies whose clients keep their own models, such as FedAWE and FedPBC."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.checks.triggers import Found, about
from fedsim.scenario.sections import MemoryOptions


def _keeps_own_models(strategy: Any) -> bool:
    return strategy.rule is not None and strategy.rule.keeps_models


@about("memory.dtype", each=True)
def check_own_models_are_exact(strategy: Any, memory: MemoryOptions) -> Found:
    """Reject a `memory.dtype` below float32 if clients store their own models, which it would round repeatedly."""
    if _keeps_own_models(strategy):
        yield ("memory", "dtype"), f"{strategy.name} stores the clients' models and needs float32, got {memory.dtype}"


@about("uplink", each=True)
def check_own_models_are_compressible(strategy: Any, uplink: Any) -> Found:
    """Reject compression if clients train while offline, because the server lacks the model that they started from."""
    if _keeps_own_models(strategy) and strategy.rule.trains_offline:
        text = f"compresses updates, but in {strategy.name} clients send models that they trained while unavailable"
        yield ("uplink",), f"{text}; remove this section"
