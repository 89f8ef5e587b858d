"""Say once per study that clients of different sizes count equally."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from fedsim.analysis.run_result import RunResult
from fedsim.scenario import Scenario
from fedsim.scenario.checks.warnings import describe_equal_client_weights, names_uniform_weights
from fedsim.scenario.yaml_tree import yaml_node_to_python_value

log = logging.getLogger(__name__)


def note_equal_client_weights(
    study: Scenario, runs: Iterable[tuple[Scenario, RunResult]], note: Callable[[str], None] | None
) -> None:
    """Pass the first run's note on equal weights to `note` or the log, unless the study asks for equal weights.

    The sizes come from the summaries, because only the process that trains a run loads its data.
    """
    if study.origin is None or study.card is not None:
        return
    if names_uniform_weights(yaml_node_to_python_value(study.origin.tree)):
        return
    for scenario, result in runs:
        sizes = result.summary.get("client_sizes")
        if sizes and (text := describe_equal_client_weights(scenario, sizes["min"], sizes["max"])):
            (note or log.info)(text)
            return
