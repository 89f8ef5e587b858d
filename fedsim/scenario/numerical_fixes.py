"""The bug fixes that changed numerical results, so that fedsim can report when a stored run is affected.

A fix does not change the scenario hash, so stored runs still open and resume. `resume`, `verify` and studies use this
table. Each entry is also listed under Numerics in the changelog.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from fedsim.core import PeerRule
from fedsim.data.partitions.natural import Natural
from fedsim.models.lora import find_lora
from fedsim.privacy.pld import MAX_USES, MIN_DELTA, MIN_DELTA_PER_USE
from fedsim.scenario.checks.idle_settings import find_zero_rate
from fedsim.scenario.checks.strategy.privacy import was_epsilon_corrected
from fedsim.scenario.misread_inputs import (
    classified_masks,
    left_maps_in_place,
    misread_client_files,
    misread_directed_edges,
    misread_split_file,
)
from fedsim.scenario.scenario import Scenario
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fednova import FedNova


@dataclass(frozen=True)
class NumericalFix:
    """A bug fix in fedsim that changed numerical results, recorded so that users can be warned about older runs.

    Each run folder stores a format version. `since_format` is the first format version whose runs include the fix.
    `counts` names the metrics that a fix of accounting changed. It left the models alone, so the run still verifies.
    """

    since_format: int
    applies_to: Callable[[Scenario], bool]
    description: str
    counts: tuple[str, ...] = ()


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
    if scenario.evaluate.clients is None or scenario.validation or getattr(data, "test_per_client", None):
        return False
    is_natural = isinstance(getattr(data, "partition", None), Natural) or getattr(data, "client", None) is not None
    has_client_folders = data.dataset == "image_folder" and data.num_clients is None
    return is_natural or has_client_folders or data.dataset in ("femnist", "shakespeare", "synthetic", "text")


def _omitted_discarded_replies(scenario: Scenario) -> bool:
    devices, faults, server = scenario.devices, scenario.faults, scenario.buffered_server
    drops_slow = devices is not None and (devices.deadline_s is not None or devices.invite > 1)
    drops_faulty = faults is not None and bool(faults.message_loss or faults.nan)
    drops_stale = server is not None and server.max_staleness is not None
    return not isinstance(scenario.strategy, PeerRule) and (drops_slow or drops_faulty or drops_stale)


def _timed_other_sizes_than_it_counted(scenario: Scenario) -> bool:
    lora, uplink = find_lora(scenario.model), scenario.uplink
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
    return has_deadline and draws and getattr(scenario.strategy.rule, "probabilities", None) == "estimated"


def _averaged_poisoned_buffers(scenario: Scenario) -> bool:
    poisons = scenario.attack is not None and scenario.attack.defines("poison_batch")
    return poisons and getattr(scenario.model, "norm", None) == "batch"


def _could_stop_on_unchanged_model(scenario: Scenario) -> bool:
    stop, devices = scenario.stop, scenario.devices
    if stop is None or (stop.patience is None and stop.metric != "update_norm"):
        return False
    loses_clients = scenario.faults is not None or (devices is not None and devices.deadline_s is not None)
    can_be_empty = loses_clients or scenario.participation.kind not in ("full", "uniform")
    waits = getattr(scenario.strategy.rule, "init", None) == "wait"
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


NUMERICAL_FIXES = (
    NumericalFix(6, _iterated_for_spectral_gap, "The spectral gap of more than 256 clients", ("spectral_gap",)),
    NumericalFix(6, misread_directed_edges, "Reading directed edges as undirected"),
    NumericalFix(
        5,
        _could_exceed_precision_of_pld,
        "The epsilon of pld for many steps and a small delta",
        ("dp_epsilon", "dp_epsilon_mean", *(f"dp_epsilon_by_tenth.{tenth}" for tenth in range(1, 11))),
    ),
    NumericalFix(5, misread_client_files, "The reading of an availability matrix, trace, device file or graph"),
    NumericalFix(5, misread_split_file, "The reading of a split file"),
    NumericalFix(5, classified_masks, "Reading folders of images and masks as classes"),
    NumericalFix(4, left_maps_in_place, "Cropping, flipping or rotating images without their masks"),
    NumericalFix(5, _could_stop_on_unchanged_model, "Early stopping in rounds that leave the model unchanged"),
    NumericalFix(4, _counted_late_clients_as_skipped, "Optimal sampling under a deadline"),
    NumericalFix(4, _averaged_poisoned_buffers, "The mean of the buffers under poisoned batches"),
    NumericalFix(3, _stored_updates_lagged_behind_their_mean, "Scaffnew with stored updates"),
    NumericalFix(
        3,
        lambda scenario: isinstance(scenario.strategy, PeerRule),
        "The count of gossip's bytes and time",
        ("bytes_up", "bytes_down", "bytes_exchanged", "messages", "virtual_s", "sent_bytes"),
    ),
    NumericalFix(3, _gossip_ignored_weights_or_timed_messages, "Gossip with client weights, a deadline or invite"),
    NumericalFix(3, _omitted_discarded_replies, "The count of discarded replies in bytes_up"),
    NumericalFix(3, _timed_other_sizes_than_it_counted, "The size of the messages on the simulated clock"),
    NumericalFix(3, _rescaled_from_rate_of_arrival, "The rescaling of stored updates under a buffered server"),
    NumericalFix(3, was_epsilon_corrected, "The bound on epsilon"),
    NumericalFix(3, _counted_held_out_clients, "Training with held-out clients"),
    NumericalFix(3, _fine_tuned_at_scheduled_rate, "The learning rate of fine-tuning"),
    NumericalFix(3, _ignored_owners_of_test_examples, "Scoring clients on their own test examples"),
    NumericalFix(2, _is_fednova_without_plain_sgd, "FedNova with momentum, a proximal term or a per-step schedule"),
)


def describe_numerical_fixes(scenario: Scenario, first_format: int) -> list[str]:
    """Return a warning for each bug that affected the results of a stored run and that fedsim has fixed since.

    `first_format` is the format version of the run's folder when the run began. It identifies the fixes that the run
    lacks.
    """
    return [
        f"{fix.description} was corrected after this run began (see Numerics in the changelog)"
        for fix in NUMERICAL_FIXES
        if first_format < fix.since_format and fix.applies_to(scenario)
    ]


def list_corrected_counts(scenario: Scenario, first_format: int) -> set[str]:
    """Return the metrics that a stored run counted in a way that has been corrected since."""
    fixes = (fix for fix in NUMERICAL_FIXES if first_format < fix.since_format and fix.applies_to(scenario))
    return {name for fix in fixes for name in fix.counts}
