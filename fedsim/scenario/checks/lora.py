"""Check that `model.lora` and its method are compatible with the rest of a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core import LocalTrainingConfig
from fedsim.models.initialization import WeightsFile
from fedsim.models.lora import find_lora
from fedsim.scenario.checks.triggers import ProblemIterator, register_check

METHOD_KEY = ("model", "lora", "method")
_PERIODIC_CORRECTIONS = ("scaffnew", "amplified_scaffold")
"""The drift corrections that update the whole model in selected rounds only."""


@register_check("model.lora")
def check_lora_initialization(model: Any) -> ProblemIterator:
    """Reject initializers that would randomize the LoRA matrix B, because training must start from the base model."""
    init = getattr(model, "init", "module")
    if find_lora(model) is not None and init != "module" and not isinstance(init, WeightsFile):
        text = f"{init} would reinitialize the LoRA adapters, but their factor B must start at zero"
        yield ("model", "init"), f"{text}; remove this key, or load the base with `init: {{file: ...}}`"


@register_check("model.lora", for_each_strategy=True)
def check_exact_lora_aggregation(model: Any, strategy: Any) -> ProblemIterator:
    """Require a linear aggregation rule for LoRA methods that aggregate the clients' weight changes exactly.

    Averaging the LoRA matrices A and B separately does not give the average of their products. These methods add the
    difference to the weights of the base model.
    """
    lora = find_lora(model)
    if lora is not None and lora.updates_base_weights and (reason := _explain_inexact_aggregation(strategy)):
        text = f"{lora.method} corrects the base weights so that the clients' models are aggregated exactly"
        yield ("strategy",), f"model.lora.method: {text}, but {reason}; use another strategy, or method: fedit or ffa"


def _explain_inexact_aggregation(strategy: Any) -> str | None:
    rule = strategy.rule
    if rule is None:
        return f"{strategy.name} has no server with known aggregation weights"
    correction = rule.get_correction()
    if not rule.linear or (correction is not None and not correction.linear):
        return f"the update of {strategy.name} is not linear in the clients' updates"
    if rule.server_optimizer is not None or rule.server_weight_decay:
        return "a server optimizer or server_weight_decay changes the aggregated factors"
    if getattr(rule, "server_noise", None):
        return "the correction would reveal the clients' updates without server_noise"
    return None


@register_check("model.lora", for_each_strategy=True)
def check_strategy_can_freeze_lora_factor(model: Any, strategy: Any) -> ProblemIterator:
    """Reject strategies that do not work with alternating LoRA, which trains only matrix A or only B in each round."""
    lora, rule = find_lora(model), strategy.rule
    if lora is None or rule is None or lora.method_implementation.get_factor_frozen_in_round(1) is None:
        return
    name = getattr(rule.get_correction(), "name", None)
    if name in _PERIODIC_CORRECTIONS:
        reason = f"{name} must update both factors in certain rounds"
    elif rule.has_client_models:
        reason = f"under {strategy.name} the clients start from their own models, which differ in both factors"
    else:
        return
    text = f"{lora.method} averages one factor per round, but {reason}"
    yield ("strategy",), f"model.lora.method: {text}; use another strategy, or method: fedit or ffa"


@register_check("model.lora")
def check_training_can_freeze_lora_factor(model: Any, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject user-defined local training with a LoRA method that freezes one of the two factors in each round."""
    lora = find_lora(model)
    if (
        lora is not None
        and lora.method_implementation.get_factor_frozen_in_round(1)
        and not client.uses_built_in_training
    ):
        text = f"{lora.method} freezes a factor in each round, but client.work and client.app decide what they train"
        yield METHOD_KEY, f"{text}; use the built-in training, or another method"


@register_check("model.lora", for_each_strategy=True)
def check_private_lora_matrix_is_supported(model: Any, strategy: Any, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject gossip and zeroth-order training if each client keeps one of the two LoRA matrices private."""
    lora = find_lora(model)
    if lora is None or lora.method_implementation.private_factor is None:
        return
    factor = lora.method_implementation.private_factor
    text = f"{lora.method} keeps {factor} on the clients and sends the other factor to a server"
    if strategy.name == "gossip":
        yield ("strategy",), f"model.lora.method: {text}, but gossip has no server; use another strategy or method"
    elif client.work.sends_scalars:
        conflict = f"zeroth-order training ({client.work.name}) updates both LoRA factors together"
        yield METHOD_KEY, f"{text}, but {conflict}; use another method"
