"""Run all checks that involve several sections of a scenario. The most general checks are defined here too."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import lru_cache, partial
from math import isfinite
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim import optimizers
from fedsim.core import EnvironmentInfo, LocalTrainingConfig, ScenarioError, Strategy
from fedsim.core.client_clustering import ClusteredStrategy
from fedsim.core.client_names import ClientNames
from fedsim.core.config.input_files import iterate_input_files
from fedsim.core.strategy_traits import read_traits
from fedsim.core.update_age import read_max_update_age
from fedsim.data.client_naming import predict_client_names
from fedsim.data.traits import DataConfig
from fedsim.optimizers import server as server_optimizers
from fedsim.participation import Participation
from fedsim.participation.devices import Devices
from fedsim.participation.membership import GroupMembers
from fedsim.participation.named_groups import NamedGroups, combine_devices, combine_participation
from fedsim.participation.processes.groups import Groups
from fedsim.scenario.checks.needs import check_needs, walk_configs
from fedsim.scenario.checks.privacy_validity import check_epsilon_is_valid
from fedsim.scenario.checks.strategy.clustered_strategies import check_per_cluster_aggregation_rules
from fedsim.scenario.checks.triggers import ProblemIterator, get_config_field_defaults, list_checks, register_check
from fedsim.scenario.error_messages import did_you_mean

MAX_CLIENTS = 100_000_000
"""The maximum number of clients. One round of a schedule, at one bit per client, then takes 12 MB."""
FLOAT32_MAX = 3.4028234663852886e38
FLOAT32_MIN_POSITIVE = 2.0**-149
"""The smallest positive float32. Values up to half of it round to zero."""
_FLOAT64_KEYS = frozenset({"probabilities", "timeout_s"})
"""The config keys whose values stay in float64, and so need no check of the float32 range."""


def check_sections_are_compatible(sections: Mapping[str, Any]) -> ProblemIterator:
    """Check that the sections of a scenario are compatible with each other, and yield (key path, error message) pairs.

    Every applicable check runs, except those that need a section that is itself invalid.
    """
    groups = sections.get("groups")
    top = sections.get("participation")
    if not groups or top is None:
        yield from _check_sections(sections)
        return
    if any(isinstance(part, Groups) for section in (top, groups) for _, part in walk_configs(section, ())):
        yield ("groups",), "cannot be combined with participation of `kind: groups`; move those groups here"
        return
    # The checks see the availability and the devices that the run will have.
    combined = combine_participation(top, groups)
    sections = {**sections, "participation": combined}
    if "devices" in sections:
        sections["devices"] = combine_devices(sections["devices"], groups)
    for path, message in _check_sections(sections):
        yield combined.locate(path) if isinstance(combined, NamedGroups) else path, message


def _check_sections(sections: Mapping[str, Any]) -> ProblemIterator:
    data = sections.get("data")
    if data is not None and (data.num_clients or 0) > MAX_CLIENTS:
        yield ("data", "clients"), f"must be at most {MAX_CLIENTS:,}, got {data.num_clients:,}"
        return
    yield from _run_registered_checks(sections, per_strategy=False)
    for number, strategy in enumerate(sections.get("compare") or ()):
        for path, message in _run_registered_checks({**sections, "strategy": strategy}, per_strategy=True):
            yield (("compare", str(number), *path[1:]) if path[0] == "strategy" else path), message
    if any(
        isinstance(config, ClusteredStrategy) for config in (sections.get("strategy"), *(sections.get("compare") or ()))
    ):
        yield from check_per_cluster_aggregation_rules(sections, partial(_run_registered_checks, per_strategy=False))


def _run_registered_checks(sections: Mapping[str, Any], *, per_strategy: bool) -> ProblemIterator:
    """Run the validation functions that apply to a scenario's settings, and yield (key path, error message) pairs.

    With `per_strategy=True`, only the functions that must be repeated for each strategy under `compare:` are run.
    """
    yield from check_needs(sections, per_strategy=per_strategy)
    yield from check_epsilon_is_valid(sections, per_strategy=per_strategy)
    for check in list_checks():
        if (per_strategy and not check.for_each_strategy) or any(
            name not in sections for name in check.required_sections
        ):
            continue
        for trigger in check.triggers:
            config: Any = sections.get(trigger.section)
            value = getattr(config, trigger.key, None) if trigger.key else config
            if trigger.is_method and value is not None:
                # Call the method only on a concrete strategy. Skipping the base classes is faster.
                value = None if value.__module__ == Strategy.__module__ else value()
            if trigger.value:
                triggered = value == trigger.value
            elif trigger.key:
                kind: type = type(config)
                triggered = bool(value) and value != get_config_field_defaults(kind).get(trigger.key)
            else:
                triggered = config is not None
            if triggered:
                yield from check.function(*(sections[name] for name in check.required_sections))
                break


def run_section_validation_method(
    section: str, config: Any, context: Any, check: Callable[[Any], Any] | None = None
) -> ProblemIterator:
    """Call a scenario section's own validation method, and yield its errors as (key path, error message) pairs.

    Parameters
    ----------
    section : the section's name, with which each key path starts.
    config : the section's options.
    context : the argument for the method. It holds facts from outside the section, such as the number of clients.
    check : the method to call. The default is `config.find_problems_in`.
    """
    try:
        problems = list((check or config.find_problems_in)(context))
    except (OSError, ValueError, ScenarioError) as error:
        problems = [("", f"cannot be checked: {getattr(error, 'strerror', None) or error}")]
    yield from (((section, *filter(None, key.split("."))), message) for key, message in problems)


def list_client_files(sections: Iterable[Any], folder: str) -> list[Path]:
    """Return the files of these sections that refer to clients."""
    configs = (config for section in sections for _, config in walk_configs(section, ()))
    reading = (config for config in configs if hasattr(config, "client_ids") and not isinstance(config, GroupMembers))
    return [file.path for config in reading for file in iterate_input_files(config, folder)]


def predict_environment(
    data: DataConfig, folder: str, sections: Iterable[Any], seed: int = 0, count: int | None = None
) -> EnvironmentInfo | None:
    """Return the clients against which `sections` are checked, or None if that must wait until the data are loaded."""
    count = count or data.num_clients
    if count is None:
        return None
    names = predict_client_names(data, count)
    configs = (config for section in sections for _, config in walk_configs(section, ()))
    if names is None and any(isinstance(config, GroupMembers) and config.clients for config in configs):
        return None
    files = list_client_files(sections, folder) if names is None else []
    # A missing file can be reported without the names.
    if files and all(file.exists() for file in files):
        return None
    return EnvironmentInfo(seed, count, folder=folder, client_names=names or ClientNames())


@register_check("participation")
def check_participation_fits_client_count(
    data: DataConfig, participation: Participation, folder: str
) -> ProblemIterator:
    """Check the client IDs, list lengths and cohort sizes under `participation:` against the number of clients."""
    if (world := predict_environment(data, folder, [participation])) is not None:
        yield from run_section_validation_method(
            "participation", participation, world, participation.find_client_count_problems
        )


@register_check("strategy.needs_probabilities()", for_each_strategy=True)
def check_participation_probabilities_known(
    data: DataConfig, participation: Participation, devices: Devices | None, strategy: Strategy, folder: str
) -> ProblemIterator:
    """Reject a strategy that needs the clients' true participation probabilities if these are unknown."""
    if devices is not None and devices.can_drop_clients:
        reason = "the probability of replying in time also depends on the devices"
    elif _is_participation_rate_unknown(data, participation, folder):
        reason = f"participation of kind {participation.kind} has no known probabilities with these options"
    else:
        return
    advice = "give a list with one probability per client, or `probabilities: estimated`"
    text = f"{read_traits(strategy).name} divides by each client's probability, but {reason}; {advice}"
    yield ("strategy", "probabilities"), text


