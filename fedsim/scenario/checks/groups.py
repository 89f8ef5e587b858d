"""Check the section `groups`, and the settings that give clients unequal numbers of steps."""

from __future__ import annotations

from fedsim.core import LocalTrainingConfig, Rule, Strategy
from fedsim.core.contracts import CorrectionContext
from fedsim.core.personalization import override_epochs_or_steps
from fedsim.data.traits import DataConfig
from fedsim.participation import Participation
from fedsim.participation.named_groups import GroupsByName, check_named_groups
from fedsim.scenario.checks.consistency import predict_environment
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.sections import MemoryOptions

_LENGTH_KEYS = ("client.local_steps", "client.local_epochs")


@register_check("groups")
def check_groups_fit_clients(data: DataConfig, groups: GroupsByName, pooled: bool, folder: str) -> ProblemIterator:
    """Check that each client is in one group."""
    if pooled:
        yield ("groups",), "`pooled` leaves a single client, so there is nothing to group; set one of them to null"
    else:
        yield from check_named_groups(groups, predict_environment(data, folder, groups.values()))


@register_check("groups", for_each_strategy=True)
def check_group_lengths(
    groups: GroupsByName,
    client: LocalTrainingConfig,
    strategy: Strategy,
    participation: Participation,
    memory: MemoryOptions,
) -> ProblemIterator:
    """Hold a group's steps and epochs to the rules for those of `client`."""
    for name, group in groups.items():
        if not any(group.length):
            continue
        own = override_epochs_or_steps(client, *group.length)
        problems = [(f"client.{key}", message) for key, message in own.find_problems()]
        if isinstance(strategy, Rule) and (correction := strategy.get_correction()) is not None:
            problems += correction.find_problems_in(CorrectionContext(strategy, own, participation, memory))
        yield from ((("groups", name, *key.split(".")), message) for key, message in problems if key in _LENGTH_KEYS)


@register_check("devices.late")
def check_steps_can_stop_early(client: LocalTrainingConfig) -> ProblemIterator:
    """Reject partial work if fedsim does not hand out the batches."""
    if client.app is not None:
        yield ("devices", "late"), "a Flower app chooses its own number of steps, so it cannot stop early; use `drop`"
