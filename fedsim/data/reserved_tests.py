"""The key `evaluate.test_reserve`: divide the test set between tuning and the final scores."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.core import ClientData, Examples, ScenarioError, rng
from fedsim.data.lazy import LazyArray
from fedsim.data.lazy_masks import LazyMasks
from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions.assignment import Ints
from fedsim.data.reading.validation_set import load_into_memory

_KEY = "evaluate.test_reserve"


def keep_part_of_test_set(data: ClientData, reserve: float, *, is_reserved: bool) -> Partitioned:
    """Return the data with only the reserved test examples, or only the others. No seed changes which those are."""
    if data.test is None:
        raise ScenarioError(f"{_KEY}: the data have no test set; remove this key")
    loaded = data if isinstance(data, Partitioned) else load_into_memory(data, _KEY)
    assert loaded.test is not None
    count = len(loaded.test.y)
    reserved, others = np.split(rng.create_generator(0, _KEY).permutation(count), [int(reserve * count + 1e-9)])
    if not len(reserved):
        raise ScenarioError(f"{_KEY}: {reserve:g} of {count} test examples rounds down to none; give a larger fraction")
    rows = np.sort(reserved if is_reserved else others)
    changes: dict[str, Any] = {"test": Examples(_select(loaded.test.x, rows), _select(loaded.test.y, rows))}
    if loaded.test_index is not None:
        order, offsets = loaded.test_index
        is_kept = np.isin(order, rows)
        changes["test_index"] = rows.searchsorted(order[is_kept]), np.append(0, np.cumsum(is_kept))[offsets]
    for name, part in (("domains", "test"), ("shift", "test_turns"), ("label_scale", "test"), ("fingerprints", "test")):
        owner = getattr(loaded, name)
        if owner is not None and getattr(owner, part) is not None:
            changes[name] = replace(owner, **{part: getattr(owner, part)[rows]})
    return replace(loaded, **changes)


def _select(values: Any, rows: Ints) -> Any:
    if isinstance(values, LazyArray | LazyMasks):
        return replace(values, rows=values.rows[rows])
    selected = values[rows]
    selected.setflags(write=False)
    return selected
