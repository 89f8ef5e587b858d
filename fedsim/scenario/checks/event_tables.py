"""The warning for a table of events that is both the data and the trace."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.core.config.input_files import resolve_path
from fedsim.data.table import Table
from fedsim.participation.processes.trace import Trace
from fedsim.scenario.checks.features import Key
from fedsim.scenario.checks.needs import walk_availability
from fedsim.scenario.scenario import Scenario

_LATER_ROWS = (
    "is also the data, and clients hold their later training rows from the start, so a round may train on events "
    "that lie in its future; the scores do not show what was known at that time of the log"
)


def find_traces_of_data(scenario: Scenario, table: Table) -> Iterator[tuple[Key, str]]:
    """Yield (key path, warning) for each trace that replays the table's own file."""
    path = resolve_path(table.path, scenario.folder).resolve()
    for key, config in walk_availability(scenario):
        if isinstance(config, Trace) and config.file and resolve_path(config.file, scenario.folder).resolve() == path:
            yield (*key, "file"), _LATER_ROWS
