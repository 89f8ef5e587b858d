"""Check that user-defined local training (`client.work` or a Flower app) works with the rest of a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core import LocalTrainingConfig, Rule
from fedsim.core.training_method import BuiltInTraining
from fedsim.scenario.checks.triggers import ProblemIterator, register_check


@register_check("client.app")
def check_flower_app_exists(client: LocalTrainingConfig, folder: str) -> ProblemIterator:
    """Check that the Flower app in `client.app` exists and accepts the given options."""
    yield from ((("client", *key.split(".")), message) for key, message in client.find_problems_in(folder))


def _find_custom_training_key(client: LocalTrainingConfig) -> str | None:
    """Return the key under `client:` that selects custom training, or None for the built-in training."""
    return "app" if client.app is not None else None if isinstance(client.work, BuiltInTraining) else "work"


@register_check("client.app", "client.work")
def reject_custom_training_with_gossip(client: LocalTrainingConfig, strategy: Any) -> ProblemIterator:
    """Reject user-defined local training with gossip: it starts from the server's model, but gossip has no server."""
    key = _find_custom_training_key(client)
    if key is not None and strategy.name == "gossip":
        yield (
            ("client", key),
            "custom training starts from the server's model, but gossip has no server; choose a strategy with a server",
        )


@register_check("client.app", "client.work")
def reject_custom_training_with_correction(client: LocalTrainingConfig, strategy: Any) -> ProblemIterator:
    """Reject a client drift correction with user-defined local training, whose gradients fedsim cannot modify."""
    key = _find_custom_training_key(client)
    corrected = isinstance(strategy, Rule) and strategy.get_correction() is not None
    if key is not None and corrected:
        yield ("strategy",), f"corrects the clients' gradients, but client.{key} computes its own; remove one of them"


@register_check("client.app", "client.work", for_each_strategy=True)
def check_custom_training_proximal_mu(client: LocalTrainingConfig, strategy: Any) -> ProblemIterator:
    """Reject FedProx with custom training, which would ignore the proximal term."""
    key = _find_custom_training_key(client)
    if key is not None and getattr(strategy.rule or strategy, "proximal_mu", None):
        text = (
            f"proximal_mu would change the clients' objective, but client.{key} defines its own objective; add the "
            "proximal term in that code"
        )
        yield ("strategy", "options" if strategy.name == "stock" else "name"), text


@register_check("client.app", for_each_strategy=True)
def reject_flower_app_if_step_count_needed(client: LocalTrainingConfig, strategy: Any) -> ProblemIterator:
    """Reject a Flower app with a strategy, such as FedNova, that must know each client's number of local steps."""
    if strategy.rule is not None and strategy.rule.needs_steps:
        text = "divides by each client's number of steps; choose another strategy"
        yield ("client", "app"), f"a Flower app chooses its own number of steps, but {strategy.rule.name} {text}"


@register_check("client.work", for_each_strategy=True)
def check_strategy_supports_zeroth_order(client: LocalTrainingConfig, strategy: Any) -> ProblemIterator:
    """Reject zeroth-order training if the strategy needs models or extra vectors; its clients send only scalars."""
    if client.work.sends_scalars and strategy.name == "stock":
        text = "sends scalars, but Flower's built-in strategies need models; choose another strategy"
        yield ("client", "work"), f"{client.work.name} {text}"
    elif client.work.sends_scalars and not getattr(strategy, "has_no_hooks", True):
        text = (
            f"sends only scalars that encode its update, but {strategy.name} needs other vectors too; choose another "
            "strategy"
        )
        yield ("client", "work"), f"{client.work.name} {text}"


@register_check("uplink.feedback")
def reject_zeroth_order_error_feedback(client: LocalTrainingConfig, uplink: Any) -> ProblemIterator:
    """Reject error feedback with zeroth-order training, whose random directions change in every round."""
    if client.work.sends_scalars and uplink.feedback != "none":
        text = f"cannot be used with {client.work.name}, whose random directions change in every round"
        yield ("uplink", "feedback"), f"{text}; remove this key"
