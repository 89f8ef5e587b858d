"""Refuse a new run whose scores would be wrong, or would depend on a guess that a key can decide."""

from __future__ import annotations

from itertools import chain

from fedsim.core import ScenarioError
from fedsim.core.config.saved_scenarios import is_loading_saved_scenario
from fedsim.engine.experiment.components import Experiment
from fedsim.engine.experiment.output_checks import find_output_problems
from fedsim.engine.experiment.sequence_warnings import find_sequence_problems


def reject_ambiguous_task(experiment: Experiment) -> None:
    """Raise ScenarioError for the first problem. A stored run has made its choices."""
    if experiment.task is None or is_loading_saved_scenario():
        return
    choice = experiment.task_choice
    for key, text in chain(choice.find_problems(), find_output_problems(choice), find_sequence_problems(experiment)):
        raise ScenarioError(f"{key}: {text}")
