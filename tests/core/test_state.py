"""A state survives the round trip through a checkpoint's arrays."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import pytest

from fedsim.core.state_serialization import UnsavableError, flatten_state, pack_state, restore_state


class Pair(NamedTuple):
    """A tuple whose parts have names."""

    left: int
    right: Any


@dataclass(frozen=True)
class RuleState:
    """A state dataclass like those of aggregation rules."""

    value: Any
    steps: int = 0


def same(one: Any, other: Any) -> bool:
    """Compare values, their types, dtypes and the order of their keys."""
    if type(one) is not type(other):
        return False
    if isinstance(one, RuleState):
        return one.steps == other.steps and same(one.value, other.value)
    if isinstance(one, dict):
        return list(one) == list(other) and all(same(one[key], other[key]) for key in one)
    if isinstance(one, tuple | list):
        return len(one) == len(other) and all(map(same, one, other))
    if isinstance(one, np.ndarray | np.generic):
        return bool(one.dtype == other.dtype and one.shape == other.shape and (one == other).all())
    return bool(one == other)


@pytest.mark.parametrize(
    ("first", "later"),
    [
        (np.zeros(2, np.float32), np.ones(2)),  # float64 from the first step on
        (0, 0.5),
        (0.0, np.float64(0.1)),  # not a float: it makes a float32 array a float64 one
        (np.float32(0), 0.25),
        (None, np.ones(3)),
        (np.ones(3), None),
        ({}, {"7": 1, "3": 2}),
        ({0: 0, 1: 0}, {10: 1, 9: 2}),
        ({np.int64(4): 1.0}, {5: 2.0}),
        ([], [1, [2.5, "text"], (np.arange(2), None)]),
        (Pair(0, None), Pair(1, np.arange(3))),
        ((), ({"a": (True,)},)),
        (0, np.random.PCG64(1).state),  # whose numbers have 128 bits
    ],
)
def test_state_is_restored_after_its_type_or_size_changed(first: Any, later: Any) -> None:
    saved = pack_state(RuleState(later, 3))
    assert not any(array.dtype.hasobject for array in saved.values())  # which numpy would pickle
    found = restore_state(RuleState(first), saved)
    assert same(found, RuleState(later, 3)), found


def test_arrays_without_an_outline_take_the_structure_of_the_template() -> None:
    saved = flatten_state(RuleState({"m": np.ones(2)}, 3))
    assert same(restore_state(RuleState({"m": np.zeros(2)}), saved), RuleState({"m": np.ones(2)}, 3))


@pytest.mark.parametrize(
    ("value", "pattern"),
    [
        ({"seen": {1, 2}}, "value.seen .*set"),
        ((np.random.default_rng(0),), "value.0 .*Generator"),
        ({(1, 2): 3}, "value .*key.*tuple"),
        (np.array([None]), "value .*ndarray of objects"),
        ({"head": {"w": 1}, "head.w": 2}, r"value.head.w\b"),
    ],
)
def test_unsavable_value_is_named_in_the_error(value: Any, pattern: str) -> None:
    with pytest.raises(UnsavableError, match=pattern):
        pack_state(RuleState(value))


def test_none_may_become_a_dataclass() -> None:
    found = restore_state(RuleState(None), pack_state(RuleState({"one": RuleState(np.ones(2), 1)}, 3)))
    assert same(found, RuleState({"one": RuleState(np.ones(2), 1)}, 3))


@dataclass(frozen=True)
class Twin:
    """Has the same fields as `RuleState`, so that a lookup by fields is ambiguous."""

    value: Any
    steps: int = 0
