"""Warn about loaded data whose sensors share one scale."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.core import ClientData
from fedsim.data import Partitioned
from fedsim.data.npz import Npz
from fedsim.data.plugin import CustomData
from fedsim.data.reading.padding import sample_examples
from fedsim.data.reading.series_doubts import has_unequal_sensors
from fedsim.data.table import Table
from fedsim.scenario.scenario import Scenario

Warnings = Iterator[tuple[str, str]]


def find_series_warnings(scenario: Scenario, data: ClientData) -> Warnings:
    """Yield (scenario key, warning) pairs."""
    if isinstance(data, Partitioned) and isinstance(scenario.data, Npz | CustomData | Table):
        yield from _find_shared_scale(scenario, data)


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
