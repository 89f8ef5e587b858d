"""Find out whether a stored run of an earlier release read an input file otherwise than a new run does."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.core import EnvironmentInfo, ScenarioError, TargetSpec
from fedsim.core.behaviors import CHANGES
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.data import Partitioned
from fedsim.data.client_naming import get_client_names, predict_client_names
from fedsim.data.npz import Npz
from fedsim.data.partitions.indices import find_indices
from fedsim.data.plugin import CustomData
from fedsim.data.reading.table_parsing import parse_table
from fedsim.data.reading.table_pooled_split import mark_rows_from
from fedsim.data.table import Table
from fedsim.data.traits import read_data_traits
from fedsim.graphs.topology import EdgeList, list_edges
from fedsim.participation.devices import build_process_and_clock
from fedsim.participation.traces.nesting import find_traces
from fedsim.participation.traces.pace import assume_short_rounds
from fedsim.scenario.checks.consistency import list_client_files
from fedsim.scenario.checks.features import list_traces
from fedsim.scenario.scenario import Scenario
from fedsim.strategies.gossip import Gossip
from fedsim.tabular.skipped_rows import trying_reading

_COMPARED_ROUNDS = 10_000


def misread_client_files(scenario: Scenario) -> bool:
    """Return whether a matrix, a trace, a device file or a graph went to other clients or rounds."""
    sections = scenario.participation, scenario.devices, scenario.strategy
    has_files = bool(list_client_files(sections, scenario.folder))
    return has_files and _reads_differently(scenario, _read_client_files, "matches_client_names")


def shifted_copies_by_days(scenario: Scenario) -> bool:
    """Return whether a trace had copies of its devices that a new run shifts by weeks."""
    is_random = any(trace.assign == "random" for trace in list_traces(scenario.effective_participation))
    return is_random and _reads_differently(scenario, _read_shifts, "shifts_copies_by_weeks")


def misread_durations(scenario: Scenario) -> bool:
    """Return whether a log's durations were read in another unit."""
    traces = list_traces(scenario.effective_participation)
    names_column = any(trace.columns is not None and trace.columns.duration for trace in traces)
    return names_column and _reads_differently(scenario, _read_sessions, "finds_duration_units")


def misread_written_times(scenario: Scenario) -> bool:
    """Return whether `test_after` or `between` stood for another time."""
    has_split = isinstance(scenario.data, Table) and scenario.data.test_after is not None
    if has_split and _reads_differently(scenario, _read_test_rows, "reads_times_like_column"):
        return True
    has_period = any(trace.between for trace in list_traces(scenario.effective_participation))
    return has_period and _reads_differently(scenario, _read_sessions, "reads_times_like_column")


def mistook_untrained_users(scenario: Scenario) -> bool:
    """Return whether a user without a training row made a file's IDs go to other clients."""
    sections = scenario.effective_participation, scenario.devices, scenario.strategy
    if not isinstance(scenario.data, Table | Npz) or not list_client_files(sections, scenario.folder):
        return False
    return _reads_differently(scenario, _read_client_files, "knows_untrained_users")


def misread_directed_edges(scenario: Scenario) -> bool:
    """Return whether gossip used edges both ways that its file marks as directed."""
    rule = scenario.strategy
    has_file = isinstance(rule, Gossip) and isinstance(rule.topology, EdgeList) and rule.topology.path is not None
    return has_file and _reads_differently(scenario, _read_client_files, "reads_edge_columns")


def misread_contact_times(scenario: Scenario) -> bool:
    """Return whether gossip read the times of its contacts in two number formats."""
    rule = scenario.strategy
    has_times = isinstance(rule, Gossip) and isinstance(rule.topology, EdgeList) and rule.topology.round_s is not None
    return has_times and _reads_differently(scenario, _read_contact_rounds, "reads_times_in_one_format")


def misread_split_file(scenario: Scenario) -> bool:
    """Return whether a split file gave the clients other examples."""
    has_split = find_indices(read_data_traits(scenario.data).partition) is not None
    return has_split and _reads_differently(scenario, _read_split, "splits_saved_examples")


def misread_final_semicolons(scenario: Scenario) -> bool:
    """Return whether a semicolon at the end of a table's lines changed its features or labels."""
    if not isinstance(scenario.data, Table):
        return False
    before, _ = CHANGES["strips_final_semicolons"].formats
    try:
        with loading_saved_scenario(first_format=before):
            has_semicolons = parse_table(scenario.data, scenario.folder).has_final_semicolons
    except ScenarioError:
        return False
    return has_semicolons and _reads_differently(scenario, _read_table, "strips_final_semicolons")


def misread_times(scenario: Scenario) -> bool:
    """Return whether a log's rows were sorted into another order, or had other breaks."""
    has_times = isinstance(scenario.data, Table) and scenario.data.time is not None
    return has_times and _reads_differently(scenario, _read_row_order, "checks_order_of_times")