def _is_participation_rate_unknown(data: DataConfig, participation: Participation, folder: str) -> bool:
    count = data.num_clients
    if count is None or participation.kind in ("schedule", "trace"):
        is_told = getattr(participation, "known_probabilities", None) is not None
        return participation.kind in ("schedule", "trace") and not is_told
    # Use placeholder labels and a small population: neither decides whether the probabilities are known. Fall back
    # to the true size if the config lists individual clients.
    for size in (min(count, 1000), count):
        world = EnvironmentInfo(0, size, partial(_make_placeholder_labels, size), folder)
        if not any(
            True
            for _ in run_section_validation_method(
                "participation", participation, world, participation.find_client_count_problems
            )
        ):
            return _get_participation_probabilities(participation, world) is None
    return False


def _make_placeholder_labels(num_clients: int) -> npt.NDArray[np.int64]:
    return np.ones((num_clients, 2), np.int64)


def _get_participation_probabilities(participation: Participation, world: EnvironmentInfo) -> Any:
    try:
        return participation.process(world).probabilities
    except ScenarioError:  # This separate error is reported when the run is assembled.
        return ()


@register_check("client")
def check_client_optimizer(client: LocalTrainingConfig) -> ProblemIterator:
    """Check that the client optimizer exists and that no option of another optimizer is set."""
    yield from ((("client", key), message) for key, message in _find_client_optimizer_errors(client))


