"""Parse the axes of `fedsim phase`. An axis is a scenario key with a range or a list of values."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import isfinite
from typing import Any

import numpy as np

from fedsim.analysis.phase.cells import PhaseDiagramAxis
from fedsim.core import ScenarioError
from fedsim.scenario import Scenario, convert_to_yaml_value, override, parse_yaml_text
from fedsim.scenario.error_messages import did_you_mean, format_value

AXIS_SECTIONS = (
    "data", "model", "task", "client", "participation", "devices", "faults", "uplink", "memory", "on_client_error",
    "rounds", "server", "personal", "groups",
)  # fmt: skip
"""The scenario sections that an axis may vary. They describe the setting in which strategies are compared."""
MIN_RATIO_FOR_LOG_SCALE = 10
"""A range whose ends differ by at least this factor is spaced logarithmically."""
MAX_VALUES = 100
"""The maximum number of values on an axis."""
EXAMPLE_AXIS = "participation.probabilities.mean=0.05..0.9"


def parse_grid_size(text: str) -> tuple[int, int]:
    """Parse the `--grid` option of `fedsim phase`: the number of values to take from the x range and the y range.

    >>> parse_grid_size("8x6")
    (8, 6)
    """
    parts = text.lower().split("x")
    if len(parts) != 2 or not all(part.strip().isascii() and part.strip().isdigit() for part in parts):
        raise ScenarioError(f"--grid: write it as COLUMNSxROWS, for instance 8x8; got {format_value(text)}")
    columns, rows = map(int, parts)
    if not 2 <= min(columns, rows) <= max(columns, rows) <= MAX_VALUES:
        raise ScenarioError(f"--grid: columns and rows must each be from 2 to {MAX_VALUES}, got {text}")
    return columns, rows


def parse_phase_diagram_axis(option: str, text: str, count: int) -> PhaseDiagramAxis:
    """Parse `--x` or `--y`: a list KEY=a,b,c, or a range KEY=a..b with an optional `:log` or `:linear`.

    >>> parse_phase_diagram_axis("--x", "data.partition.alpha=0.1..10", 3)
    PhaseDiagramAxis(key='data.partition.alpha', values=(0.1, 1.0, 10.0), is_logarithmic=True)
    >>> parse_phase_diagram_axis("--x", "client.local_steps=1..9", 3).values
    (1, 5, 9)
    >>> parse_phase_diagram_axis("--y", "client.lr=0.1,0.05", 8).values
    (0.1, 0.05)
    """
    key, equals, values_text = (part.strip() for part in text.partition("="))
    if not equals or not key or not values_text:
        raise ScenarioError(
            f"{option}: write KEY=a..b or KEY=a,b,c, for instance {EXAMPLE_AXIS}; got {format_value(text)}"
        )
    if ".." in values_text:
        return _parse_axis_range(option, key, values_text, count)
    values = parse_yaml_text(f"[{values_text}]")
    if not isinstance(values, list):
        raise ScenarioError(f"{option} {text}: the values are not valid YAML; write a list such as KEY=0.1,0.5")
    return _build_axis_from_values(option, key, values)


def build_phase_diagram_axis(option: str, given: str | Mapping[str, Any], count: int) -> PhaseDiagramAxis:
    """Build one axis of a 2-D grid of settings from text such as `client.lr=0.01..1`, or from {key: values}."""
    if isinstance(given, str):
        return parse_phase_diagram_axis(option, given, count)
    if len(given) != 1:
        raise ScenarioError(f"{option}: give exactly one scenario key with its values, got {len(given)} keys")
    ((key, values),) = given.items()
    if isinstance(values, str):
        return parse_phase_diagram_axis(option, f"{key}={values}", count)
    if not isinstance(values, Iterable):
        raise ScenarioError(f"{option} {key}: give a list or a range of values, got {format_value(values)}")
    return _build_axis_from_values(option, key, [convert_to_yaml_value(value, key) for value in values])


def _parse_axis_range(option: str, key: str, text: str, count: int) -> PhaseDiagramAxis:
    """Return a grid axis with `count` values of a setting, taken from a range such as `0.1..10`.

    The values are rounded to three significant digits.
    """
    match = re.fullmatch(r"(.+?)\.\.(.+?)(?::(log|linear))?", text)
    ends = [parse_yaml_text(part) for part in match.groups()[:2]] if match else []
    numbers = [end for end in ends if isinstance(end, int | float) and not isinstance(end, bool) and isfinite(end)]
    if match is None or len(numbers) < 2:
        forms = "a..b, a..b:log or a..b:linear"
        raise ScenarioError(
            f"{option} {key}: write a range as {forms}, where a and b are numbers; got {format_value(text)}"
        )
    first, last = numbers
    if first == last:
        raise ScenarioError(f"{option} {key}: the two ends of a range must differ, got {text}")
    positive = min(first, last) > 0
    if match[3] == "log" and not positive:
        raise ScenarioError(f"{option} {key}: a logarithmic range needs ends above 0, got {text}")
    is_logarithmic = match[3] == "log" or (
        match[3] is None and positive and max(first, last) >= MIN_RATIO_FOR_LOG_SCALE * min(first, last)
    )
    values = (np.geomspace if is_logarithmic else np.linspace)(first, last, count).tolist()
    fractional = [float(f"{value:.3g}") for value in values[:-1]] + [float(last)]  # The last value is not rounded.
    if isinstance(first, int) and isinstance(last, int):
        # Nearby values may round to the same integer, so remove duplicates.
        integer_axis = _build_axis_from_values(
            option, key, list(dict.fromkeys(round(value) for value in values)), is_logarithmic
        )
        return replace(integer_axis, unrounded_values=tuple(dict.fromkeys(fractional)))
    return _build_axis_from_values(option, key, fractional, is_logarithmic)


def restore_fractional_axis_values(axis: PhaseDiagramAxis, scenario: Scenario) -> PhaseDiagramAxis:
    """Return a phase map's axis with fractional values, such as 0, 0.5 and 1, if its hyperparameter accepts them.

    A range with integer ends, such as `0..1`, is first rounded to integers, because the hyperparameter's type is not
    yet known when the command line is parsed.
    """
    between = next((value for value in axis.unrounded_values if not value.is_integer()), None)
    if between is None or not is_scenario_valid_with_value(scenario, axis.key, between):
        return axis
    return PhaseDiagramAxis(axis.key, axis.unrounded_values, axis.is_logarithmic)


def is_scenario_valid_with_value(scenario: Scenario, key: str, value: float) -> bool:
    """Return whether the scenario is valid with `key` set to `value`."""
    try:
        override(scenario, [(key, value)])
    except ScenarioError:
        return False
    return True


def _build_axis_from_values(option: str, key: str, values: list[Any], is_logarithmic: bool = False) -> PhaseDiagramAxis:
    section = key.partition(".")[0]
    if section not in AXIS_SECTIONS:
        raise ScenarioError(
            f"{option}: {format_value(key)} cannot be an axis{did_you_mean(section, AXIS_SECTIONS)}; "
            f"use a key in {', '.join(AXIS_SECTIONS)}"
        )
    if not 2 <= len(values) <= MAX_VALUES:
        raise ScenarioError(f"{option} {key}: a grid axis needs 2 to {MAX_VALUES} values, got {len(values)}")
    duplicate = next((value for index, value in enumerate(values) if value in values[:index]), None)
    if duplicate is not None:
        raise ScenarioError(f"{option} {key}: {format_value(duplicate)} is listed twice; remove the duplicate")
    return PhaseDiagramAxis(key, tuple(values), is_logarithmic)
