"""Check the `tune:` section against the card's."""

from __future__ import annotations

from fedsim.scenario.card import Card
from fedsim.scenario.checks.triggers import ProblemIterator, register_check


@register_check("tune")
def check_tuning_is_given_once(card: Card | None) -> ProblemIterator:
    """Reject a file with both `tune` and `card.tune`."""
    if card is not None and card.tune is not None:
        yield ("card", "tune"), "cannot be combined with the section `tune`; keep one of them"
