"""The errors and warnings about a table's test set, as pairs of a key under `data` and a message."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from fedsim.data.partitioned import Partitioned
from fedsim.data.partitions.domains import find_domains
from fedsim.data.partitions.indices import find_indices
from fedsim.data.reading.table_columns import ParsedTable
from fedsim.data.reading.table_options import TableOptions
from fedsim.data.reading.table_parsing import has_pooled_split, splits_by_time
from fedsim.data.reading.table_pooled_split import describe_time
from fedsim.data.reading.table_scaling import list_test_rows
from fedsim.data.time_split import LeakError

_CONFIRM = "`test_rows: per_client` confirms this split"


def find_test_set_problems(config: TableOptions) -> Iterator[tuple[str, str]]:
    """Yield the options that contradict `test_rows` or `test_after`."""
    if not has_pooled_split(config):
        return
    key = "test_rows" if config.test_after is None else "test_after"
    domains = find_domains(config.partition)
    rivals = {
        "`test_path`": config.test_path is not None,
        "`test_rows`": config.test_after is not None and config.test_rows is not None,
        "`split_by: random`": config.test_after is not None and config.split_by == "random",
        "`partition.held_out`": domains is not None and bool(domains.held_out),
        "the split file": find_indices(config.partition) is not None,
    }
    for rival, is_set in rivals.items():
        if is_set:
            yield key, f"chooses the test rows, and so does {rival}; remove one of them"
    if config.time is None and (config.test_after is not None or splits_by_time(config)):
        yield key, "needs the rows' times to split all clients at one time; name their column in `time`"


def find_test_set_warnings(config: TableOptions, table: ParsedTable, split: Partitioned) -> Iterator[tuple[str, str]]:
    """Yield the ways in which the test set misleads. The features of `split` are row numbers."""
    if config.test_after is not None:
        from fedsim.tabular.written_times import describe_missing_offset

        if doubt := describe_missing_offset(config.test_after, table.written_time):
            yield "test_after", doubt
    if config.test_after is not None and config.test_fraction != TableOptions.test_fraction:
        yield "test_fraction", "has no effect, because `test_after` chooses the test rows"
    if config.test_path is not None or config.test_after is not None or config.test_rows == "per_client":
        return
    # Windows have a warning of their own.
    if config.test_rows is None and config.window is None:
        yield from _find_untested_clients(config, split)


def _find_untested_clients(config: TableOptions, split: Partitioned) -> Iterator[tuple[str, str]]:
    if split.test_index is None or find_indices(config.partition) is not None:
        return
    count = np.count_nonzero(np.diff(split.test_index[1]) == 0)
    if 10 * count > split.num_clients:
        problem = f"{count:,} of {split.num_clients:,} clients have no test row"
        cause = f"{config.test_fraction:g} of their rows rounds down to none"
        if config.gap:
            cause += ", or they have too few for `gap`"
        advice = "set `test_rows: pooled` to draw from all rows, or `test_after: TIME` to test on the latest"
        yield "test_fraction", f"{problem}, because {cause}, so the test scores leave them out; {advice}; {_CONFIRM}"


def reject_later_training_rows(config: TableOptions, table: ParsedTable, split: Partitioned) -> None:
    """Raise LeakError if the model would train on the future of its test rows, unless a key has chosen those."""
    is_chosen = config.test_rows is not None or config.test_after is not None or config.split_by == "random"
    if is_chosen or table.times is None:
        return
    if config.test_path is not None:
        if table.early_test_rows is not None:
            advice = "remove them, or set `test_rows: per_client` if they are another recording"
            raise LeakError(f"data.test_path: {table.early_test_rows}; {advice}")
        return
    test_times = np.sort(table.times[list_test_rows(split)])
    # A few clients that left early are no reason to refuse.
    early = len(test_times) // 10 + 1
    count = np.count_nonzero(table.times[split.order] > test_times[early - 1])
    if 10 * count <= len(split.order):
        return
    problem = (
        f"{count:,} of {len(split.order):,} training rows are later than at least {early:,} of the "
        f"{len(test_times):,} test rows, so the scores may be too good for a prediction of the future"
    )
    start = describe_time(np.sort(table.times)[-len(test_times)], table)
    advice = f"to split all clients at one time, set `test_after: {start}`"
    raise LeakError(f"data.test_rows: {problem}; {advice}; {_CONFIRM}")
