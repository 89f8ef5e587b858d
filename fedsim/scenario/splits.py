"""Load a scenario's data so that no held-out example shares a moment or a window with the training examples."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

from fedsim.core import ClientData
from fedsim.core.config.saved_scenarios import is_loading_saved_scenario
from fedsim.data.npz import Npz
from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions.indices import find_indices
from fedsim.data.plugin import CustomData, get_builtin_data_option
from fedsim.data.reading.series_doubts import find_overlap
from fedsim.data.reading.validation_set import replace_test_set_with_validation_set
from fedsim.data.table import Table
from fedsim.data.time_split import LeakError
from fedsim.data.traits import DataConfig, read_data_traits
from fedsim.scenario.data_use import DataSections, read_earlier_ids, reading_data_for

log = logging.getLogger(__name__)

_ACCEPT = "`data.split_by: random` accepts scores that are too good"


def load_split_data(scenario: DataSections) -> ClientData:
    """Return the data with their test or validation set. Raise LeakError if that set would leak."""
    ids = read_earlier_ids(scenario)
    with reading_data_for(scenario.task, scenario.evaluate.held_out, scenario.effective_data_seed, ids):
        config = scenario.data
        if isinstance(config, Table):
            config = _follow_timestamps(scenario, config)
        data = _load(scenario, config)
        if keys := _separate_examples(scenario, config, data):
            changed: Any = config
            data = _load(scenario, replace(changed, **keys))
        return data


def _load(scenario: DataSections, config: DataConfig) -> ClientData:
    seed = scenario.effective_data_seed
    validation = scenario.validation
    data: ClientData
    if isinstance(config, Table):
        from fedsim.data.reading.table_loading import load_table
        from fedsim.data.reading.table_parsing import has_pooled_split, splits_by_time

        # An ID that only validation rows have must count as unseen.
        if splits_by_time(config) or has_pooled_split(config) or config.ids:
            data = load_table(config, seed, scenario.folder, scenario.loss_target_kind, validation)
            validation = None
        else:
            data = config.load(seed, scenario.folder, scenario.loss_target_kind)
    else:
        data = config.load(seed, scenario.folder)
    if isinstance(data, Partitioned):
        data.check_shift()
    return data if validation is None else replace_test_set_with_validation_set(data, validation, seed)


def _draws_examples(scenario: DataSections, *, has_test_set: bool) -> bool:
    traits = read_data_traits(scenario.data)
    draws_test_set = not has_test_set and find_indices(traits.partition) is None
    return bool(draws_test_set or scenario.validation or traits.test_per_client)


def _follow_timestamps(scenario: DataSections, config: Table) -> Table:
    """Return the table with a split by time, if its rows follow a column of timestamps that no key names."""
    from fedsim.data.reading.table_parsing import parse_table, splits_by_time

    name, rises = parse_table(config, scenario.folder).sorted_by or (None, True)
    if name is None or config.split_by == "random":
        return config
    if not _draws_examples(scenario, has_test_set=config.test_path is not None):
        return config
    if not rises and not is_loading_saved_scenario():
        raise LeakError(f"data.time: the timestamps in {name!r} fall; set `data.time: {name}` to sort them; {_ACCEPT}")
    if splits_by_time(config):
        return config
    if config.test_rows == "pooled":
        advice = f"to test on the latest of all rows, set `data.time: {name}` and `data.split_by: time`"
        raise LeakError(f"data.split_by: the rows follow the timestamps in {name!r}; {advice}; {_ACCEPT}")
    _announce_latest_rows(config, name)
    return replace(config, split_by="time")


def _announce_latest_rows(config: DataConfig, column: str) -> None:
    fact = f"the rows follow the timestamps in {column!r}"
    _require_recordings(config, fact)
    log.warning("data.split_by: note: %s, so the latest are held out; `random` draws them instead", fact)


def _separate_examples(scenario: DataSections, config: DataConfig, data: ClientData) -> dict[str, Any]:
    """Return the missing keys under `data` that split overlapping windows, or a frame's dated rows, by time."""
    if not isinstance(config, Npz | CustomData | Table) or (isinstance(config, Table) and config.window):
        return {}
    if not isinstance(data, Partitioned) or data.given_arrays is None or config.split_by == "random":
        return {}
    if not _draws_examples(scenario, has_test_set=data.given_arrays.has_test_set):
        return {}
    is_ours = not {"split_by", "gap"} & {option.name for option in read_data_traits(config).passed}
    is_by_time = data.time_split is not None
    if is_by_time and (not is_ours or get_builtin_data_option(config, "gap") is not None):
        return {}
    overlap = find_overlap(data)
    sorted_by = None if is_by_time else data.given_arrays.sorted_by
    if not is_ours and (overlap or sorted_by or config.split_by == "time") and not is_loading_saved_scenario():
        problem = "your dataset takes `split_by` or `gap`, so fedsim cannot split its series by time"
        raise LeakError(f"data.split_by: {problem}; rename the parameter, or remove `**kwargs`; {_ACCEPT}")
    if overlap is None and sorted_by is not None and is_ours:
        name, rises = sorted_by
        if not rises:
            raise LeakError(f"data.split_by: the timestamps in {name!r} fall; sort the frame by them; {_ACCEPT}")
        _announce_latest_rows(config, name)
        return {"split_by": "time"}
    if overlap is None or not is_ours:
        return {}
    fact = f"the examples are windows that overlap in {overlap.window - overlap.stride} of {overlap.window} steps"
    # A table of lags may list the latest one first.
    if not overlap.is_in_order and not isinstance(config, Table):
        raise LeakError(f"data.split_by: {fact}, but are not in time order; store the earliest first; {_ACCEPT}")
    if isinstance(config, Table) and config.test_rows == "pooled" and config.time is None:
        raise LeakError(f"data.time: {fact}; name the column of their times, to test on the latest; {_ACCEPT}")
    _require_recordings(config, fact)
    gap = overlap.window // overlap.stride
    if is_by_time:
        log.warning("data.gap: note: %s, so %d are left out before each held-out part", fact, gap)
    else:
        choice = f"so the latest are held out, after a gap of {gap}"
        log.warning("data.split_by: note: %s, %s; `random` draws them instead", fact, choice)
    return {"split_by": "time", "gap": gap}


def _require_recordings(config: DataConfig, fact: str) -> None:
    if find_indices(read_data_traits(config).partition) is not None:
        problem = f"{fact}, but a split file does not say which of them form a recording"
        raise LeakError(f"data.split_by: {problem}; give client IDs instead; {_ACCEPT}")
