"""Compute a scenario's hash, which covers all settings and input file contents that can change its results."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import fields
from hashlib import sha256
from typing import Any

from fedsim.core.config.input_files import DOWNLOAD_PREFIX, HashedInputFile, hash_input_file, iterate_input_files
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.errors import ScenarioError
from fedsim.scenario.scenario import STUDY_SECTIONS, Scenario
from fedsim.scenario.sources import add_source_locations

NOT_HASHED = frozenset(
    {
        "name",
        "rounds",
        "evaluate",
        "engine",
        "metrics",
        "checkpoint",
        "on_divergence",
        "stop",
        "probe",
        "folder",
        "origin",
        *STUDY_SECTIONS,
    }
)
"""The scenario sections that do not affect the result of a round, and are left out of the scenario hash. Three of their
settings are added separately: `engine.nodes`, `evaluate.held_out`, and `memory.of` if the learning rate changes."""


def hash_input_files(scenario: Scenario, known: Sequence[HashedInputFile] = ()) -> tuple[HashedInputFile, ...]:
    """Hash the content of every input file of a scenario.

    Parameters
    ----------
    scenario : the scenario whose files are read.
    known : the file hashes that an earlier run recorded. Pass them if the result will be compared with that run.

    Returns
    -------
    One entry per file, with its scenario key and its SHA-256.

    Raises
    ------
    ScenarioError : a file cannot be read. The error gives the location of its key.

    Examples
    --------
    >>> from fedsim.scenario import from_dict
    >>> hash_input_files(from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                        "model": {"name": "linear"}}))
    ()
    """
    sections = {f.name: getattr(scenario, f.name) for f in fields(scenario) if f.name not in NOT_HASHED}
    # The files of evaluation hooks are recorded, so that a study does not reuse the metrics of an edited hook.
    sections["evaluate"] = scenario.evaluate
    try:
        inputs = tuple(hash_input_file(file, known) for file in iterate_input_files(sections, scenario.folder))
    except ScenarioError as error:
        raise add_source_locations(scenario, error) from error
    recorded = {(item.key, item.role) for item in known}
    return tuple(
        item for item in inputs if not recorded or (item.key, item.role) in recorded or not _may_be_unrecorded(item)
    )


def _may_be_unrecorded(item: HashedInputFile) -> bool:
    # A record may list fewer files of a Flower app. Skip the others: using a new file changes a recorded one.
    if item.key == ("client", "app"):
        return True
    # A record may list only those files of a model on the hub that the cache held. They pin its revision.
    return item.role.startswith(DOWNLOAD_PREFIX)


def scenario_hash(scenario: Scenario, inputs: Sequence[HashedInputFile] | None = None) -> str:
    """Return a SHA-256 hash of all settings and input files that can change the result of a round.

    Parameters
    ----------
    scenario : the scenario to hash.
    inputs : the hashes of the scenario's input files. By default, the files are read and hashed. Pass an empty tuple
        to hash only the file names.

    Returns
    -------
    The hash as 64 hexadecimal digits.

    Raises
    ------
    ScenarioError : an input file cannot be read.

    Examples
    --------
    >>> from fedsim.scenario import from_dict, override
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}})
    >>> scenario_hash(scenario) == scenario_hash(override(scenario, ["rounds=50"]))
    True
    """
    return _hash_settings(_collect_hashed_settings(scenario, inputs))


def _hash_settings(settings: Mapping[str, Any]) -> str:
    return sha256(json.dumps(settings, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def _collect_hashed_settings(scenario: Scenario, inputs: Sequence[HashedInputFile] | None) -> dict[str, Any]:
    plain = serialize_config_value(scenario, later=False)
    # Null sections are left out, so that a new section changes no stored hash.
    mapping = {key: value for key, value in plain.items() if key not in NOT_HASHED and value is not None}
    task = mapping.pop("task", {})
    # Metrics do not affect training.
    trained = {key: task[key] for key in ("loss", "output_scale") if task.get(key) is not None}
    mapping |= {"task": trained} if "loss" in trained else {}
    mapping |= {key: task[key] for key in ("positive", "ignore_index") if task.get(key) is not None}
    files = hash_input_files(scenario) if inputs is None else inputs
    observers = ("task", "metrics"), ("evaluate", "hooks")
    replace_paths_with_hashes(mapping, [item for item in files if item.key[:2] not in observers])
    clients = scenario.num_clients
    # Sums are added node by node, so the number of nodes affects rounding.
    mapping["nodes"] = scenario.engine.nodes if clients is None else scenario.count_nodes(clients)
    mapping |= {} if scenario.evaluate.held_out is None else {"held_out": scenario.evaluate.held_out}
    if scenario.reference == "local":
        # These decide who trains, and which round each client keeps.
        judge = scenario.task and (scenario.task.score, scenario.task.metric_names[:1])
        mapping["alone"] = [scenario.evaluate.clients, scenario.evaluate.shared_test, judge]
    has_error_feedback = scenario.uplink is not None and scenario.uplink.feedback != "none"
    rescaled = (scenario.strategy.reuses_updates or has_error_feedback) and scenario.rescales_stored_updates
    mapping["memory"] = {"dtype": scenario.memory.dtype} | ({"of": "gradient"} if rescaled else {})
    return mapping


def replace_paths_with_hashes(mapping: dict[str, Any], inputs: Sequence[HashedInputFile]) -> None:
    """Replace the paths of input files in a scenario mapping with the hashes of their contents, in place.

    Parameters
    ----------
    mapping : a scenario as dicts and lists, as `to_mapping` returns it.
    inputs : the hashed input files, as `hash_input_files` returns them.

    Examples
    --------
    >>> from types import SimpleNamespace
    >>> mapping = {"data": {"path": "a.npz"}}
    >>> replace_paths_with_hashes(mapping, [SimpleNamespace(key=("data", "path"), role="", sha256="9f86")])
    >>> mapping
    {'data': {'path': {'sha256': '9f86'}}}
    """
    for item in inputs:
        container, last = find_parent_container(mapping, item.key)
        if not item.role:
            container[last] = {"sha256": item.sha256}
        elif isinstance(container[last], Mapping):
            container[last][item.role] = item.sha256
        else:
            container[last] = {item.role: item.sha256}


def find_parent_container(mapping: Mapping[str, Any], key: Sequence[str]) -> tuple[Any, Any]:
    """Find the dict or list that directly contains a nested value, so that the value can be replaced.

    Parameters
    ----------
    mapping : nested dicts and lists.
    key : the path to the value. List indices are given as strings.

    Returns
    -------
    The container, and the value's key or index in it.

    Raises
    ------
    LookupError : a dict or list on the path does not exist.

    Examples
    --------
    >>> find_parent_container({"a": [{"b": 1}]}, ("a", "0", "b")), find_parent_container({"a": [2, 3]}, ("a", "1"))
    (({'b': 1}, 'b'), ([2, 3], 1))
    """
    container: Any = mapping
    for name in key[:-1]:
        container = container[int(name)] if isinstance(container, list) else container[name]
    return container, int(key[-1]) if isinstance(container, list) else key[-1]
