"""Build what an experiment's clients run and keep: their training, hooks and state."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import prod
from typing import TYPE_CHECKING, Any

from fedsim.backends.host_checks import has_portable_build
from fedsim.clients.custom.kernel import CustomTrainingFactory
from fedsim.clients.hooks import assemble_hooks
from fedsim.clients.hooks.round_counts import CountSteps
from fedsim.clients.kernels.native.selection import refuse_if_required
from fedsim.clients.uplink_compression import UplinkSettings
from fedsim.core import (
    ClientData,
    ClientHooks,
    ClientSetup,
    Layout,
    LocalTrainingConfig,
    ParticipationProcess,
    Population,
    Rule,
)
from fedsim.core.client_hooks import STEP_METHODS, overrides
from fedsim.core.config.input_files import resolve_path
from fedsim.core.contracts import Ids
from fedsim.core.flower_project import read_flower_project
from fedsim.core.group_lengths import count_by_group
from fedsim.core.needs import has_server
from fedsim.core.personalization import override_epochs_or_steps
from fedsim.core.text_plan import TextPlan
from fedsim.core.training_method import BuiltInTraining
from fedsim.models.traits import read_model_traits
from fedsim.participation.partial_work import PartialWork
from fedsim.participation.simulator import count_local_steps
from fedsim.pipeline.hook_list import HookList
from fedsim.plugins.extension_point import is_users
from fedsim.scenario import Scenario
from fedsim.scenario.client_hooks import check_created_hooks, list_all_hooks, list_client_hooks
from fedsim.strategies.peers import is_gossip

if TYPE_CHECKING:
    from fedsim.clients.gossip.state import GossipSettings

RecordedScalars = Mapping[tuple[int, int], Any]
"""The float32 scalars (n,) that the clients sent in a run, by round and client."""
MIN_HOOKED_LANE = 10
"""In a lane, a hook on the loss or the gradient runs under `vmap`, which pays from about this many clients on."""


def choose_kernels(
    scenario: Scenario, work: LocalTrainingConfig, device: str, *, is_new: bool, process: ParticipationProcess
) -> LocalTrainingConfig:
    """Return `work` with the kernels that the hooks and the device allow. `is_new` is false for a stored run."""
    attack = scenario.attack
    poisons = attack is not None and attack.defines("poison_batch")
    hooks = list_client_hooks(scenario)
    has_step_hooks = poisons or any(overrides(hook, *STEP_METHODS) for hook in hooks)
    privacy = scenario.effective_privacy
    has_epsilon = privacy is not None and privacy.delta is not None
    work = replace(work, caches_features=not has_step_hooks, tolerates_nonfinite=has_epsilon)
    if any(overrides(hook, *STEP_METHODS) for hook in hooks):
        work = replace(work, text_plan=TextPlan(obstacle="a method acts on each local step"))
    if device != "cpu":
        # The main process builds its trainer on the CPU, which must choose as the hosts do.
        refuse_if_required(work, f"it runs on a CPU, and engine.device is {device}")
        return replace(work, began_on_pytorch=True)
    if work.kernel == "auto" and is_new and has_portable_build():
        return replace(work, kernel="torch")
    layers = tuple(hook.feature_layer for hook in hooks if hasattr(hook, "feature_layer"))
    return replace(
        work,
        feature_layers=layers,
        has_plain_steps=not _acts_on_each_step(scenario, hooks),
        runs_hooks_in_turn=_runs_hooks_in_turn(scenario, hooks, process),
    )


def _runs_hooks_in_turn(scenario: Scenario, hooks: tuple[ClientHooks, ...], process: ParticipationProcess) -> bool:
    acting = [hook for hook in hooks if overrides(hook, "adjust_loss", "adjust_gradient")]
    if not acting:
        return False
    probabilities = process.probabilities
    # `vmap` cannot batch the gradients of single examples.
    if probabilities is None or any(hook.replaces_gradient for hook in acting):
        return True
    return round(float(probabilities.sum())) < MIN_HOOKED_LANE * scenario.count_nodes(len(probabilities))


def _acts_on_each_step(scenario: Scenario, hooks: tuple[ClientHooks, ...]) -> bool:
    attack = scenario.attack
    # An attack without attackers must have the bits of no attack.
    if attack is not None and attack.defines("poison_batch") and (attack.share or attack.clients):
        return True
    # A selector's measurements must not change how the clients round.
    acting = (hook for hook in hooks if not getattr(hook, "_only_measures", False))
    if any(overrides(hook, "mask_parameters", *STEP_METHODS) for hook in acting):
        return True
    # These use `on_step` or `adaptive_lr`, which shows only when they train.
    return any(getattr(part, "_acts_on_each_step", False) for part in (*hooks, scenario.personal))


def find_custom_training(scenario: Scenario, recorded_scalars: RecordedScalars | None) -> CustomTrainingFactory | None:
    """Return the factory for `client.app` or `client.work`, if the scenario has one."""
    client = scenario.client
    if client.app is not None:
        from fedsim.backends.flower.app_training import ClientAppTrainingSettings

        project = read_flower_project(resolve_path(client.app, scenario.folder).absolute())
        return ClientAppTrainingSettings.from_scenario(project, client.run_config, client.train_config)
    if isinstance(client.work, BuiltInTraining):
        return None
    codec = scenario.uplink if client.work.sends_scalars else None
    from fedsim.clients.custom.user_training_class import UserClassTrainingFactory

    return UserClassTrainingFactory(client.work, scenario.folder, codec, recorded_scalars)


def count_gradients(
    scenario: Scenario, data: ClientData, work: LocalTrainingConfig, hooks: Sequence[ClientHooks]
) -> Ids:
    """Count the gradients (N,) that each client computes in a round."""
    method = scenario.personal
    sizes = data.num_examples
    steps = count_local_steps(work, data) if method is None else count_by_group(method.count_gradients, work, sizes)
    factor = prod(hook.gradients_per_step for hook in hooks)
    return steps if factor == 1 else factor * steps


def plan_partial_work(
    scenario: Scenario, data: ClientData, work: LocalTrainingConfig, hooks: Sequence[ClientHooks]
) -> PartialWork:
    """Count the gradients of each client's whole round, and of one step."""
    count = partial(count_gradients, scenario, data, hooks=hooks)
    one, two = (count(override_epochs_or_steps(work, None, steps)) for steps in (1, 2))
    return PartialWork(count_local_steps(work, data), count(work), two - one)


