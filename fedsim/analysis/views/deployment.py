"""The code that deploys a study's tuned methods with Flower."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import TYPE_CHECKING, Any

from fedsim.analysis.tuning import CHOSEN_BY_AUTO
from fedsim.core import LocalTrainingConfig, Rule, Strategy
from fedsim.core.addresses import hide_address_password
from fedsim.core.config.serialization import get_config_options, serialize_config_value
from fedsim.core.flower_project import IGNORED_BY_APP
from fedsim.scenario import parse_yaml_text
from fedsim.scenario.deployable import explain_undeployable
from fedsim.scenario.serialization import map_addresses

if TYPE_CHECKING:
    from fedsim.analysis.results.compared import ComparisonStatistics

_SIMULATED_SECTIONS = ("pooled", "personal", "privacy", "uplink")
"""A ServerApp would train another method without them."""
_SIMULATED_CLIENT_KEYS = ("lane", "lane_bytes", "kernel", "timeout_s")
_RATE_NOTE = (
    "# The clients get their rate as lr in the message's config. If yours read it from",
    "# the run configuration, set it there: flwr run --run-config",
)
_TAGS = ("name", "kind")


def describe_deployments(comparison: ComparisonStatistics) -> dict[str, str]:
    """Return, by name, the ServerApp's code and the clients' settings for each deployable tuned method or `auto`."""
    results = comparison._results
    code = {}
    if (tuning := comparison.tuning) is None:
        return {}
    autos = [label for (label, _), reason in tuning.skip_reasons.items() if reason == CHOSEN_BY_AUTO]
    for label in dict.fromkeys([*tuning.best_settings_by_method, *autos]):
        run = next(iter(results.counted[label].values()), None)
        scenario = None if run is None else parse_yaml_text(run.row.scenario)
        rule = comparison.strategies[label]
        sends_rate = tuning.skip_reasons.get((label, "client.lr")) != IGNORED_BY_APP
        if run is not None and scenario and _is_deployable(rule, scenario):
            code[results.titles[label]] = _write_code(rule, scenario, run.row.summary["clients"], sends_rate=sends_rate)
    return code


def _is_deployable(rule: Strategy, scenario: Mapping[str, Any]) -> bool:
    server = scenario["server"]
    selection = scenario["participation"].get("select") or {"how": "uniform"}
    if any(scenario.get(key) for key in _SIMULATED_SECTIONS) or server["kind"] != "rounds" or server.get("examples"):
        return False
    return selection["how"] in ("uniform", "oldest") and explain_undeployable(rule) is None


def _write_code(rule: Strategy, scenario: Mapping[str, Any], num_clients: int, *, sends_rate: bool) -> str:
    participation = scenario["participation"]
    selection = participation.get("select")
    if selection is None and participation["kind"] == "uniform":
        selection = {"how": "uniform", "size": participation["size"]}
    options = map_addresses(_list_changed_options(rule), hide_address_password)
    name = options.pop("name")
    selection = selection and {key: value for key, value in selection.items() if value is not None}
    is_open = isinstance(rule, Rule) and rule.admits_clients and (selection or {}).get("how") != "oldest"
    sent = _list_sent_settings(scenario["client"])
    own = {key: value for key, value in _list_client_settings(scenario["client"]).items() if key not in sent}
    arguments = {
        "num_clients": None if is_open else num_clients,
        # The real connections take the place of the simulated availability.
        "participation": {"kind": "full", "select": selection} if selection else {"kind": "full"},
        "round_s": next(_find_round_lengths(participation), None),
        "average_rounds": scenario["server"].get("average_rounds"),
        "client": sent if sends_rate or "train_config" in sent else None,
    }
    lines = [f"{key}={value!r}," for key, value in arguments.items() if value is not None]
    lines += [f"{key}={value!r}," for key, value in options.items()]
    if participation.get("pace") == "ready":
        lines.append("min_available_nodes=1,")
    if rule.weights == "examples" and not is_open:
        lines.append("num_examples=num_examples,  # Each client's number of examples.")
    if rule.needs_probabilities():
        lines.append("probabilities=probabilities,  # The share of rounds in which each client trains.")
    start = f"grid, initial_arrays, num_rounds={scenario['rounds']}"
    if deadline_s := (scenario.get("devices") or {}).get("deadline_s"):
        start += f", timeout={deadline_s}"
    return "\n".join(
        [
            "strategy = fedsim.flower.strategy(",
            *(f"    {line}" for line in (f"{name!r},", *lines)),
            ")",
            f"result = strategy.start({start})",
            *(_RATE_NOTE if sends_rate else ()),
            "# Each ClientApp trains with:",
            *(f"#   {key}: {json.dumps(value)}" for key, value in own.items()),
            *(f"# Unlike the simulation, {text}." for text in _list_differences(rule, scenario)),
        ]
    )


def _list_changed_options(config: Any) -> Any:
    if not is_dataclass(config):
        return serialize_config_value(config)
    defaults = {field.name: field.default for field in fields(config) if field.name not in _TAGS}
    defaults |= {**getattr(config, "preset_values", {}), **getattr(config, "implied_defaults", {})}
    options = get_config_options(config, preset=True)
    return {key: _list_changed_options(value) for key, value in options.items() if (key, value) not in defaults.items()}


def _find_round_lengths(participation: Mapping[str, Any]) -> Iterator[float]:
    if participation["kind"] == "trace":
        yield participation["round_s"]
    for part in participation.get("processes") or ():
        yield from _find_round_lengths(part)


def _list_sent_settings(client: Mapping[str, Any]) -> dict[str, Any]:
    sent = {"lr": client["lr"]}
    if client["lr_decay"] != 1:
        sent["lr_decay"] = client["lr_decay"]
    # A rate that changes in every step is the ClientApp's matter.
    if client.get("schedule") and client["schedule"].get("by") != "step":
        sent["schedule"] = client["schedule"]
    if client.get("train_config"):
        sent["train_config"] = client["train_config"]
    return sent


def _list_client_settings(client: Mapping[str, Any]) -> dict[str, Any]:
    defaults = serialize_config_value(LocalTrainingConfig())
    settings = {}
    if client.get("app") is None:
        length = "local_steps" if client.get("local_steps") else "local_epochs"
        settings = {length: client.get(length) or 1, "batch_size": client["batch_size"]}
        settings["optimizer"] = client["optimizer"]
    settings["lr"] = client["lr"]
    changed = {key: value for key, value in client.items() if value != defaults.get(key)}
    return settings | {key: value for key, value in changed.items() if key not in _SIMULATED_CLIENT_KEYS}


def _list_differences(rule: Strategy, scenario: Mapping[str, Any]) -> Iterator[str]:
    client = scenario["client"]
    devices = scenario.get("devices") or {}
    has_changing_rate = client["lr_decay"] != 1 or client.get("schedule")
    stores_updates = isinstance(rule, Rule) and rule.stores_updates
    if stores_updates and has_changing_rate and scenario["memory"].get("of") != "update":
        yield "the server does not rescale stored updates when the clients' rate changes"
    if devices.get("invite", 1) != 1:
        yield "the server invites no spare clients"
    if devices.get("late") == "partial":
        yield "a slow client is dropped, unless its app stops before the timeout"
    if scenario.get("groups") or scenario["participation"]["kind"] == "groups":
        yield "the server treats all groups of clients alike"