@lru_cache(maxsize=64)
def _find_client_optimizer_errors(client: LocalTrainingConfig) -> tuple[tuple[str, str], ...]:
    known = optimizers.get_catalog()
    defaults = get_config_field_defaults(LocalTrainingConfig)
    if client.optimizer not in known:
        hint = did_you_mean(client.optimizer, known) or f"; choose from {', '.join(known)}"
        if client.optimizer in server_optimizers.get_catalog():
            hint += f", or set it on the server with `strategy.server_optimizer: {{kind: {client.optimizer}}}`"
        return (("optimizer", f"unknown optimizer {client.optimizer!r}{hint}"),)
    own_options = optimizers.list_optimizer_options(known[client.optimizer])
    problems = []
    for key in dict.fromkeys(name for cls in known.values() for name in optimizers.list_optimizer_options(cls)):
        if key not in own_options and getattr(client, key) != defaults[key]:
            owners = [owner for owner, cls in known.items() if key in optimizers.list_optimizer_options(cls)]
            listed = " and ".join(part for part in (", ".join(owners[:-1]), owners[-1]) if part)
            problems.append((key, f"is an option of {listed}; {client.optimizer} takes {', '.join(own_options)}"))
    return (*problems, *optimizers.create_optimizer(client).find_problems())


@register_check("client")
def check_client_options_fit_float32(client: LocalTrainingConfig) -> ProblemIterator:
    """Reject `client:` settings that would become zero or infinite in float32, the precision of training."""
    yield from check_float32_range(client, ("client",))


@register_check("strategy", for_each_strategy=True)
def check_strategy_options_fit_float32(strategy: Strategy) -> ProblemIterator:
    """Reject strategy settings that would become zero or infinite in float32."""
    yield from check_float32_range(strategy, ("strategy",))


@register_check("strategy", for_each_strategy=True)
def check_declared_update_age(strategy: Strategy) -> ProblemIterator:
    """Reject an invalid limit on the age of stored updates."""
    try:
        read_max_update_age(strategy)
    except ScenarioError as error:
        yield ("strategy",), str(error).removeprefix("strategy: ")


def check_float32_range(config: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, message) for every number in a config that is outside the range of float32.

    >>> list(check_float32_range(LocalTrainingConfig(lr=1e39)))
    [(('lr',), 'must be within the range of float32 (magnitudes from 1.4e-45 to 3.4e+38), got 1e+39')]
    """
    if (
        isinstance(config, float)
        and config
        and isfinite(config)
        and not FLOAT32_MIN_POSITIVE / 2 < abs(config) <= FLOAT32_MAX
    ):
        limits = f"magnitudes from {FLOAT32_MIN_POSITIVE:.2g} to {FLOAT32_MAX:.2g}"
        yield path, f"must be within the range of float32 ({limits}), got {config:g}"
    elif is_dataclass(config):
        for field in fields(config):
            value = getattr(config, field.name)
            if field.name not in _FLOAT64_KEYS and not isinstance(value, int | str | None):
                yield from check_float32_range(value, (*path, field.name))
    elif isinstance(config, tuple | list):
        for index, value in enumerate(config):
            yield from check_float32_range(value, (*path, str(index)))
