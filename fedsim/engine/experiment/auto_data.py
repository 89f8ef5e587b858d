"""The data on which `strategy: auto` has trailed tuning. scenarios/cards/untuned.md has the runs."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from fedsim.core import ClientData, Examples
from fedsim.data.partitioned import Partitioned
from fedsim.scenario import Scenario
from fedsim.scenario.auto import TUNE_INSTEAD, get_supplied_keys

MIN_EXAMPLES = 1000
MAX_INPUT_SIZE = 20
"""The largest root mean square of an input."""
_SAMPLED_CLIENTS = 32
_SAMPLED_ROWS = 8


def find_unfit_data(scenario: Scenario, data: ClientData) -> Iterator[tuple[str, str]]:
    """Yield (key, message) if the strategy is `auto`, and the data is a regression, too small or unscaled."""
    if get_supplied_keys(scenario) is None or not isinstance(data, Partitioned):
        return
    if is_regression(data):
        yield "strategy", f"auto has trailed tuning on regressions; {TUNE_INSTEAD}"
    if (count := int(data.num_examples.sum())) < MIN_EXAMPLES:
        yield "strategy", f"auto overfits fewer than {MIN_EXAMPLES:,} examples, and there are {count}; {TUNE_INSTEAD}"
    if (size := _measure_inputs(data, dict(scenario.model.numbered_inputs))) > MAX_INPUT_SIZE:
        problem = f"auto can fail on unscaled inputs, and one is about {size:,.0f}"
        yield "strategy", f"{problem}; set `data.normalize: channel`, or {TUNE_INSTEAD}"


def is_regression(data: Partitioned) -> bool:
    """Return whether the targets are quantities, as opposed to classes or binary labels."""
    if not np.issubdtype(data.y.dtype, np.floating):
        return False
    targets = _sample_examples(data).y
    return not np.isin(targets[~np.isnan(targets)], (0, 1)).all()


def _sample_examples(data: Partitioned) -> Examples:
    clients = np.flatnonzero(data.num_examples)
    clients = clients[:: -(-len(clients) // _SAMPLED_CLIENTS)]
    positions = np.linspace(0, data.num_examples[clients] - 1, _SAMPLED_ROWS, dtype=np.int64, axis=1)
    return data.rows(clients, positions)


def _measure_inputs(data: Partitioned, ids: dict[int, int]) -> float:
    """Return the largest root mean square of an input that is no token or ID, in a sample of the examples."""
    if data.input_dtype != np.float32 or data.input_fields is not None:
        return 0.0
    x = _sample_examples(data).x.reshape(-1, data.input_shape[-1])  # (rows, columns)
    numbers = np.delete(x, list(ids), axis=1)
    return float(np.sqrt(np.mean(np.square(numbers, dtype=np.float64), axis=0)).max(initial=0))
