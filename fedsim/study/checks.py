"""What every study checks before it trains, in the terminal and in Python: the same as a single run, but only once."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress

from fedsim.core import ClientData, FedsimError, ScenarioError, TargetSpec
from fedsim.data import Partitioned
from fedsim.data.npz import Npz
from fedsim.data.table import Table
from fedsim.data.time_split import LeakError
from fedsim.engine.trained.unseen_tests import without_warnings
from fedsim.run_folder.discovery import find_source_run
from fedsim.scenario import Scenario, add_source_locations, hash_input_files
from fedsim.scenario.checks.warnings import find_setting_warnings
from fedsim.task import LearningTask, choose_default_loss
from fedsim.task.outputs import read_declared_outputs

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
    with without_warnings():
        check_runs(runs)


def check_runs(runs: Iterable[Scenario]) -> None:
    """Refuse leaks and ambiguous labels, once for all runs that read their data alike."""
    distinct: dict[str, Scenario] = {}
    for run in runs:
        model = run.model.name, run.model.initial_weights_source
        distinct.setdefault(repr((run.data, run.data_seed, run.validation, run.evaluate, run.task, model)), run)
    for run in distinct.values():
        _check_run(run)


def _check_run(scenario: Scenario) -> None:
    """Check the user's table, arrays or warm start. Leave other errors to the run."""
    refusal: ScenarioError | None = None
    with suppress(FedsimError):
        try:
            data = _load_and_compare(scenario)
        except LeakError as error:
            refusal = error
        else:
            if isinstance(data, Partitioned) and (problem := _find_ambiguous_labels(scenario, data)):
                refusal = ScenarioError(problem)
    if refusal is not None:
        raise add_source_locations(scenario, refusal)


def _find_ambiguous_labels(scenario: Scenario, data: Partitioned) -> str | None:
    """Return those of a run's refusals that need no model."""
    from fedsim.data.reading.target_doubts import explain_doubtful_targets

    task = scenario.task or LearningTask()
    targets = TargetSpec.from_data(data)
    # A pretrained head and `ignore_index` change the classes.
    if targets.kind != "labels" or scenario.model.name == "huggingface" or task.ignore_index is not None:
        return None
    if task.loss is None and not scenario.implies_regression and (doubt := explain_doubtful_targets(data)):
        return f"task.loss: {doubt}"
    if scenario.task is None or targets.num_classes != 2:
        return None
    from fedsim.engine.experiment.positive_class import find_doubtful_positive

    task = task.fill_defaults(targets)
    outputs = read_declared_outputs(task.loss or choose_default_loss(targets), targets)
    return next((f"{key}: {text}" for key, text in find_doubtful_positive(task, outputs, data)), None)


def _load_and_compare(scenario: Scenario) -> ClientData | None:
    weights = scenario.model.initial_weights_source
    is_copied = weights is not None and weights.inputs(scenario.folder)["file"][""].suffix == ".npz"
    if is_copied or find_source_run(scenario.model, scenario.folder) is not None:
        # This imports PyTorch.
        from fedsim.engine.trained.warm_start import NewRun, reject_leaking_source

        reject_leaking_source(NewRun(scenario, scenario.load_data(), hash_input_files(scenario)))
    elif isinstance(scenario.data, Npz | Table):
        from fedsim.data.reading.table_parsing import keeping_parsed_table

        with keeping_parsed_table():
            return scenario.load_data()
    return None
