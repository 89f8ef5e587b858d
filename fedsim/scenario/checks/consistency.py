"""Run the cross-section checks that apply to a scenario. This module also holds the general checks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import lru_cache, partial
from math import isfinite
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim import optimizers
from fedsim.core import LocalWork, ScenarioError, Strategy, World
from fedsim.core.clusters import ClusterRule
from fedsim.scenario.checks.strategy.clusters import check_inner_rules
from fedsim.scenario.checks.triggers import Found, about, get_defaults, list_checks
from fedsim.scenario.messages import did_you_mean

MAX_CLIENTS = 100_000_000
"""The maximum number of clients. One round of a schedule, at one bit per client, then takes 12 MB."""
LARGEST = 3.4028234663852886e38
SMALLEST = 2.0**-149
"""The smallest positive float32. Values up to half of it round to zero."""
_FLOAT64_KEYS = frozenset({"probabilities", "timeout_s"})
"""Keys whose values are never converted to float32."""


def check_across_sections(sections: Mapping[str, Any]) -> Found:
    """Yield (key path, message) from each check that applies. `sections` holds only the valid sections."""
    data = sections.get("data")
    if data is not None and (data.num_clients or 0) > MAX_CLIENTS:
        yield ("data", "clients"), f"must be at most {MAX_CLIENTS:,}, got {data.num_clients:,}"
        return
    yield from _run_checks(sections, each=False)
    for number, strategy in enumerate(sections.get("compare") or ()):
        for path, message in _run_checks({**sections, "strategy": strategy}, each=True):
            yield (("compare", str(number), *path[1:]) if path[0] == "strategy" else path), message
    if any(isinstance(one, ClusterRule) for one in (sections.get("strategy"), *(sections.get("compare") or ()))):
        yield from check_inner_rules(sections, partial(_run_checks, each=False))


def _run_checks(sections: Mapping[str, Any], *, each: bool) -> Found:
    """Run the checks that apply. With `each`, run only those that also cover the strategies under `compare:`."""
    for check in list_checks():
        if (each and not check.each) or any(name not in sections for name in check.needs):
            continue
        for topic in check.topics:
            config: Any = sections.get(topic.section)
            value = getattr(config, topic.key, None) if topic.key else config
            if topic.is_method and value is not None:
                # Call the method only on a concrete strategy. Skipping the base classes is faster.
                value = None if value.__module__ == Strategy.__module__ else value()
            if topic.word:
                there = value == topic.word
            elif topic.key:
                kind: type = type(config)
                there = bool(value) and value != get_defaults(kind).get(topic.key)
            else:
                there = config is not None
            if there:
                yield from check.asks(*(sections[name] for name in check.needs))
                break


def _split_key(section: str, key: str) -> tuple[str, ...]:
    """Return the key path of a dotted key within a section."""
    return (section, *(part for part in key.split(".") if part))


def ask_config(section: str, config: Any, surroundings: Any, ask: Callable[[Any], Any] | None = None) -> Found:
    """Run a config's own check (`problems_in`, or `ask`) against the clients or input files, and yield its problems."""
    try:
        found = list((ask or config.problems_in)(surroundings))
    except (OSError, ValueError, ScenarioError) as error:
        found = [("", f"cannot be checked: {getattr(error, 'strerror', None) or error}")]
    yield from ((_split_key(section, key), message) for key, message in found)


@about("participation")
def check_participation_fits_population(data: Any, participation: Any, folder: str) -> Found:
    """Check client ids, list lengths and cohort sizes against the number of clients."""
    if data.num_clients is not None:
        world = World(0, data.num_clients, folder=folder)
        yield from ask_config("participation", participation, world, participation.misfits)


