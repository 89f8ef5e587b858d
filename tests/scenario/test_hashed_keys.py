"""A key that is added to a section must leave the hashes of stored runs as they are."""

import json
import sys
from collections import defaultdict
from dataclasses import dataclass, fields, is_dataclass
from pathlib import Path
from typing import get_args, get_type_hints

from fedsim.core.config.key_history import KEY_HISTORY, list_added_keys
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.config.tagged_unions import OneOf
from fedsim.data.plugin import CustomData
from fedsim.scenario import Scenario, from_dict
from fedsim.strategies import fedavg

RECORD = Path(__file__).with_name("hashed_keys.json")
VALUES = Path(__file__).with_name("unhashed_values.json")


def list_classes():
    """Return each class that a scenario can hold, with its keys."""
    waiting = [Scenario]
    seen = {}
    while waiting:
        hint = waiting.pop()
        waiting += get_args(hint)
        if isinstance(hint, OneOf):
            waiting += hint.get_catalog().values()
        elif isinstance(hint, type) and is_dataclass(hint) and hint not in seen:
            seen[hint] = [key.name for key in fields(hint) if key.init and not key.metadata.get("internal")]
            hints = get_type_hints(hint, include_extras=True)
            waiting += [hints[key] for key in seen[hint]]
    return seen


def list_hashed_keys():
    """Return the keys that are hashed even at their defaults."""
    keys = defaultdict(set)
    for cls, names in list_classes().items():
        keys[cls.__name__] |= {*names} - list_added_keys(cls).keys()
    return keys


def list_unhashed_values():
    """Return the value at which each key of the history is left out of the hash, as JSON."""
    return {
        f"{base.__name__}.{key}": json.dumps(serialize_config_value(value, later=False))
        for cls in (*list_classes(), *CustomData.__subclasses__())
        for base in cls.__mro__
        if base.__name__ in KEY_HISTORY and "plugin_ref" not in vars(base)
        for key, value in list_added_keys(base).items()
        if key in KEY_HISTORY[base.__name__]
    }


def test_a_key_that_a_released_class_gains_is_in_the_history():
    now = list_hashed_keys()
    released = json.loads(RECORD.read_text())
    assert released.keys() - now.keys() == set()
    assert [f"{name}.{key}" for name, keys in released.items() for key in now[name] - {*keys.split()}] == []


def test_the_unhashed_value_of_a_key_outlasts_a_new_default():
    now = list_unhashed_values()
    recorded = json.loads(VALUES.read_text())
    assert {key: now.get(key, "null") for key in recorded} == recorded
    assert {key for key, value in now.items() if value != "null"} <= recorded.keys(), "run this module to record it"


def test_a_plugin_inherits_the_history_of_a_key_unless_it_declares_the_key_itself():
    @dataclass(frozen=True, kw_only=True)
    class FedAvg(fedavg.FedAvg):
        server_noise: float = 0.0

    assert list_added_keys(fedavg.FedAvg).keys() - list_added_keys(FedAvg).keys() == {"server_noise"}

    def customData(label: str | None = None):
        raise NotImplementedError

    data = from_dict({"name": "a", "rounds": 1, "data": {"dataset": customData, "clients": 2}, "model": "linear"}).data
    assert type(data).__name__ in KEY_HISTORY
    assert {"label", "features", "window"} & serialize_config_value(data, later=False).keys() == {"label"}


if __name__ == "__main__":
    if "--release" in sys.argv:
        record = {name: " ".join(sorted(keys)) for name, keys in sorted(list_hashed_keys().items())}
        RECORD.write_text(json.dumps(record, indent=2) + "\n")
    values = {key: value for key, value in sorted(list_unhashed_values().items()) if value != "null"}
    VALUES.write_text(json.dumps(values | json.loads(VALUES.read_text()), indent=2) + "\n")
