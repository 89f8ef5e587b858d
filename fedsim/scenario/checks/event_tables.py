"""A table of events may be both the data and the trace. Its clients then hold their later rows from the start."""

from __future__ import annotations

from fedsim.core import ParticipationProcess
from fedsim.core.config.input_files import resolve_path
from fedsim.data.table import Table
from fedsim.participation.traces.nesting import find_traces
from fedsim.scenario.data_use import reading_data_for
from fedsim.scenario.scenario import Scenario


def trains_on_later_events(scenario: Scenario, process: ParticipationProcess) -> bool:
    """Return whether a trace replays the table's own file, and begins before the last training row."""
    config = scenario.data
    if not isinstance(config, Table):
        return False
    path = resolve_path(config.path, scenario.folder).resolve()
    starts = []
    for trace in (placed.trace for placed in find_traces(process)):
        if trace.log.path.resolve() != path:
            continue
        start_s = trace.begin_s if trace.cycle else trace.offset_s
        if config.time is None or start_s <= trace.log.first_s:
            return True
        clock = trace.log.clock
        starts.append(start_s if clock.is_plain else clock.origin + start_s / clock.unit_s)
    return bool(starts) and min(starts) <= _find_last_training_time(scenario, config)


def _find_last_training_time(scenario: Scenario, config: Table) -> float:
    from fedsim.data.reading.table_loading import split_table
    from fedsim.data.reading.table_parsing import parse_table

    seed = scenario.effective_data_seed
    with reading_data_for(scenario.task, scenario.evaluate.held_out, seed):
        whole = parse_table(config, scenario.folder)
        table, split = split_table(config, whole, seed, scenario.folder, scenario.loss_target_kind, None)
    assert table.times is not None
    return float(table.times[split.order].max())
