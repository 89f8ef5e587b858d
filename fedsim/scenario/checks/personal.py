"""Check that a personalization method is compatible with the rest of a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core import LocalWork
from fedsim.scenario.checks.triggers import Found, about


@about("personal", each=True)
def check_personalization_has_server(personal: Any, strategy: Any) -> Found:
    """Reject personalization in gossip, where no part of the model is shared through a server."""
    if strategy.name == "gossip":
        text = "needs a server's model, but in gossip every client already has a model of its own"
        yield ("personal", "method"), f"{text}; remove `personal`, or choose a strategy with a server"


@about("personal")
def check_personalization_training(personal: Any, client: LocalWork) -> Found:
    """Reject custom local training with a method that changes the local steps."""
    if personal.changes_training and not client.ours:
        key = "work" if client.app is None else "app"
        text = f"{personal.method} changes the local steps, but client.{key} runs its own training loop"
        yield ("personal", "method"), f"{text}; remove client.{key}, or use local, fedper, lg or fedbn"
    elif client.work.restores:
        text = f"{client.work.name} sends scalars that would reveal the updates of the private parameters too"
        yield ("personal", "method"), f"{text}; remove `personal` or client.work"


@about("personal")
def check_offline_training_has_rounds(personal: Any, server: Any) -> Found:
    """Reject an asynchronous server with a personalization method that trains every client in every round."""
    if personal.trains_offline and server is not None and server.kind == "buffered":
        text = f"{personal.method} trains every client in every round, but a buffered server has no common rounds"
        yield ("personal", "method"), f"{text}; use `server: {{kind: rounds}}`, or train only the participants"
