"""Parse and validate the seeds of a comparison, which are given as a count or as a list."""

from __future__ import annotations

from collections.abc import Iterable
from operator import index
from typing import SupportsIndex

from fedsim.core import ScenarioError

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
