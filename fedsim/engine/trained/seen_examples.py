"""Tell whether a run is scored on examples that another has trained on."""

from __future__ import annotations

import numpy as np

from fedsim.core import ClientData
from fedsim.core.contracts import Ids
from fedsim.data import Partitioned
from fedsim.data.fingerprints import Hashes
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.run_folder.formats.preprocessing import SeenExamples
from fedsim.scenario import Scenario

TEST = "test"
VALIDATION = "validation"
OWN = "clients' own test"
HELD_OUT = "held-out clients'"


def list_scored_examples(scenario: Scenario, data: ClientData) -> dict[str, Hashes] | None:
    """Return the fingerprints of each set on which the run reports scores, or None if the data have none."""
    if not isinstance(data, Partitioned) or (prints := data.fingerprints) is None:
        return None
    scored = {TEST: prints.test}
    if scenario.validation is not None:
        scored = {VALIDATION: prints.test if prints.validation is None else prints.validation}
    elif data.own is not None and scenario.evaluate.clients is not None:
        scored[OWN] = prints.rows[data.own[0]]
    # These clients count as new, so none of their examples may have been trained on.
    if scenario.held_out_fraction is not None:
        scored[HELD_OUT] = prints.rows[_list_rows_of_held_out_clients(scenario, data)]
    return scored


def _list_rows_of_held_out_clients(scenario: Scenario, data: Partitioned) -> Ids:
    is_held_out = draw_held_out_clients(scenario.evaluate.held_out, data.num_clients, scenario.effective_data_seed)
    return data.order.compress(np.repeat(is_held_out, data.num_examples))


def find_leaks(held_out: Hashes, source: SeenExamples) -> Hashes:
    """Return the held-out examples that the source trained on, beyond the duplicates that it held out itself.

    >>> find_leaks(np.array([1, 2, 2, 3]), SeenExamples(trained=np.array([1, 2]), duplicates=np.array([2]))).tolist()
    [1, 2]
    """
    return _subtract(_select(held_out, source.trained), source.duplicates)


def list_seen_examples(scenario: Scenario, data: ClientData, source: SeenExamples | None = None) -> SeenExamples | None:
    """Return what a model has seen after training on these data, if it started from the weights of `source`."""
    if not isinstance(data, Partitioned) or (prints := data.fingerprints) is None:
        return None
    trained = prints.rows[data.order] if prints.training is None else prints.training
    own = prints.validation if data.own is None else prints.rows[data.own[0]]
    held_out = prints.test if own is None else np.concatenate([prints.test, own])
    if scenario.held_out_fraction is not None:
        unused = np.sort(prints.rows[_list_rows_of_held_out_clients(scenario, data)])
        trained = _subtract(np.sort(trained), unused)
        held_out = np.concatenate([held_out, unused])
    if source is not None:
        trained = np.union1d(trained, source.trained)
        held_out = _subtract(np.sort(held_out), find_leaks(held_out, source))
    trained = np.sort(trained)
    return SeenExamples(trained, _select(held_out, trained))


def _count(values: Hashes, ordered: Hashes) -> Ids:
    return ordered.searchsorted(values, "right") - ordered.searchsorted(values)


def _select(values: Hashes, ordered: Hashes) -> Hashes:
    values = np.sort(values)
    return values[_count(values, ordered) > 0]


def _subtract(values: Hashes, removed: Hashes) -> Hashes:
    """Return the difference of two sorted multisets."""
    return values.compress(np.arange(len(values)) - values.searchsorted(values) >= _count(values, removed))
