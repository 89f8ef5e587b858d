"""What every study checks before it trains, in the terminal and in Python: the same as a single run, but only once."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress

from fedsim.core import FedsimError
from fedsim.data.npz import Npz
from fedsim.data.table import Table
from fedsim.data.time_split import LeakError
from fedsim.engine.trained.unseen_tests import without_warnings
from fedsim.run_folder.discovery import find_source_run
from fedsim.scenario import Scenario, add_source_locations, hash_input_files
from fedsim.scenario.checks.warnings import find_setting_warnings

log = logging.getLogger(__name__)

_DEPENDENCIES = {
    "memory": {"strategy", "uplink", "probe"},
    "client": {"groups"},
    "devices": {"client", "data", "groups"},
    "participation": {"data", "rounds", "groups"},
    "probe": {"rounds"},
    "stop": {"rounds", "evaluate"},
}
"""For each section, the other sections on which its warnings depend."""


def check_study(scenario: Scenario, runs: Iterable[Scenario], varied: Iterable[str] = ()) -> None:
    """Log the scenario's warnings, and raise ScenarioError if one of its `runs` would leak its test examples.

    Warnings about the sections of the `varied` keys are left out, because each run changes those sections.
    """
    origin = scenario.origin
    variants = () if origin is None else origin.variants
    keys = [*varied, *(key for variant in variants for key in variant.overridden_keys)]
    if variants or scenario.compare:
        keys.append("strategy")
    changed = {key.partition(".")[0] for key in keys}
    for warning in find_setting_warnings(scenario):
        section = warning.key.partition(".")[0]
        if not changed & {section, *_DEPENDENCIES.get(section, ())}:
            log.warning("%s", warning)
    distinct = {repr((run.data, run.validation, run.model.initial_weights_source)): run for run in runs}
    with without_warnings():
        for run in distinct.values():
            check_for_leaks(run)


def check_for_leaks(scenario: Scenario) -> None:
    """Load the user's table or arrays, and compare a warm start with its source. Other errors are left to the run."""
    leak = None
    with suppress(FedsimError):
        try:
            _load_and_compare(scenario)
        except LeakError as error:
            leak = error
    if leak is not None:
        raise add_source_locations(scenario, leak)


def _load_and_compare(scenario: Scenario) -> None:
    if find_source_run(scenario.model, scenario.folder) is not None:
        # This imports PyTorch.
        from fedsim.engine.trained.warm_start import NewRun, reject_leaking_source

        reject_leaking_source(NewRun(scenario, scenario.load_data(), hash_input_files(scenario)))
    elif isinstance(scenario.data, Npz | Table):
        from fedsim.data.reading.table_parsing import keeping_parsed_table

        with keeping_parsed_table():
            scenario.load_data()
