"""What a strategy with several server models, and the rule inside it, ask of the other sections."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from fedsim.core.clusters import ClusterRule
from fedsim.scenario.checks.triggers import Found, about


def rules_inside(sections: Mapping[str, Any], check: Callable[[Mapping[str, Any]], Found]) -> Found:
    """Yield what is wrong with the rules inside, as if each were the strategy; keys are those where it stands.

    What concerns models and probes is asked of the strategies around them.
    """
    others = {name: one for name, one in sections.items() if name not in ("model", "probe", "compare")}
    places = [("strategy",), *(("compare", str(number)) for number, _ in enumerate(sections.get("compare") or ()))]
    for place, strategy in zip(places, (sections.get("strategy"), *(sections.get("compare") or ())), strict=True):
        if isinstance(strategy, ClusterRule):
            for path, message in check({**others, "strategy": strategy.inner}):
                yield (*place, "inner", *path[1:]) if path[0] == "strategy" else path, message


def _several(strategy: Any) -> bool:
    return isinstance(strategy, ClusterRule)


@about("engine.kind=flower")
def nodes_can_be_asked(engine: Any, strategy: Any) -> Found:
    """Clients are asked what they know before a round."""
    if _several(strategy):
        text = f"{strategy.name} asks nodes for what Flower's engine does not carry"
        yield ("engine", "kind"), f"{text}; use serial, processes or ray, the bits are the same"


@about("client.app")
def examples_are_at_hand(client: Any, strategy: Any) -> Found:
    """Losses are those of the examples that clients train on."""
    if _several(strategy) and strategy.starts > 1:
        yield ("client", "app"), f"an app reads its own examples, and {strategy.name} looks at those of each client"


@about("model.per_node")
def starts_are_one_for_each_model(data: Any, model: Any, strategy: Any) -> Found:
    """One start for each model is for gossip, one for each client, and for several server models."""
    if strategy.name != "gossip" and not _several(strategy):
        yield ("model", "init"), f"one start per node is for gossip; {strategy.name} takes one list of numbers"
    elif _several(strategy) and len(model.starts) != strategy.starts:
        text = f"one start for each of its models ({strategy.starts}), got {len(model.starts)}"
        yield ("model", "init"), f"{strategy.name} takes {text}"
    elif strategy.name == "gossip" and data.num_clients is not None and len(model.starts) != data.num_clients:
        yield ("model", "init"), f"give one start per client ({data.num_clients}), got {len(model.starts)}"
