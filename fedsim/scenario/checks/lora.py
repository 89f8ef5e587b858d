"""Check that `model.lora` and its method are compatible with the rest of a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core import LocalWork
from fedsim.models.lora import find_lora
from fedsim.models.starting import Weights
from fedsim.scenario.checks.triggers import Found, about

METHOD = ("model", "lora", "method")
_PERIODIC_CORRECTIONS = ("scaffnew", "amplified_scaffold")
"""The drift corrections that update the whole model in selected rounds only."""


@about("model.lora")
def check_lora_start(model: Any) -> Found:
    """Reject initializers that would randomize the LoRA factor B, because round 0 must be the base model."""
    init = getattr(model, "init", "module")
    if find_lora(model) is not None and init != "module" and not isinstance(init, Weights):
        text = f"{init} would reinitialize the LoRA adapters, but their factor B must start at zero"
        yield ("model", "init"), f"{text}; remove this key, or load the base with `init: {{file: ...}}`"


@about("model.lora", each=True)
def check_moving_base(model: Any, strategy: Any) -> Found:
    """Require linear aggregation for LoRA methods that add the aggregation error to the base weights."""
    lora = find_lora(model)
    if lora is not None and lora.moves_base and (reason := _explain_inexact_aggregation(strategy)):
        text = f"{lora.method} corrects the base weights so that the clients' models are aggregated exactly"
        yield ("strategy",), f"model.lora.method: {text}, but {reason}; use another strategy, or method: fedit or ffa"


def _explain_inexact_aggregation(strategy: Any) -> str | None:
    rule = strategy.rule
    if rule is None:
        return f"{strategy.name} has no server with known aggregation weights"
    correction = rule.corrected_by()
    if not rule.linear or (correction is not None and not correction.linear):
        return f"the update of {strategy.name} is not linear in the clients' updates"
    if rule.server_optimizer is not None or rule.server_weight_decay:
        return "a server optimizer or server_weight_decay changes the aggregated factors"
    if getattr(rule, "server_noise", None):
        return "the correction would reveal the clients' updates without server_noise"
    return None


@about("model.lora", each=True)
def check_paused_factor_with_strategy(model: Any, strategy: Any) -> Found:
    """Reject strategies that cannot keep one LoRA factor fixed for a round, as alternating methods require."""
    lora, rule = find_lora(model), strategy.rule
    if lora is None or rule is None or lora.variant.paused(1) is None:
        return
    name = getattr(rule.corrected_by(), "name", None)
    if name in _PERIODIC_CORRECTIONS:
        reason = f"{name} must update both factors in certain rounds"
    elif rule.keeps_models:
        reason = f"under {strategy.name} the clients start from their own models, which differ in both factors"
    else:
        return
    text = f"{lora.method} averages one factor per round, but {reason}"
    yield ("strategy",), f"model.lora.method: {text}; use another strategy, or method: fedit or ffa"


@about("model.lora")
def check_paused_factor_with_custom_work(model: Any, client: LocalWork) -> Found:
    """Reject user-defined local training with a LoRA method that freezes one of the two factors in each round."""
    lora = find_lora(model)
    if lora is not None and lora.variant.paused(1) and not client.ours:
        text = f"{lora.method} freezes a factor in each round, but client.work and client.app decide what they train"
        yield METHOD, f"{text}; use the built-in training, or another method"


@about("model.lora", each=True)
def check_private_factor(model: Any, strategy: Any, client: LocalWork) -> Found:
    """Reject gossip and zeroth-order training for a LoRA method that keeps one factor on the clients."""
    lora = find_lora(model)
    if lora is None or lora.variant.private is None:
        return
    text = f"{lora.method} keeps {lora.variant.private} on the clients and sends the other factor to a server"
    if strategy.name == "gossip":
        yield ("strategy",), f"model.lora.method: {text}, but gossip has no server; use another strategy or method"
    elif client.work.restores:
        yield METHOD, f"{text}, but the scalars of {client.work.name} encode both factors; use another method"
