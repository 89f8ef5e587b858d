"""Load a scenario's data so that no held-out example shares a moment or a window with the training examples."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, cast

from fedsim.core import ClientData
from fedsim.data.frames import load_frames
from fedsim.data.npz import Npz
from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions.indices import find_indices
from fedsim.data.plugin import CustomData, read_custom_data
from fedsim.data.reading.series_doubts import find_overlap
from fedsim.data.reading.table_options import FrameTable, TableOptions
from fedsim.data.reading.validation_set import replace_test_set_with_validation_set
from fedsim.data.time_split import LeakError, compare_held_out_labels
from fedsim.data.traits import DataConfig, read_data_traits
from fedsim.scenario.data_use import DataSections, read_earlier_ids, reading_data_for

log = logging.getLogger(__name__)

Problems = list[tuple[str, str]]
_ACCEPT = "`data.split_by: random` accepts scores that are too good"


def load_split_data(scenario: DataSections) -> tuple[ClientData, Problems]:
    """Return the data with their test or validation set, and their ambiguities. Raise LeakError if that set leaks."""
    ids = read_earlier_ids(scenario)
    with reading_data_for(scenario.task, scenario.evaluate.held_out, scenario.effective_data_seed, ids):
        config: Any = scenario.data
        opened = None
        found: Problems = []
        if isinstance(config, CustomData):
            opened, found = read_custom_data(config, scenario.effective_data_seed, scenario.folder)
        if isinstance(opened, FrameTable):
            config = opened
            opened = None
        if isinstance(config, TableOptions) and (dated := _follow_dates(scenario, config)):
            return _load_dated_table(scenario, dated)
        data = _load(scenario, config) if opened is None else _hold_out_validation_set(scenario, opened)
        found += _list_ambiguities(data) if opened is None else []
        if keys := _separate_examples(scenario, config, data, found):
            was_random = isinstance(data, Partitioned) and data.time_split is None
            data = _load(scenario, replace(config, **keys))
            if was_random:
                found += _find_other_labels(data, "the examples overlap", "`data.split_by: time`")
        return data, found


def _list_ambiguities(data: ClientData) -> Problems:
    return list(data.ambiguities) if isinstance(data, Partitioned) else []


def _load(scenario: DataSections, config: DataConfig | TableOptions) -> ClientData:
    seed = scenario.effective_data_seed
    if isinstance(config, CustomData):
        return _hold_out_validation_set(
            scenario, cast("ClientData", read_custom_data(config, seed, scenario.folder)[0])
        )
    if not isinstance(config, TableOptions):
        return _hold_out_validation_set(scenario, config.load(seed, scenario.folder))
    from fedsim.data.reading.table_loading import load_table
    from fedsim.data.reading.table_parsing import has_pooled_split, splits_by_time

    load = load_frames if isinstance(config, FrameTable) else load_table
    # An ID that only validation rows have must count as unseen.
    if splits_by_time(config) or has_pooled_split(config) or config.ids:
        data = load(config, seed, scenario.folder, scenario.loss_target_kind, scenario.validation)
        data.check_shift()
        return data
    return _hold_out_validation_set(scenario, load(config, seed, scenario.folder, scenario.loss_target_kind, None))


def _hold_out_validation_set(scenario: DataSections, data: ClientData) -> ClientData:
    if isinstance(data, Partitioned):
        data.check_shift()
    if scenario.validation is None:
        return data
    return replace_test_set_with_validation_set(data, scenario.validation, scenario.effective_data_seed)


def _draws_examples(scenario: DataSections, *, has_test_set: bool) -> bool:
    traits = read_data_traits(scenario.data)
    draws_test_set = not has_test_set and find_indices(traits.partition) is None
    return bool(draws_test_set or scenario.validation or traits.test_per_client)


def _follow_dates(scenario: DataSections, config: TableOptions) -> TableOptions | None:
    """Return the table with the key `time`, if it has dates and no key says how to draw its rows."""
    from fedsim.data.reading.table_parsing import follow_dates, is_series, parse_table, spell_time_key

    dates = parse_table(config, scenario.folder).dates
    if not dates or config.split_by is not None or is_series(config):
        return None
    if not _draws_examples(scenario, has_test_set=config.test_path is not None):
        return None
    fact = f"the column {dates[0][0]!r} holds dates or times"
    _require_recordings(scenario.data, fact)
    if config.test_rows == "pooled":
        advice = f"to test on the latest of all rows, set {spell_time_key(dates[0])} and `data.split_by: time`"
        raise LeakError(f"data.split_by: {fact}; {advice}; {_ACCEPT}")
    return follow_dates(config, dates)


def _load_dated_table(scenario: DataSections, config: TableOptions) -> tuple[ClientData, Problems]:
    from fedsim.data.reading.table_parsing import advise_on_found_dates, list_time_columns, spell_time_key

    names = list_time_columns(config)
    try:
        data = _load(scenario, config)
    except LeakError as error:
        raise LeakError(f"{error}; {advise_on_found_dates(names)}") from None
    found = _list_ambiguities(data)
    if keys := _separate_examples(scenario, config, data, found):
        data = _load(scenario, replace(config, **keys))
    fact = f"the column {names[0]!r} holds dates or times"
    if config.test_path is None:
        found += _find_other_labels(data, fact, spell_time_key(names))
    log.warning("data.split_by: note: %s, so the latest rows are held out; `random` draws them instead", fact)
    return data, found


def _find_other_labels(data: ClientData, fact: str, confirmation: str) -> Iterator[tuple[str, str]]:
    """Question a split by time that fedsim chose, if the scores would mostly show that the labels have changed."""
    if isinstance(data, Partitioned) and data.test is not None:
        difference = compare_held_out_labels(data.y, data.order, data.test.y, data.num_classes)
        if difference is not None:
            problem = f"{fact}, so fedsim would hold out the latest, but {difference}"
            advice = f"to predict the future, confirm this with {confirmation}; otherwise set `data.split_by: random`"
            yield "split_by", f"{problem}; {advice}"


def _separate_examples(scenario: DataSections, config: Any, data: ClientData, found: Problems) -> dict[str, Any]:
    """Return the missing keys under `data` that split overlapping windows by time. Add to `found` if none can."""
    is_table = isinstance(config, TableOptions)
    if not isinstance(config, Npz | CustomData | TableOptions) or (isinstance(config, TableOptions) and config.window):
        return {}
    if not isinstance(data, Partitioned) or data.given_arrays is None or config.split_by == "random":
        return {}
    if not _draws_examples(scenario, has_test_set=data.given_arrays.has_test_set):
        return {}
    is_ours = is_table or not {"split_by", "gap"} & {option.name for option in read_data_traits(scenario.data).passed}
    is_by_time = data.time_split is not None
    if is_by_time and (not is_ours or config.gap is not None):
        return {}
    overlap = find_overlap(data)
    if not is_ours and (overlap or config.split_by == "time"):
        problem = "your dataset takes `split_by` or `gap`, so fedsim cannot split its series by time"
        found.append(("split_by", f"{problem}; rename the parameter, or remove `**kwargs`; {_ACCEPT}"))
    if overlap is None or not is_ours:
        return {}
    fact = f"the examples are windows that overlap in {overlap.window - overlap.stride} of {overlap.window} steps"
    # A table of lags may list the latest one first.
    if not overlap.is_in_order and not is_table:
        raise LeakError(f"data.split_by: {fact}, but are not in time order; store the earliest first; {_ACCEPT}")
    if isinstance(config, TableOptions) and config.test_rows == "pooled" and config.time is None:
        raise LeakError(f"data.time: {fact}; name the column of their times, to test on the latest; {_ACCEPT}")
    _require_recordings(scenario.data, fact)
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