def list_active_hooks(
    scenario: Scenario, own_rule: Rule | None, get_setup: Callable[[], ClientSetup]
) -> tuple[ClientHooks, ...]:
    """Create and check the methods' hooks. `get_setup` builds the model, so it is called only where necessary."""
    hooks = list_all_hooks(scenario, own_rule)
    # The hook list checks the others.
    for hook in hooks:
        if hook.has_no_hooks and is_users(hook) and overrides(hook, "check_setup"):
            hook.check_setup(get_setup())
    active = tuple(hook for hook in hooks if not hook.has_no_hooks)
    check_created_hooks(scenario, active)
    return active


def build_hook_list(
    scenario: Scenario,
    client_hooks: Sequence[ClientHooks],
    setup: ClientSetup,
    layout: Layout,
    uplink: UplinkSettings | None,
    *,
    has_partial_work: bool,
) -> HookList:
    """Add the simulator's own hooks to those of the methods."""
    hooks = assemble_hooks(
        client_hooks,
        layout,
        scenario.model,
        scenario.client,
        uplink,
        last_seen=scenario.evaluate.last_seen,
        has_server=has_server(scenario.strategy),
    )
    counting = (CountSteps(),) if scenario.client.carry_batches and has_partial_work else ()
    return HookList((*hooks, *counting), setup)


def build_gossip_settings(
    scenario: Scenario,
    population: Population,
    num_nodes: int,
    uplink: UplinkSettings | None,
    *,
    has_custom_training: bool,
) -> GossipSettings:
    """Collect what the nodes need to run a scenario whose strategy is gossip."""
    from fedsim.clients.gossip.state import GossipSettings
    from fedsim.strategies.gossip import find_custom_average

    rule = scenario.strategy
    assert is_gossip(rule)
    personal = scenario.personal
    has_phases = personal is not None and personal.changes_training
    return GossipSettings(
        num_clients=population.num_clients,
        num_nodes=num_nodes,
        weights=population.weights,
        restores_variance=rule.correction == "variance",
        reports_variance=rule.track_variance,
        tensors=rule.tensors,
        has_common_start=rule.initialisation == "common" and not read_model_traits(scenario.model).has_per_node_init,
        tracks_gradients=rule.tracking,
        compression=uplink,
        keeps_optimizer=not has_custom_training and not has_phases,
        average=find_custom_average(rule),
        seed=scenario.seed,
    )
