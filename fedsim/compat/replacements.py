"""Functions and methods of earlier releases that have no counterpart with the same signature."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from typing import Any

from fedsim.compat.tables import resolve


def combination(self: Any, state: Any, cohort: Any) -> Any:
    """Return the weight of each client's new and stored update in a round. This was `Rule.combination` in 0.1."""
    population = resolve("fedsim.core:Population")
    weights = next((part.weights for part in _walk_nested_fields(state) if isinstance(part, population)), None)
    if weights is None and self.stores_updates:
        raise TypeError(
            "`combination` needs the client weights, but the rule's state contains no Population; "
            "pass the weights to fedsim.core.update_coefficients.compute_client_update_coefficients instead"
        )
    return resolve("fedsim.core.update_coefficients:compute_client_update_coefficients")(self, state, cohort, weights)


def _walk_nested_fields(state: Any) -> Iterator[Any]:
    yield state
    if not is_dataclass(state):
        return
    for field in fields(state):
        yield from _walk_nested_fields(getattr(state, field.name))


def _reply_bytes(reply: Any) -> int:
    """Return the size of the arrays in a node's reply, in bytes. This was `Reply.nbytes` in release 0.1."""
    return int(sum(array.nbytes for array in (*reply.sums.values(), reply.clients)))


nbytes = property(_reply_bytes)


def smallest_side(config: Any) -> int | None:
    """Return the smallest image side that a model accepts, or None if it accepts examples of any shape."""
    return int(config.min_image_side) if config.is_convolutional else None
