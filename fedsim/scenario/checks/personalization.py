"""Check that a personalization method is compatible with the rest of a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core import LocalTrainingConfig
from fedsim.scenario.checks.triggers import ProblemIterator, register_check


@register_check("personal", for_each_strategy=True)
def check_personalization_has_server(personal: Any, strategy: Any) -> ProblemIterator:
    """Reject personalization in gossip, where no part of the model is shared through a server."""
    if strategy.name == "gossip":
        text = "needs a server's model, but in gossip every client already has a model of its own"
        yield ("personal", "method"), f"{text}; remove `personal`, or choose a strategy with a server"


@register_check("personal")
def reject_custom_training_if_personalized(personal: Any, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject user-defined local training with a personalization method that changes the local training steps."""
    if personal.changes_training and not client.uses_built_in_training:
        key = "work" if client.app is None else "app"
        text = f"{personal.method} changes the local steps, but client.{key} runs its own training loop"
        yield ("personal", "method"), f"{text}; remove client.{key}, or use local, fedper, lg or fedbn"
    elif client.work.sends_scalars:
        text = f"{client.work.name} sends scalars that would reveal the updates of the private parameters too"
        yield ("personal", "method"), f"{text}; remove `personal` or client.work"


@register_check("personal")
def check_personalization_supports_async(personal: Any, server: Any) -> ProblemIterator:
    """Reject an asynchronous server with a personalization method that trains every client in every round."""
    if personal.trains_offline and server is not None and server.kind == "buffered":
        text = f"{personal.method} trains every client in every round, but a buffered server has no common rounds"
        yield ("personal", "method"), f"{text}; use `server: {{kind: rounds}}`, or train only the participants"
