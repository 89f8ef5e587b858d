"""Check strategies whose clients keep their own models, such as FedAWE and FedPBC."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import MemoryOptions


def _keeps_own_models(strategy: Any) -> bool:
    return strategy.rule is not None and strategy.rule.has_client_models


@register_check("memory.dtype", for_each_strategy=True)
def check_client_model_dtype(strategy: Any, memory: MemoryOptions) -> ProblemIterator:
    """Reject a `memory.dtype` below float32 if clients store their own models, which it would round repeatedly."""
    if _keeps_own_models(strategy):
        yield ("memory", "dtype"), f"{strategy.name} stores the clients' models and needs float32, got {memory.dtype}"


@register_check("uplink", for_each_strategy=True)
def check_client_model_compression(strategy: Any, uplink: Any) -> ProblemIterator:
    """Reject compression if clients train while offline, because the server lacks the model that they started from."""
    if _keeps_own_models(strategy) and strategy.rule.trains_offline:
        text = f"compresses updates, but in {strategy.name} clients send models that they trained while unavailable"
        yield ("uplink",), f"{text}; remove this section"
