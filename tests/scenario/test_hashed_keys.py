"""A key that is added to a section must leave the hashes of stored runs as they are."""

import json
from collections import defaultdict
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import get_args, get_type_hints

from fedsim.core.config.serialization import ADDED_LATER
from fedsim.core.config.tagged_unions import OneOf
from fedsim.scenario import Scenario

RECORD = Path(__file__).with_name("hashed_keys.json")


def list_hashed_keys():
    """Return the keys that are hashed even at their defaults, for each class that a scenario can hold."""
    keys = defaultdict(set)
    waiting = [Scenario]
    seen = set()
    while waiting:
        hint = waiting.pop()
        waiting += get_args(hint)
        if isinstance(hint, OneOf):
            waiting += hint.get_catalog().values()
        elif isinstance(hint, type) and is_dataclass(hint) and hint not in seen:
            seen.add(hint)
            own = [key for key in fields(hint) if key.init and not key.metadata.get("internal")]
            hints = get_type_hints(hint, include_extras=True)
            waiting += [hints[key.name] for key in own]
            keys[hint.__name__] |= {key.name for key in own if ADDED_LATER.keys().isdisjoint(key.metadata)}
    return keys


def test_a_key_that_a_released_class_gains_is_marked_as_added_later():
    now = list_hashed_keys()
    released = json.loads(RECORD.read_text())
    assert released.keys() - now.keys() == set()
    assert [f"{name}.{key}" for name, keys in released.items() for key in now[name] - {*keys.split()}] == []


if __name__ == "__main__":
    record = {name: " ".join(sorted(keys)) for name, keys in sorted(list_hashed_keys().items())}
    RECORD.write_text(json.dumps(record, indent=2) + "\n")
