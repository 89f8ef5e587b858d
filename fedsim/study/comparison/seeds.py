"""Parse and validate the seeds of a comparison, which are given as a count or as a list."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from operator import index
from typing import TYPE_CHECKING, SupportsIndex

from fedsim.core import ScenarioError

if TYPE_CHECKING:
    from fedsim.scenario import Scenario

log = logging.getLogger(__name__)

DEFAULT_SEEDS = 5
MAX_SEEDS = 100_000
"""The maximum number of seeds in one comparison."""


def resolve_seeds(seeds: SupportsIndex | Iterable[SupportsIndex], first: int) -> tuple[int, ...]:
    """Return a study's seeds, given either a list or the number of consecutive seeds starting at `first`.

    >>> resolve_seeds(3, 7), resolve_seeds([1, 4], 7)
    ((7, 8, 9), (1, 4))
    """
    try:
        given = [index(seed) for seed in seeds] if isinstance(seeds, Iterable) else index(seeds)
    except TypeError:
        raise ScenarioError(f"--seeds: give a number of seeds or a list of whole numbers, got {seeds!r}") from None
    if isinstance(given, int) and given > MAX_SEEDS:
        raise ScenarioError(f"--seeds: the number of seeds must be at most {MAX_SEEDS:,}, got {given:,}")
    numbers = tuple(range(first, first + given)) if isinstance(given, int) else tuple(given)
    if not numbers:
        raise ScenarioError(f"--seeds: must be at least 1, got {seeds}")
    if max(numbers) >= 2**63:
        raise ScenarioError(f"--seeds: each seed must be below 2**63, got {max(numbers)}")
    if min(numbers) < 0 or len(set(numbers)) < len(numbers):
        raise ScenarioError(f"--seeds: seeds must be distinct and not negative, got {', '.join(map(str, numbers))}")
    return numbers


def choose_seeds(scenario: Scenario, seeds: SupportsIndex | Iterable[SupportsIndex] | None = None) -> tuple[int, ...]:
    """Return the seeds of a comparison: the given ones, or else the scenario's `seeds`, or else the default number."""
    return resolve_seeds((scenario.seeds or DEFAULT_SEEDS) if seeds is None else seeds, scenario.seed)


def warn_of_unused_seeds(scenario: Scenario, seeds: tuple[int, ...]) -> None:
    """Warn if the seeds of a study overrule an override, or differ from what `${seed}` stands for."""
    if scenario.origin is None:
        return
    history = scenario.origin.history
    used = ", ".join(map(str, seeds[:10])) + (", ..." if len(seeds) > 10 else "")
    if ("seed",) in history.overridden and scenario.seed not in seeds:
        log.warning("seed: warning: %s has no effect: it is replaced by the seeds %s", scenario.seed, used)
    if ("seeds",) in history.overridden and scenario.seeds and choose_seeds(scenario) != seeds:
        log.warning("seeds: warning: %s has no effect: it is replaced by the seeds %s", scenario.seeds, used)
    for path, target in history.references.items():
        if target == ("seed",) and seeds != (scenario.seed,):
            log.warning("%s: warning: ${seed} is %s for all of the seeds %s", ".".join(path), scenario.seed, used)


def parse_seeds(text: str) -> int | list[int]:
    """Parse the `--seeds` option: a number of seeds, or a comma-separated list of seeds.

    >>> parse_seeds("5"), parse_seeds("1,4,7"), parse_seeds("3,")
    (5, [1, 4, 7], [3])
    """
    parts = [part.strip() for part in text.split(",")]
    if len(parts) > 1 and not parts[-1]:
        parts.pop()
    if not all(part.isascii() and part.isdigit() for part in parts):
        raise ScenarioError(f"--seeds: give a number of seeds (5) or a list of seeds (1,4,7), got {text!r}")
    return [int(part) for part in parts] if "," in text else int(text)
