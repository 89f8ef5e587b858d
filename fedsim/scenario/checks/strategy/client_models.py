"""Check strategies whose clients keep their own models, such as FedAWE and FedPBC."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import MemoryOptions


def _strategy_has_per_client_models(strategy: Any) -> bool:
    return strategy.rule is not None and strategy.rule.has_client_models


@register_check("memory.dtype", for_each_strategy=True)
def check_client_model_dtype(strategy: Any, memory: MemoryOptions) -> ProblemIterator:
    """Require `memory.dtype: float32` if a strategy stores one model per client.

    In a smaller data type, these models would lose precision in every round.
    """
    if _strategy_has_per_client_models(strategy):
        yield ("memory", "dtype"), f"{strategy.name} stores the clients' models and needs float32, got {memory.dtype}"


@register_check("uplink", for_each_strategy=True)
def reject_compression_with_client_models(strategy: Any, uplink: Any) -> ProblemIterator:
    """Reject update compression for strategies whose clients keep training while they are unavailable.

    The server does not have the models that these clients started from, so it could not decode their updates.
    """
    if _strategy_has_per_client_models(strategy) and strategy.rule.trains_offline:
        text = f"compresses updates, but in {strategy.name} clients send models that they trained while unavailable"
        yield ("uplink",), f"{text}; remove this section"
