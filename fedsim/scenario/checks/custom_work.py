"""What local work that is not ours must agree on with the rest of a scenario."""

from __future__ import annotations

from typing import Any

from fedsim.core import Rule
from fedsim.core.client_work import OwnWork
from fedsim.scenario.checks.triggers import Found, about


@about("client.app")
def app_is_there(client: Any, folder: str) -> Found:
    """The Flower app that is to train is there, and has the options that are given."""
    yield from ((("client", *key.split(".")), message) for key, message in client.problems_in(folder))


def _key(client: Any) -> str | None:
    """Return the key under which foreign work stands, None without any."""
    return "app" if client.app is not None else None if isinstance(client.work, OwnWork) else "work"


@about("client.app", "client.work")
def foreign_work_starts_from_a_server(client: Any, strategy: Any) -> Found:
    """Foreign work starts from a server's model."""
    key = _key(client)
    if key is not None and strategy.name == "gossip":
        yield ("client", key), "starts from a server's model, and gossip has none; choose a strategy with a server"


@about("client.app", "client.work")
def foreign_work_makes_its_own_steps(client: Any, strategy: Any) -> Found:
    """A correction adds to the gradients of clients, and foreign work makes these by itself."""
    key = _key(client)
    corrected = isinstance(strategy, Rule) and strategy.corrected_by() is not None
    if key is not None and corrected:
        yield ("strategy",), f"corrects the clients' gradients, and client.{key} makes these by itself"


@about("client.app", "client.work", each=True)
def apps_take_no_mu(client: Any, strategy: Any) -> Found:
    """Reject FedProx with custom training, which would ignore the proximal term."""
    key = _key(client)
    if key is not None and getattr(strategy.rule or strategy, "proximal_mu", None):
        text = f"proximal_mu would change the clients' objective, but client.{key} has its own; add the term there"
        yield ("strategy", "options" if strategy.name == "stock" else "name"), text


@about("client.app", each=True)
def steps_are_counted(client: Any, strategy: Any) -> Found:
    """A rule that divides by local steps must know them."""
    if strategy.rule is not None and strategy.rule.needs_steps:
        text = "divides by how many each client takes; choose another strategy"
        yield ("client", "app"), f"an app takes its own steps, and {strategy.rule.name} {text}"


@about("client.work", each=True)
def clients_that_send_scalars_send_nothing_else(client: Any, strategy: Any) -> Found:
    """What is made of some numbers is the delta, for a rule that asks for no other vector."""
    if client.work.restores and strategy.name == "stock":
        text = "sends numbers, and a stock Flower strategy takes models; choose another"
        yield ("client", "work"), f"{client.work.name} {text}"
    elif client.work.restores and not getattr(strategy, "idle", True):
        text = f"sends numbers for a delta, and {strategy.name} asks for other vectors too"
        yield ("client", "work"), f"{client.work.name} {text}"


@about("uplink.feedback")
def of_scalars_nothing_is_left(client: Any, uplink: Any) -> Found:
    """Feedback keeps what a codec left out, for directions that are others in the next round."""
    if client.work.restores and uplink.feedback != "none":
        text = f"of what {client.work.name} sends nothing is left for the next round, whose directions are others"
        yield ("uplink", "feedback"), f"{text}; leave it out"
