"""The warnings that need the loaded data, the model, or the objects that a plugin creates."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from fedsim.attacks.backdoor import Backdoor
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
    for key, text in (*_find_empty_shares(experiment), *_find_misread_inputs(experiment, server_side)):
        log.warning("%s: warning: %s", key, text)


def _find_empty_shares(experiment: Experiment) -> Iterator[tuple[str, str]]:
    scenario = experiment.scenario
    population = experiment.population
    if scenario.num_clients is None:
        yield from ((".".join(path), text) for path, text in find_empty_shares(scenario, population.num_clients))
    for path, config in walk_scenario(scenario):
        if isinstance(config, Backdoor) and population.attackers is not None:
            key = "poison"
            count = population.num_examples[population.attackers.mask].max(initial=0)
        elif isinstance(config, Similarity):
            key = "share"
            count = population.num_examples.sum()
        else:
            continue
        if 0 < (share := getattr(config, key)) * count <= 0.5:
            yield ".".join((*path, key)), f"has no effect, because {share:g} of {count:,} examples rounds to none"


def _find_misread_inputs(experiment: Experiment, server_side: tuple[object, ...]) -> Iterator[tuple[str, str]]:
    if experiment.task is not None:
        yield from experiment.task_choice.find_warnings()
        yield from find_output_warnings(experiment.task_choice)
        yield from find_sequence_warnings(experiment)
        yield from find_unused_parameter_warnings(experiment)
    custom = [type(part).__name__ for part in server_side if part is not None and is_users(part)]
    if custom and experiment.population.held_out is not None:
        cause = f"renumbers the clients that train from 0, so the `cohort.clients` of {custom[0]} are not their IDs"
        yield "evaluate.held_out", f"{cause}; the IDs are `cohort.server.client_ids[cohort.clients]`"
