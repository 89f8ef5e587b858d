"""Axes of a map, as options say them: a key of the scenario and a range or a list of values."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import isfinite
from typing import Any

import numpy as np

from fedsim.analysis.phase.cells import Axis
from fedsim.core import ScenarioError
from fedsim.scenario import Scenario, as_plain, override, plain_text
from fedsim.scenario.messages import did_you_mean, show

WORLD = (
    "data", "model", "task", "client", "participation", "devices", "faults", "uplink", "memory", "on_client_error",
    "rounds",
)  # fmt: skip
"""What a world is made of; strategies are compared in it, over seeds."""
SPAN = 10
"""A range whose end is so many times its start is cut by ratio."""
MOST = 100
"""Values of an axis at most."""
EXAMPLE = "participation.probabilities.mean=0.05..0.9"


def parse_grid(text: str) -> tuple[int, int]:
    """Read `--grid`: how many values each axis has where a range is given.

    >>> parse_grid("8x6")
    (8, 6)
    """
    parts = text.lower().split("x")
    if len(parts) != 2 or not all(part.strip().isascii() and part.strip().isdigit() for part in parts):
        raise ScenarioError(f"--grid: write it as COLUMNSxROWS, for instance 8x8; got {show(text)}")
    columns, rows = map(int, parts)
    if not 2 <= min(columns, rows) <= max(columns, rows) <= MOST:
        raise ScenarioError(f"--grid: each side is from 2 to {MOST}, got {text}")
    return columns, rows


def parse_axis(option: str, text: str, count: int) -> Axis:
    """Read `--x` or `--y`: KEY=a..b, with `:log` or `:linear` behind it if it is to be so, or KEY=a,b,c.

    >>> parse_axis("--x", "data.partition.alpha=0.1..10", 3)
    Axis(key='data.partition.alpha', values=(0.1, 1.0, 10.0), ratio=True)
    >>> parse_axis("--x", "client.local_steps=1..9", 3).values, parse_axis("--y", "client.lr=0.1,0.05", 8).values
    ((1, 5, 9), (0.1, 0.05))
    """
    key, equals, given = (part.strip() for part in text.partition("="))
    if not equals or not key or not given:
        raise ScenarioError(f"{option}: write KEY=a..b or KEY=a,b,c, for instance {EXAMPLE}; got {show(text)}")
    if ".." in given:
        return _ranged(option, key, given, count)
    read = plain_text(f"[{given}]")
    if not isinstance(read, list):
        raise ScenarioError(f"{option} {text}: the values cannot be read; write them as in a scenario")
    return _axis(option, key, read)


def axis(option: str, given: str | Mapping[str, Any], count: int) -> Axis:
    """Return an axis that is given as text, or from Python as {key: values}."""
    if isinstance(given, str):
        return parse_axis(option, given, count)
    if len(given) != 1:
        raise ScenarioError(f"{option}: give one key with its values, got {len(given)} keys")
    ((key, values),) = given.items()
    if isinstance(values, str):
        return parse_axis(option, f"{key}={values}", count)
    if not isinstance(values, Iterable):
        raise ScenarioError(f"{option} {key}: give several values, got {show(values)}")
    return _axis(option, key, [as_plain(value, key) for value in values])


def _ranged(option: str, key: str, text: str, count: int) -> Axis:
    """Return the axis of a range, its values to three digits."""
    found = re.fullmatch(r"(.+?)\.\.(.+?)(?::(log|linear))?", text)
    ends = [plain_text(part) for part in found.groups()[:2]] if found else []
    numbers = [end for end in ends if isinstance(end, int | float) and not isinstance(end, bool) and isfinite(end)]
    if found is None or len(numbers) < 2:
        raise ScenarioError(f"{option} {key}: a range is two numbers, a..b, a..b:log or a..b:linear; got {show(text)}")
    first, last = numbers
    if first == last:
        raise ScenarioError(f"{option} {key}: a range has two ends, got {text}")
    positive = min(first, last) > 0
    if found[3] == "log" and not positive:
        raise ScenarioError(f"{option} {key}: steps by ratio are for numbers above 0, got {text}")
    ratio = found[3] == "log" or (found[3] is None and positive and max(first, last) >= SPAN * min(first, last))
    values = (np.geomspace if ratio else np.linspace)(first, last, count).tolist()
    fine = [float(f"{value:.3g}") for value in values[:-1]] + [float(last)]  # the last one as it was written
    if isinstance(first, int) and isinstance(last, int):
        # numbers that lie close together round to the same
        whole = _axis(option, key, list(dict.fromkeys(round(value) for value in values)), ratio)
        return replace(whole, finer=tuple(dict.fromkeys(fine)))
    return _axis(option, key, fine, ratio)


def fitted(axis: Axis, scenario: Scenario) -> Axis:
    """Return an axis that has whole numbers only where its key takes no others, however its ends were written."""
    between = next((value for value in axis.finer if not value.is_integer()), None)
    if between is None or not takes(scenario, axis.key, between):
        return axis
    return Axis(axis.key, axis.finer, axis.ratio)


def takes(scenario: Scenario, key: str, value: float) -> bool:
    """Return whether a key of a scenario may have a value."""
    try:
        override(scenario, [(key, value)])
    except ScenarioError:
        return False
    return True


def _axis(option: str, key: str, values: list[Any], ratio: bool = False) -> Axis:
    section = key.partition(".")[0]
    if section not in WORLD:
        raise ScenarioError(
            f"{option}: {show(key)} is no key of a world{did_you_mean(section, WORLD)}; worlds differ in "
            f"{', '.join(WORLD)}"
        )
    if not 2 <= len(values) <= MOST:
        raise ScenarioError(f"{option} {key}: give 2 to {MOST} values, got {len(values)}")
    twice = next((one for place, one in enumerate(values) if one in values[:place]), None)
    if twice is not None:
        raise ScenarioError(f"{option} {key}: {show(twice)} is there twice")
    return Axis(key, tuple(values), ratio)
