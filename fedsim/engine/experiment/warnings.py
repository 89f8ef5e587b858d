"""The warnings that need the loaded data, the model, or the objects that a plugin creates."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from fedsim.core import ClientHooks
from fedsim.data.partitions.similarity import Similarity
from fedsim.engine.experiment.components import Experiment
from fedsim.engine.experiment.output_checks import find_output_warnings
from fedsim.engine.experiment.sequence_warnings import find_sequence_warnings
from fedsim.engine.experiment.unused_parameters import find_unused_parameter_warnings
from fedsim.plugins.extension_point import PluginConfig, is_users, warn_about_unused_methods
from fedsim.plugins.hook_collection import BorrowedHooks
from fedsim.scenario.checks.idle_settings import find_empty_shares, walk_scenario
from fedsim.scenario.client_hooks import list_all_hooks

log = logging.getLogger("fedsim")


def log_warnings(experiment: Experiment) -> None:
    """Log what `find_warnings` cannot know from the scenario alone."""
    rule = experiment.own_rule or experiment.scenario.strategy.rule
    server_side = () if rule is None else (rule, rule.get_correction())
    for hook in list_all_hooks(experiment.scenario, experiment.own_rule):
        created = hook.owner if isinstance(hook, BorrowedHooks) else hook
        if is_users(created) and not isinstance(created, PluginConfig):
            cls = type(created)
            has_own_role = any(isinstance(part, cls) for part in (*server_side, experiment.scenario.personal))
            warn_about_unused_methods(cls, cls if has_own_role else ClientHooks)
    for key, text in (*_find_empty_shares(experiment), *_find_misread_inputs(experiment)):
        log.warning("%s: warning: %s", key, text)


def _find_empty_shares(experiment: Experiment) -> Iterator[tuple[str, str]]:
    scenario = experiment.scenario
    population = experiment.population
    if scenario.num_clients is None:
        yield from ((".".join(path), text) for path, text in find_empty_shares(scenario, population.num_clients))
    for path, config in walk_scenario(scenario):
        if isinstance(config, Similarity) and 0 < config.share * (count := population.num_examples.sum()) <= 0.5:
            yield (
                ".".join((*path, "share")),
                f"has no effect, because {config.share:g} of {count:,} examples rounds to none",
            )


def _find_misread_inputs(experiment: Experiment) -> Iterator[tuple[str, str]]:
    if experiment.task is not None:
        yield from experiment.task_choice.find_warnings()
        yield from find_output_warnings(experiment.task_choice)
        yield from find_sequence_warnings(experiment)
        yield from find_unused_parameter_warnings(experiment)
