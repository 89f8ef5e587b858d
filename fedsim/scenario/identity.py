"""The identity of a run: a hash of everything that can change its results. Files count by content, not by name."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import fields
from hashlib import sha256
from typing import Any

from fedsim.core.config.inputs import HashedInput, hash_input, iterate_input_files
from fedsim.core.config.plain import plain_value
from fedsim.core.errors import ScenarioError
from fedsim.scenario.scenario import OF_A_STUDY, Scenario
from fedsim.scenario.sources import placed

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
        *OF_A_STUDY,
    }
)
"""The sections that do not affect the result of a round. Three settings are added to the hash separately:
`engine.nodes`, `evaluate.held_out`, and `memory.of` if the learning rate changes.
"""


def read_inputs(scenario: Scenario, known: Sequence[HashedInput] = ()) -> tuple[HashedInput, ...]:
    """Return every input file of a scenario with the hash of its content.

    Parameters
    ----------
    scenario : the scenario whose files are read.
    known : the inputs that a stored run recorded, if the result will be compared with that run.

    Raises
    ------
    ScenarioError : a file cannot be read. The error gives the location of its key.
    """
    sections = {f.name: getattr(scenario, f.name) for f in fields(scenario) if f.name not in NOT_HASHED}
    try:
        found = tuple(hash_input(file, known) for file in iterate_input_files(sections, scenario.folder))
    except ScenarioError as error:
        raise placed(scenario, error) from error
    # Earlier releases recorded fewer files of a Flower app. Skip the others: using a new file changes a recorded one.
    noted = {(one.key, one.role) for one in known}
    return tuple(one for one in found if not noted or one.key != ("client", "app") or (one.key, one.role) in noted)


def scenario_hash(scenario: Scenario, inputs: Sequence[HashedInput] | None = None) -> str:
    """Return the SHA-256 of everything that can change the result of a round.

    Parameters
    ----------
    inputs : the scenario's input files, already hashed. None reads them. With `()`, files count by name, as in 0.1.
    """
    return _hash_settings(_hashed_settings(scenario, inputs))


def known_hashes(scenario: Scenario, inputs: Sequence[HashedInput]) -> tuple[str, str, str]:
    """Return the hashes under which a run of this scenario may be stored. A stored run keeps its hash.

    They are the current hash, the hash with files counted by name, and the hash that release 0.1 computed.
    """
    by_name = _hashed_settings(scenario, ())
    first = dict(by_name)
    if scenario.devices is not None and scenario.devices.batch_size is None:  # Release 0.2 added this key to the hash.
        first["devices"] = {key: value for key, value in by_name["devices"].items() if key != "batch_size"}
    return scenario_hash(scenario, inputs), _hash_settings(by_name), _hash_settings(first)


def _hash_settings(settings: Mapping[str, Any]) -> str:
    return sha256(json.dumps(settings, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def _hashed_settings(scenario: Scenario, inputs: Sequence[HashedInput] | None) -> dict[str, Any]:
    plain = plain_value(scenario, later=False)
    # Null sections are left out, so that a new section changes no stored hash.
    mapping = {key: value for key, value in plain.items() if key not in NOT_HASHED and value is not None}
    learnt = mapping.pop("task", {}).get("loss")  # Metrics do not affect training.
    mapping |= {} if learnt is None else {"task": {"loss": learnt}}
    held = read_inputs(scenario) if inputs is None else inputs
    by_content(mapping, [one for one in held if one.key[:2] != ("task", "metrics")])
    clients = scenario.num_clients
    # Sums are added node by node, so the number of nodes affects rounding.
    mapping["nodes"] = scenario.engine.nodes if clients is None else scenario.nodes_for(clients)
    mapping |= {} if scenario.evaluate.held_out is None else {"held_out": scenario.evaluate.held_out}
    fed_back = scenario.uplink is not None and scenario.uplink.feedback != "none"
    rescaled = (scenario.strategy.remembers or fed_back) and scenario.rescales
    mapping["memory"] = {"dtype": scenario.memory.dtype} | ({"of": "gradient"} if rescaled else {})
    return mapping


def by_content(mapping: dict[str, Any], inputs: Sequence[HashedInput]) -> None:
    """Replace the input paths in `mapping` with the hashes of the files, in place."""
    for one in inputs:
        place, last = holder(mapping, one.key)
        if not one.role:
            place[last] = {"sha256": one.sha256}
        elif isinstance(place[last], Mapping):
            place[last][one.role] = one.sha256
        else:
            place[last] = {one.role: one.sha256}


def holder(mapping: Mapping[str, Any], key: Sequence[str]) -> tuple[Any, Any]:
    """Return the mapping or list that contains the value at `key`, and the value's key or index in it.

    >>> holder({"a": [{"b": 1}]}, ("a", "0", "b")), holder({"a": [2, 3]}, ("a", "1"))
    (({'b': 1}, 'b'), ([2, 3], 1))
    """
    place: Any = mapping
    for name in key[:-1]:
        place = place[int(name)] if isinstance(place, list) else place[name]
    return place, int(key[-1]) if isinstance(place, list) else key[-1]
