"""Check that user-defined local training (`client.work` or a Flower app) works with the rest of a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core import LocalWork, Rule
from fedsim.core.client_work import OwnWork
from fedsim.scenario.checks.triggers import Found, about


@about("client.app")
def check_app_exists(client: LocalWork, folder: str) -> Found:
    """Check that the Flower app in `client.app` exists and accepts the given options."""
    yield from ((("client", *key.split(".")), message) for key, message in client.problems_in(folder))


def _find_custom_training_key(client: LocalWork) -> str | None:
    """Return the key under `client:` that selects custom training, or None for the built-in training."""
    return "app" if client.app is not None else None if isinstance(client.work, OwnWork) else "work"


@about("client.app", "client.work")
def check_custom_training_gossip(client: LocalWork, strategy: Any) -> Found:
    """Reject user-defined local training with gossip, which has no server model for it to start from."""
    key = _find_custom_training_key(client)
    if key is not None and strategy.name == "gossip":
        yield (
            ("client", key),
            "custom training starts from the server's model, but gossip has no server; choose a strategy with a server",
        )


@about("client.app", "client.work")
def check_custom_training_correction(client: LocalWork, strategy: Any) -> Found:
    """Reject a client drift correction with user-defined local training, whose gradients fedsim cannot modify."""
    key = _find_custom_training_key(client)
    corrected = isinstance(strategy, Rule) and strategy.corrected_by() is not None
    if key is not None and corrected:
        yield ("strategy",), f"corrects the clients' gradients, but client.{key} computes its own; remove one of them"


@about("client.app", "client.work", each=True)
def check_custom_training_proximal_mu(client: LocalWork, strategy: Any) -> Found:
    """Reject FedProx with custom training, which would ignore the proximal term."""
    key = _find_custom_training_key(client)
    if key is not None and getattr(strategy.rule or strategy, "proximal_mu", None):
        text = (
            f"proximal_mu would change the clients' objective, but client.{key} defines its own objective; add the "
            "proximal term in that code"
        )
        yield ("strategy", "options" if strategy.name == "stock" else "name"), text


@about("client.app", each=True)
def check_app_step_counts(client: LocalWork, strategy: Any) -> Found:
    """Reject a Flower app with a strategy, such as FedNova, that must know each client's number of local steps."""
    if strategy.rule is not None and strategy.rule.needs_steps:
        text = "divides by each client's number of steps; choose another strategy"
        yield ("client", "app"), f"a Flower app chooses its own number of steps, but {strategy.rule.name} {text}"


@about("client.work", each=True)
def check_zeroth_order_strategy(client: LocalWork, strategy: Any) -> Found:
    """Reject zeroth-order training, which sends only scalars, with a strategy that needs models or extra vectors."""
    if client.work.restores and strategy.name == "stock":
        text = "sends scalars, but Flower's built-in strategies need models; choose another strategy"
        yield ("client", "work"), f"{client.work.name} {text}"
    elif client.work.restores and not getattr(strategy, "idle", True):
        text = (
            f"sends only scalars that encode its update, but {strategy.name} needs other vectors too; choose another "
            "strategy"
        )
        yield ("client", "work"), f"{client.work.name} {text}"


@about("uplink.feedback")
def check_zeroth_order_feedback(client: LocalWork, uplink: Any) -> Found:
    """Reject error feedback with zeroth-order training, whose random directions change in every round."""
    if client.work.restores and uplink.feedback != "none":
        text = f"cannot be used with {client.work.name}, whose random directions change in every round"
        yield ("uplink", "feedback"), f"{text}; remove this key"