@about("strategy.needs_probabilities()", each=True)
def check_probabilities_are_known(data: Any, participation: Any, devices: Any, strategy: Any, folder: str) -> Found:
    """Reject a rule that needs the true participation probabilities p_i if they are unknown."""
    if devices is not None and (devices.deadline_s is not None or devices.invite > 1):
        whose = "the probability of replying in time also depends on the devices"
    elif _probabilities_unknown(data, participation, folder):
        whose = f"participation of kind {participation.kind} does not provide these probabilities here"
    else:
        return
    advice = "give a list with one probability per client, or `probabilities: estimated`"
    text = f"{strategy.name} divides by each client's probability, but {whose}; {advice}"
    yield ("strategy", "probabilities"), text


def _probabilities_unknown(data: Any, participation: Any, folder: str) -> bool:
    count = data.num_clients
    if count is None or participation.kind in ("schedule", "trace"):
        return participation.kind in ("schedule", "trace")
    # Use placeholder labels and a small population: neither decides whether p_i is known. Fall back to the true
    # size if the config lists individual clients.
    for size in (min(count, 1000), count):
        world = World(0, size, partial(_make_placeholder_labels, size), folder)
        if not any(True for _ in ask_config("participation", participation, world, participation.misfits)):
            return _build_process(participation, world) is None
    return False


def _make_placeholder_labels(num_clients: int) -> npt.NDArray[np.int64]:
    return np.ones((num_clients, 2), np.int64)


def _build_process(participation: Any, world: World) -> Any:
    try:
        return participation.process(world).probabilities
    except ScenarioError:  # This separate error is reported when the run is assembled.
        return ()


@about("client")
def check_client_optimizer(client: Any) -> Found:
    """Check that the client optimizer exists and that no option of another optimizer is set."""
    yield from ((("client", key), message) for key, message in _check_optimizer(client))


@lru_cache(maxsize=64)
def _check_optimizer(client: LocalWork) -> tuple[tuple[str, str], ...]:
    known, usual = optimizers.catalogue(), get_defaults(LocalWork)
    if client.optimizer not in known:
        hint = did_you_mean(client.optimizer, known) or f"; choose from {', '.join(known)}"
        return (("optimizer", f"unknown optimizer {client.optimizer!r}{hint}"),)
    own, found = optimizers.options(known[client.optimizer]), []
    for key in dict.fromkeys(name for cls in known.values() for name in optimizers.options(cls)):
        if key not in own and getattr(client, key) != usual[key]:
            homes = [word for word, cls in known.items() if key in optimizers.options(cls)]
            listed = " and ".join(part for part in (", ".join(homes[:-1]), homes[-1]) if part)
            found.append((key, f"is an option of {listed}; {client.optimizer} takes {', '.join(own)}"))
    return (*found, *optimizers.chosen(client).problems())


@about("client")
def check_client_fits_float32(client: Any) -> Found:
    """Reject client settings that would become zero or infinite in float32, the precision of training."""
    yield from check_float32_range(client, ("client",))


@about("strategy", each=True)
def check_strategy_fits_float32(strategy: Any) -> Found:
    """Reject strategy settings that would become zero or infinite in float32."""
    yield from check_float32_range(strategy, ("strategy",))


def check_float32_range(config: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, message) for every number in a config that is outside the range of float32.

    >>> list(check_float32_range(LocalWork(lr=1e39)))
    [(('lr',), 'must be within the range of float32 (magnitudes from 1.4e-45 to 3.4e+38), got 1e+39')]
    """
    if isinstance(config, float) and config and isfinite(config) and not SMALLEST / 2 < abs(config) <= LARGEST:
        yield (
            path,
            f"must be within the range of float32 (magnitudes from {SMALLEST:.2g} to {LARGEST:.2g}), got {config:g}",
        )
    elif is_dataclass(config):
        for field in fields(config):
            value = getattr(config, field.name)
            if field.name not in _FLOAT64_KEYS and not isinstance(value, int | str | None):
                yield from check_float32_range(value, (*path, field.name))
    elif isinstance(config, tuple | list):
        for place, value in enumerate(config):
            yield from check_float32_range(value, (*path, str(place)))