def filled_gaps_with_one_median(scenario: Scenario) -> bool:
    """Return whether `missing: impute` met a gap in a table with windows."""
    data = scenario.data
    if not isinstance(data, Table) or data.window is None or data.missing != "impute":
        return False
    before, _ = CHANGES["carries_readings_forward"].formats
    try:
        with loading_saved_scenario(first_format=before):
            table = parse_table(data, scenario.folder)
    except ScenarioError:
        return False
    return bool(table.kept) or any(np.isnan(feature.values).any() for feature in table.features)


def classified_masks(scenario: Scenario) -> bool:
    """Return whether folders of images and masks were taken for two classes."""
    _, after = CHANGES["detects_mask_folders"].formats
    with loading_saved_scenario(first_format=after):
        from fedsim.data.images.image_folder import ImageFolder

        return isinstance(scenario.data, ImageFolder) and scenario.data.has_masks(scenario.folder)


def left_maps_in_place(scenario: Scenario) -> bool:
    """Return whether a run of release 0.4 moved images without targets that a new run moves with them."""
    # Other datasets had labels or tokens.
    if not isinstance(scenario.data, Npz | CustomData):
        return False
    rotates = any(partition.kind == "rotation" for partition in scenario.data.partition.list_partitions())
    if not (rotates or scenario.client.augment):
        return False
    before, _ = CHANGES["moves_targets_with_images"].formats
    try:
        with loading_saved_scenario(first_format=before):
            return TargetSpec.from_data(scenario.load_data()).pixel_axes is not None
    except ScenarioError:
        return False


def _reads_differently(scenario: Scenario, read: Callable[[Scenario], list[Any]], behavior: str) -> bool:
    def read_as_in(first_format: int) -> list[Any] | None:
        try:
            with loading_saved_scenario(first_format=first_format), trying_reading():
                return read(scenario)
        except ScenarioError:
            return None

    before, after = CHANGES[behavior].formats
    old = read_as_in(before)
    # If the old reading fails, no stored run has these files.
    if old is None:
        return False
    new = read_as_in(after)
    return new is None or not all(map(np.array_equal, old, new))


def _describe_world(scenario: Scenario) -> EnvironmentInfo:
    count = scenario.num_clients
    names = None if count is None else predict_client_names(scenario.data, count)
    if count is None or names is None:
        data = scenario.load_data()
        count = data.num_clients
        names = get_client_names(data)
    return EnvironmentInfo(
        scenario.seed, count, lambda: scenario.load_data().label_counts(), scenario.folder, client_names=names
    )


def _read_contact_rounds(scenario: Scenario) -> list[Any]:
    assert isinstance(scenario.strategy, Gossip)
    assert isinstance(scenario.strategy.topology, EdgeList)
    edges = list_edges(scenario.strategy.topology, _describe_world(scenario))
    return [edges.first, edges.last]


def _read_client_files(scenario: Scenario) -> list[Any]:
    world = _describe_world(scenario)
    process, clock = build_process_and_clock(scenario.effective_participation, scenario.devices, world)
    assume_short_rounds(process, min(scenario.rounds, _COMPARED_ROUNDS))
    values: list[Any] = [process.cohort(round) for round in range(1, min(scenario.rounds, _COMPARED_ROUNDS) + 1)]
    if clock is not None:
        values += [clock.steps_per_s, clock.up_bytes_per_s, clock.down_bytes_per_s]
    if isinstance(scenario.strategy, Gossip):
        graph = scenario.strategy.get_graph(world, 1)
        values += [graph.receivers, graph.senders]
    return values


def _read_shifts(scenario: Scenario) -> list[Any]:
    process = scenario.effective_participation.process(_describe_world(scenario))
    return [one.trace.shifts_s for one in find_traces(process)]


def _read_sessions(scenario: Scenario) -> list[Any]:
    process = scenario.effective_participation.process(_describe_world(scenario))
    traces = [one.trace for one in find_traces(process)]
    return [part for trace in traces for part in (trace.start_s, trace.end_s, trace.begin_s, trace.until_s)]


def _read_test_rows(scenario: Scenario) -> list[Any]:
    assert isinstance(scenario.data, Table)
    assert scenario.data.test_after is not None
    return [mark_rows_from(scenario.data.test_after, parse_table(scenario.data, scenario.folder))]


def _read_split(scenario: Scenario) -> list[Any]:
    data = scenario.load_data()
    return [data.order, data.offsets] if isinstance(data, Partitioned) else []


def _read_row_order(scenario: Scenario) -> list[Any]:
    assert isinstance(scenario.data, Table)
    # Under `drop`, all releases keep the same rows.
    table = parse_table(replace(scenario.data, missing="drop"), scenario.folder)
    return [table.ticks, table.label.values]


def _read_table(scenario: Scenario) -> list[Any]:
    data = scenario.load_data()
    return [data.input_shape, data.num_classes]
