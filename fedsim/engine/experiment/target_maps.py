"""Keep targets in place although they have the shape of a map of their image, such as a 4 by 4 pose matrix."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import Any, TypeVar, cast

from fedsim.core import ClientData, Examples, ScenarioError, TargetSpec
from fedsim.data import Partitioned
from fedsim.data.lazy_masks import LazyMasks
from fedsim.data.seeded_client_data import SeededClientData
from fedsim.scenario import Scenario

DataT = TypeVar("DataT", bound=ClientData)


def apply_move_targets(scenario: Scenario, data: DataT) -> DataT:
    """Keep the targets in place if `task.move_targets` is false."""
    is_kept = scenario.task is not None and scenario.task.move_targets is False
    return keep_targets_in_place(data) if is_kept else data


def keep_targets_in_place(data: DataT) -> DataT:
    """Return the data with targets that no augmentation moves. Undo a rotation that the partition gave them."""
    if not TargetSpec.from_data(data).pixel_axes:
        return data
    if isinstance(data, SeededClientData):
        marked: Any = copy(data)
        marked.targets_stay_in_place = True
        return cast("DataT", marked)
    if not isinstance(data, Partitioned):
        return data
    if isinstance(cast("object", data.y), LazyMasks):
        raise ScenarioError("task.move_targets: the masks of an image folder always move with it; remove this key")
    y = data.y
    test = data.test
    if data.shift is not None and test is not None:
        y, y_test = data.shift.reverse().rotate_targets(y, test.y, data.input_shape)
        test = Examples(test.x, y_test)
    return replace(data, y=y, test=test, targets_stay_in_place=True)
