"""Recognize the stored runs whose results are wrong because they lack a behavior of `fedsim.core.behaviors`.

A correction does not change the scenario hash, so these runs still open and resume. `resume` and `verify` warn about
them, and a study trains them again.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from fedsim.attacks.backdoor import Backdoor
from fedsim.core import PeerRule, ScenarioError
from fedsim.core.behaviors import CHANGES, Behaviors
from fedsim.core.client_hooks import STEP_METHODS, overrides
from fedsim.core.strategy_traits import read_traits
from fedsim.data.partitions.natural import Natural
from fedsim.data.traits import read_data_traits
from fedsim.models.huggingface import HuggingFace
from fedsim.models.lora import find_lora
from fedsim.models.traits import read_model_traits
from fedsim.participation.processes.all_of import AllOf
from fedsim.participation.processes.groups import Groups
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.selector import Selection
from fedsim.privacy.pld import MAX_USES, MIN_DELTA, MIN_DELTA_PER_USE
from fedsim.scenario.checks.features import has_dropouts, has_ready_pace, list_traces
from fedsim.scenario.checks.idle_settings import find_zero_rate
from fedsim.scenario.checks.needs import walk_configs
from fedsim.scenario.checks.strategy.privacy import was_epsilon_corrected
from fedsim.scenario.client_hooks import list_all_hooks, list_client_hooks
from fedsim.scenario.misread_inputs import (
    classified_masks,
    filled_gaps_with_one_median,
    left_maps_in_place,
    misread_client_files,
    misread_contact_times,
    misread_directed_edges,
    misread_durations,
    misread_final_semicolons,
    misread_split_file,
    misread_times,
    misread_written_times,
    mistook_untrained_users,
    shifted_copies_by_days,
)
from fedsim.scenario.plugins import collect_plugin_sources
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.sections import get_requested_device
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fednova import FedNova
from fedsim.task.pytorch_losses import find_pytorch_loss


def _is_fednova_without_plain_sgd(scenario: Scenario) -> bool:
    client = scenario.client
    rule = scenario.strategy.rule  # For a clustered strategy, this is its inner rule.
    changed = client.optimizer == "sgd" and bool(client.momentum or client.proximal_mu or client.has_per_step_lr)
    return isinstance(rule, FedNova) and changed


def _counted_held_out_clients(scenario: Scenario) -> bool:
    strategy = scenario.strategy
    is_plain = isinstance(strategy, FedAvg) and strategy.correction is None and scenario.probe is None
    trains_offline = scenario.personal is not None and scenario.personal.trains_offline
    has_scales = scenario.uplink is not None and scenario.uplink.weights is not None
    return scenario.evaluate.held_out is not None and (not is_plain or trains_offline or has_scales)


def _fine_tuned_at_scheduled_rate(scenario: Scenario) -> bool:
    client = scenario.client
    fine_tunes = scenario.evaluate.clients is not None and scenario.personal_epochs > 0
    return fine_tunes and (client.has_per_step_lr or not client.has_constant_lr)


def _ignored_owners_of_test_examples(scenario: Scenario) -> bool:
    data = scenario.data
    if scenario.evaluate.clients is None or scenario.validation or read_data_traits(data).test_per_client:
        return False
    is_natural = isinstance(read_data_traits(data).partition, Natural) or read_data_traits(data).client is not None
    has_client_folders = data.dataset == "image_folder" and data.num_clients is None
    return is_natural or has_client_folders or data.dataset in ("femnist", "shakespeare", "synthetic", "text")


def _omitted_discarded_replies(scenario: Scenario) -> bool:
    devices = scenario.devices
    faults = scenario.faults
    server = scenario.buffered_server
    drops_slow = devices is not None and (devices.deadline_s is not None or devices.invite > 1)
    drops_faulty = faults is not None and bool(faults.message_loss or faults.nan)
    drops_stale = server is not None and server.max_staleness is not None
    return not isinstance(scenario.strategy, PeerRule) and (drops_slow or drops_faulty or drops_stale)


def _timed_other_sizes_than_it_counted(scenario: Scenario) -> bool:
    lora = find_lora(scenario.model)
    uplink = scenario.uplink
    has_clock = scenario.devices is not None or scenario.buffered_server is not None
    has_patches = lora is not None and lora.updates_base_weights
    pauses_compressed = lora is not None and lora.method == "rolora" and uplink is not None
    return has_clock and (has_patches or pauses_compressed or (uplink is not None and uplink.feedback == "ef21"))


def _rescaled_from_rate_of_arrival(scenario: Scenario) -> bool:
    has_feedback = scenario.uplink is not None and scenario.uplink.feedback != "none"
    stores = scenario.strategy.stores_updates or scenario.probe is not None or has_feedback
    return scenario.buffered_server is not None and stores and scenario.rescales_stored_updates


def _gossip_ignored_weights_or_timed_messages(scenario: Scenario) -> bool:
    drops_slow = scenario.devices is not None and scenario.devices.can_drop_clients
    return isinstance(scenario.strategy, PeerRule) and (scenario.strategy.weights == "examples" or drops_slow)


def _stored_updates_lagged_behind_their_mean(scenario: Scenario) -> bool:
    rule = scenario.strategy.rule
    return rule is not None and rule.stores_updates and getattr(rule.get_correction(), "name", "") == "scaffnew"


def _counted_late_clients_as_skipped(scenario: Scenario) -> bool:
    has_deadline = scenario.devices is not None and scenario.devices.deadline_s is not None
    draws = getattr(scenario.participation.select, "knows_chances", False)
    return has_deadline and draws and read_traits(scenario.strategy.rule).probabilities == "estimated"


def _averaged_poisoned_buffers(scenario: Scenario) -> bool:
    poisons = scenario.attack is not None and scenario.attack.defines("poison_batch")
    return poisons and read_model_traits(scenario.model).norm == "batch"


def _could_stop_on_unchanged_model(scenario: Scenario) -> bool:
    stop = scenario.stop
    devices = scenario.devices
    if stop is None or (stop.patience is None and stop.metric != "update_norm"):
        return False
    loses_clients = scenario.faults is not None or (devices is not None and devices.deadline_s is not None)
    can_be_empty = loses_clients or scenario.participation.kind not in ("full", "uniform")
    waits = read_traits(scenario.strategy.rule).init == "wait"
    return can_be_empty or waits or find_zero_rate(scenario, scenario.rounds) is not None


def _could_exceed_precision_of_pld(scenario: Scenario) -> bool:
    privacy = scenario.privacy
    if privacy is None or privacy.accountant != "pld" or privacy.delta is None or privacy.kind == "local":
        return False
    steps = 1 if privacy.kind == "central" else scenario.client.local_steps or MAX_USES
    # The grid rounds the uses up by at most an eighth.
    return MIN_DELTA <= privacy.delta < MIN_DELTA_PER_USE * min(1.125 * scenario.rounds * steps, MAX_USES)


def _iterated_for_spectral_gap(scenario: Scenario) -> bool:
    return isinstance(scenario.strategy, PeerRule) and (scenario.num_clients is None or scenario.num_clients > 256)


def _has_partial_work(scenario: Scenario) -> bool:
    return scenario.devices is not None and scenario.devices.late == "partial"


def _draws_fixed_numbers(config: object) -> bool:
    return any(isinstance(part, Uniform | Selection) for _, part in walk_configs(config, ()))


def _guessed_wrong_design(scenario: Scenario) -> bool:
    if scenario.strategy.rule is None or scenario.buffered_server is not None or not scenario.evaluate.update_variance:
        return False
    config = scenario.effective_participation
    groups = [group for _, part in walk_configs(config, ()) if isinstance(part, Groups) for group in part.groups]
    has_deadline = scenario.devices is not None and scenario.devices.deadline_s is not None
    adds_attackers = scenario.attack is not None and scenario.attack.presence == "always"
    changes_draw = (isinstance(config, Groups | AllOf) or adds_attackers) and _draws_fixed_numbers(config)
    return has_deadline or changes_draw or any(group.joins_at > 1 for group in groups)


def _ignored_unequal_work(scenario: Scenario) -> bool:
    has_own_lengths = any(any(group.length) for group in (scenario.groups or {}).values())
    return scenario.strategy.rule is not None and (has_own_lengths or _has_partial_work(scenario))


def _invited_too_few(scenario: Scenario) -> bool:
    config = scenario.effective_participation
    devices = scenario.devices
    is_grouped = isinstance(config, Groups) and config.select is None and _draws_fixed_numbers(config)
    return is_grouped and devices is not None and devices.invite > 1


def _could_favor_low_ids(scenario: Scenario) -> bool:
    return scenario.devices is not None and scenario.devices.invite > 1 and not scenario.devices.jitter


def _let_absent_clients_finish(scenario: Scenario) -> bool:
    methods = scenario.strategy.rule, scenario.personal
    return _has_partial_work(scenario) and any(method is not None and method.trains_offline for method in methods)


def _flattened_weights_of_frozen_model(scenario: Scenario) -> bool:
    methods = {getattr(method, "name", None) for method in (scenario.strategy, scenario.client.objective)}
    if get_requested_device(scenario.engine) == "cpu" or not methods & {"fedntd", "moon"}:
        return False
    sources = collect_plugin_sources(scenario).values()
    return any(path.is_file() and b"flatten_parameters" in path.read_bytes() for path in sources)


def _ignored_waiting(scenario: Scenario) -> bool:
    has_trace = bool(list_traces(scenario.effective_participation))
    return has_trace and scenario.effective_devices is not None and scenario.buffered_server is None


def _let_peers_leave_early(scenario: Scenario) -> bool:
    is_timed_gossip = isinstance(scenario.strategy, PeerRule) and scenario.effective_devices is not None
    return is_timed_gossip and has_dropouts(scenario.effective_participation)


def _recomputed_with_other_masks(scenario: Scenario) -> bool:
    model = scenario.model
    client = scenario.client
    if not isinstance(model, HuggingFace) or model.head == "image_classification" or client.gradient_checkpointing:
        return False
    has_custom_loss = scenario.task is not None and scenario.task.loss is not None and scenario.task.loss.is_custom
    has_step_hooks = any(overrides(hook, *STEP_METHODS) for hook in list_client_hooks(scenario))
    is_padded = client.lane == 1 or has_custom_loss or has_step_hooks or not client.uses_built_in_training
    if is_padded or get_requested_device(scenario.engine).startswith("cuda"):
        return False
    try:
        config = (model.locate_files(scenario.folder).folder / "config.json").read_bytes()
    except (ScenarioError, OSError):
        return False
    return re.search(rb'"gradient_checkpointing"\s*:\s*true', config) is not None


def _could_wait_beyond_budget(scenario: Scenario) -> bool:
    if scenario.stop is None or scenario.stop.max_virtual_s is None:
        return False
    participation = scenario.effective_participation
    return has_ready_pace(participation) or (scenario.buffered_server is not None and participation.kind != "full")


def _misread_outputs(scenario: Scenario) -> bool:
    pytorch = None if scenario.task is None else find_pytorch_loss(scenario.task.loss)
    if pytorch is None:
        return False
    methods = {getattr(hook, "name", None) for hook in list_all_hooks(scenario) if not hook.has_no_hooks}
    if pytorch.output_kind == "yes or no":
        is_attacked = pytorch.scale == "probabilities" and isinstance(scenario.attack, Backdoor)
        return is_attacked or "fedntd" in methods
    is_unchanged = pytorch.scale == "log_probabilities" and bool(methods & {"fedlc", "fedrs"})
    return is_unchanged or pytorch.scale == "log" or pytorch.name == "KLDivLoss"


def _misread_unreduced_loss(scenario: Scenario) -> bool:
    task = scenario.task
    pytorch = getattr(task and task.loss, "_pytorch_loss", None)
    if task is None or pytorch is None or not pytorch.is_unreduced:
        return False
    ignores_labels = pytorch.ignore_index is not None or task.ignore_index is not None
    misread_scale = pytorch.scale == "log" or pytorch.name == "BCEWithLogitsLoss"
    return ignores_labels or misread_scale


IS_AFFECTED: dict[str, Callable[[Scenario], bool]] = {
    "reads_output_scale": _misread_outputs,
    "translates_unreduced_losses": _misread_unreduced_loss,
    "finds_duration_units": misread_durations,
    "reads_times_like_column": misread_written_times,
    "knows_untrained_users": mistook_untrained_users,
    "keeps_time_budget": _could_wait_beyond_budget,
    "recomputes_with_same_masks": _recomputed_with_other_masks,
    "counts_time_on_log": _ignored_waiting,
    "peers_stay_for_messages": _let_peers_leave_early,
    "shifts_copies_by_weeks": shifted_copies_by_days,
    "follows_sampling_design": _guessed_wrong_design,
    "counts_local_work": _ignored_unequal_work,
    "invites_within_groups": _invited_too_few,
    "draws_lots_for_ties": _could_favor_low_ids,
    "limits_absent_clients": _let_absent_clients_finish,
    "restores_moved_weights": _flattened_weights_of_frozen_model,
    "solves_spectral_gap": _iterated_for_spectral_gap,
    "checks_order_of_times": misread_times,
    "carries_readings_forward": filled_gaps_with_one_median,
    "strips_final_semicolons": misread_final_semicolons,
    "reads_edge_columns": misread_directed_edges,
    "reads_times_in_one_format": misread_contact_times,
    "bounds_pld_rounding": _could_exceed_precision_of_pld,
    "matches_client_names": misread_client_files,
    "splits_saved_examples": misread_split_file,
    "detects_mask_folders": classified_masks,
    "moves_targets_with_images": left_maps_in_place,
    "waits_for_changed_model": _could_stop_on_unchanged_model,
    "skips_only_punctual_clients": _counted_late_clients_as_skipped,
    "omits_poisoned_buffers": _averaged_poisoned_buffers,
    "refreshes_scaffnew_updates": _stored_updates_lagged_behind_their_mean,
    "counts_gossip_traffic": lambda scenario: isinstance(scenario.strategy, PeerRule),
    "weights_gossip_clients": _gossip_ignored_weights_or_timed_messages,
    "counts_discarded_replies": _omitted_discarded_replies,
    "times_counted_bytes": _timed_other_sizes_than_it_counted,
    "rescales_from_training_rate": _rescaled_from_rate_of_arrival,
    "restricts_amplification": was_epsilon_corrected,
    "hides_held_out_clients": _counted_held_out_clients,
    "fine_tunes_at_base_rate": _fine_tuned_at_scheduled_rate,
    "scores_own_test_examples": _ignored_owners_of_test_examples,
    "normalizes_fednova_steps": _is_fednova_without_plain_sgd,
}
"""For a behavior, whether a scenario had wrong results without it."""
_CAME_WITH = {"recomputes_with_same_masks": "skips_padding"}
"""For a correction, the behavior that brought its fault. Runs from before that were right."""
CORRECTED_COUNTS: dict[str, tuple[str, ...]] = {
    "solves_spectral_gap": ("spectral_gap",),
    "bounds_pld_rounding": ("dp_epsilon", "dp_epsilon_mean", *(f"dp_epsilon_by_tenth.{k}" for k in range(1, 11))),
    "counts_gossip_traffic": ("bytes_up", "bytes_down", "bytes_exchanged", "messages", "virtual_s", "sent_bytes"),
}
"""The metrics that a correction of accounting changed. It left the models alone, so the run still verifies."""


def _list_missed_corrections(scenario: Scenario, first_format: int) -> list[str]:
    behaviors = Behaviors.of_format(first_format)
    predates_fault = {name for name, cause in _CAME_WITH.items() if not getattr(behaviors, cause)}
    missed = [name for name in IS_AFFECTED if not getattr(behaviors, name) and name not in predates_fault]
    return [name for name in missed if IS_AFFECTED[name](scenario)]


def describe_numerical_fixes(scenario: Scenario, first_format: int) -> list[str]:
    """Return a warning for each fault that affected a run that began in `first_format`, and was corrected since."""
    changes = (CHANGES[name] for name in _list_missed_corrections(scenario, first_format))
    return [
        f'a fault was corrected after this run began, in release {change.release}: "{change.sentence[:-1]}" '
        "(see Numerics in the changelog)"
        for change in changes
    ]


def list_corrected_counts(scenario: Scenario, first_format: int) -> set[str]:
    """Return the metrics that a stored run counted in a way that has been corrected since."""
    missed = _list_missed_corrections(scenario, first_format)
    return {metric for name in missed for metric in CORRECTED_COUNTS.get(name, ())}
