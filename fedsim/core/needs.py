"""Declared needs: what a component requires of the rest of a run, and what it cannot provide.

A strategy, correction, client hook or any other component declares them as class attributes or properties:

    needs = ("gradients", "rounds")
    lacks = {"server_model": "has no server"}

A run provides everything that none of its components lacks. `fedsim.scenario.checks.needs` compares the two before
training. A subclass inherits the declarations of its base classes, and can only add to them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

NEEDS: Mapping[str, str] = {
    "server_model": "a global model on a server",
    "single_rule": "one aggregation rule on one global model",
    "mean_model": "one whole global model that can be averaged over the rounds",
    "server_context": "the real model and updates in every call of the rule",
    "server_examples": "examples that the server holds",
    "linear_aggregation": "a server update that is a known weighted sum of the clients' updates",
    "saved_state": "a server state that can be saved",
    "rounds": "synchronous rounds",
    "partial_rounds": "rounds that leave a part of the model unchanged",
    "random_cohorts": "cohorts from a known random distribution",
    "planned_cohorts": "the schedule in advance",
    "common_start": "clients that start from the global model",
    "gradients": "local steps that fedsim takes itself",
    "plain_sgd": "local steps that move the model by the round's learning rate times the gradient",
    "step_counts": "each client's number of local steps",
    "client_losses": "losses that fedsim computes on the clients' data",
    "examples": "training examples that fedsim can read",
    "features": "a model with a hidden layer",
    "class_logits": "one logit for each class",
    "example_losses": "a loss in which each example's term depends on that example alone",
    "client_state": "clients that keep state between rounds",
    "float32_state": "client state in float32",
    "updates": "clients that send updates instead of whole models",
    "vectors": "clients that send vectors",
    "clipped_uploads": "clients that send nothing but a clipped update",
    "uncompressed": "uploads without a codec",
    "lossless": "uploads without loss",
    "own_engine": "the engine serial, processes or ray",
}
"""The names that `needs` and `lacks` may list, each with its meaning."""


def collect_needs(component: object) -> tuple[str, ...]:
    """Return what a component and its base classes need.

    >>> class Hook:
    ...     needs = ("gradients",)
    >>> class Subclass(Hook):
    ...     needs = ("rounds",)
    >>> collect_needs(Subclass())
    ('gradients', 'rounds')
    """
    return tuple(dict.fromkeys(name for names in _read_declarations(component, "needs") for name in names))


def collect_lacks(component: object) -> dict[str, str]:
    """Return what a component and its base classes cannot provide, each with the reason."""
    reasons: dict[str, str] = {}
    for names in _read_declarations(component, "lacks"):
        reasons |= names if isinstance(names, Mapping) else dict.fromkeys(names, "does not provide that")
    return reasons


def has_server(strategy: object) -> bool:
    """Return whether a strategy keeps a global model."""
    return "server_model" not in collect_lacks(strategy)


def _read_declarations(component: object, attribute: str) -> Iterator[Any]:
    # A plugin's own option of this name is not a declaration.
    if attribute in getattr(component, "__dict__", ()):
        return
    classes = type(component).__mro__
    # The config class of a plugin that needs no base class does not derive from the user's class.
    target = getattr(getattr(component, "plugin_ref", None), "target", None)
    if isinstance(target, type) and target not in classes:
        classes += target.__mro__
    for cls in reversed(classes):
        value = vars(cls).get(attribute)
        if isinstance(value, property):
            value = value.__get__(component) if isinstance(component, cls) else None
        if isinstance(value, str):
            yield (value,)
        elif isinstance(value, tuple | list | Mapping):
            yield value
        elif isinstance(value, set | frozenset):
            yield sorted(value)
