"""Warn about loaded data whose windows leak into the test set, or whose sensors share one scale."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.core import ClientData
from fedsim.data import Partitioned
from fedsim.data.npz import Npz
from fedsim.data.partitions.indices import find_indices
from fedsim.data.plugin import CustomData, get_builtin_data_option
from fedsim.data.reading.padding import sample_examples
from fedsim.data.reading.series_doubts import find_overlap, has_unequal_sensors
from fedsim.data.table import Table
from fedsim.data.traits import read_data_traits
from fedsim.scenario.scenario import Scenario

Warnings = Iterator[tuple[str, str]]


def find_series_warnings(scenario: Scenario, data: ClientData) -> Warnings:
    """Yield (scenario key, warning) pairs."""
    if isinstance(data, Partitioned) and isinstance(scenario.data, Npz | CustomData | Table):
        yield from _find_leaks(scenario, data)
        yield from _find_shared_scale(scenario, data)


def _find_leaks(scenario: Scenario, data: Partitioned) -> Warnings:
    config = scenario.data
    has_windows = isinstance(config, Table) and config.window is not None
    if data.given_arrays is None or has_windows or get_builtin_data_option(config, "split_by") == "random":
        return
    traits = read_data_traits(config)
    drawn = {
        "the test set": not data.given_arrays.has_test_set and find_indices(traits.partition) is None,
        "`validation`": scenario.validation,
        "`test_per_client`": traits.test_per_client,
    }
    parts = " and ".join(name for name, is_drawn in drawn.items() if is_drawn)
    if not parts:
        return
    if data.time_split is None and traits.split_by == "time":
        problem = f"goes to your dataset, which takes that key, so fedsim still draws {parts} at random"
        yield "data.split_by", f"{problem}; to let fedsim split by time, remove the parameter or `**kwargs`"
        return
    overlap = find_overlap(data)
    if overlap is None:
        return
    problem = f"the examples are windows that overlap in {overlap.window - overlap.stride} of {overlap.window} steps"
    gap = overlap.window // overlap.stride
    # A table of lags may list the latest one first.
    is_shuffled = not overlap.is_in_order and not isinstance(config, Table)
    if data.time_split is None:
        advice = "store them in time order, and set" if is_shuffled else "set"
        yield (
            "data.split_by",
            (
                f"{problem}, and fedsim draws {parts} at random, so the scores are too good; {advice} "
                f"`data.split_by: time` and `data.gap: {gap}`, or confirm with `data.split_by: random`"
            ),
        )
    elif is_shuffled:
        yield "data.split_by", f"{problem}, but they are not stored in time order; sort them, earliest first"
    elif data.time_split.gap < (overlap.window - 1) // overlap.stride:
        yield "data.gap", f"{problem}, so the first held-out ones share steps with training; set `data.gap: {gap}`"


def _find_shared_scale(scenario: Scenario, data: Partitioned) -> Warnings:
    if data.given_arrays is None or not data.given_arrays.has_added_axis or data.mean is None:
        return
    is_series = len(data.input_shape) == 2
    if 1 not in data.input_shape[-2:] and (is_series or has_unequal_sensors(sample_examples(data).x[:, 0])):
        yield (
            "data.layout",
            (
                f"`normalise` reads examples of shape {data.input_shape[-2:]} as images with one channel, so all "
                "sensors share one scale; set `data.layout: series` for (time, sensors), or `series_channels_first`"
            ),
        )
