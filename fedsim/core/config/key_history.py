"""The keys that a section gained after its release, and the value that stands for a run without each.

At that value, a key is left out of the scenario hash and of a study's folder names, so stored runs keep their identity.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, Field, fields
from typing import Any

from fedsim.core.config.class_cache import cache_per_class


def _added(keys: str, **former_defaults: Any) -> dict[str, Any]:
    return dict.fromkeys(keys.split(), MISSING) | former_defaults


KEY_HISTORY: Mapping[str, Mapping[str, Any]] = {
    "Adam": _added("initial"),
    "AsynchronousGossip": _added("max_waiting"),
    "AutoEngine": _added("device deterministic tf32 gpus_per_host"),
    "Bce": _added("pos_weight"),
    "BufferedServer": _added("examples average_rounds"),
    "Card": _added("tune columns oracles intervals tuned_in"),
    "CifarDataset": _added("normalise test_per_client order"),
    "Claim": _added("at setting"),
    "ClassOptions": _added("class_weights label_smoothing"),
    "ClientSelection": _added("fraction"),
    "Clustered": _added("preset cluster_start clustering_epochs cluster_by step_from clients_per_cluster"),
    "ColorImages": _added("order"),
    "CustomData": _added("test_split_seed normalise test_per_client layout label features client lazy split_by gap"),
    "_CustomDataWithKwargs": _added("fedsim_test_split_seed"),
    "_CustomDataWithTableKeys": _added("*"),
    "CustomModel": _added("lora"),
    "Devices": _added("decimal encoding client_ids late"),
    "Digits": _added("test_split_seed normalise test_per_client order"),
    "Dirichlet": _added("capped"),
    "DownloadedImages": _added("normalise test_per_client order"),
    "DownloadedTable": _added("test_split_seed"),
    "EdgeList": _added("client_ids directed round_s encoding"),
    "Emnist": _added("order"),
    "EvaluationConfig": _added(
        "clients client_weights personal_epochs personal_lr batch_size last_seen shared_test held_out "
        "on_training_examples test_reserve update_variance hooks"
    ),
    "FedAvg": _added("cutoff server_noise dp_delta"),
    "FedHyper": _added("form epsilon step_rule"),
    "FedStale": _added("beta_max cutoff"),
    "FedSteer": _added("cutoff"),
    "FedVARP": _added("cutoff"),
    "Femnist": _added("test_split_seed"),
    "Figure": _added("band smooth percent xlim ylim title xlabel ylabel"),
    "Gossip": _added("consensus_lr tracking rejoin balance cutoff average", mean_of="all"),
    "GroupMembers": _added("clients client_ids"),
    "Hub": _added("test_split_seed normalise test_per_client lazy"),
    "Idx": _added("normalise test_per_client order"),
    "ImageFolder": _added("test_split_seed bit_depth background rename_labels masks"),
    "Indices": _added("encoding"),
    "Leaf": _added("allow_overlap"),
    "LearningTask": _added("ignore_index class_axis move_targets score positive output_scale"),
    "LeNet": _added("padded"),
    "LocalOnly": _added("reference"),
    "LocalTrainingConfig": _added(
        "kernel optimizer nesterov betas eps clip_norm clip_update schedule work samples epsilon app run_config "
        "train_config sizes drop_last carry_batches augment precision accumulate gradient_checkpointing hooks "
        "objective sam_rho"
    ),
    "LogColumns": _added("duration"),
    "Lora": _added("client_ranks init"),
    "MetricsConfig": _added("defined_in"),
    "Mlp": _added("embedding"),
    "Momentum": _added("nesterov"),
    "MultiprocessEngine": _added("device deterministic tf32"),
    "MuonBase": _added("layout"),
    "NeuralNetwork": _added("save"),
    "Npz": _added("test_split_seed normalise test_per_client order layout split_by gap missing_values"),
    "Participation": _added("modulate select"),
    "_PluginModel": _added("logits"),
    "Privacy": _added("accountant"),
    "ProbeConfig": _added("family"),
    "PublishedResult": _added("at setting tolerance at_most"),
    "RayEngine": _added("device deterministic tf32"),
    "RoundServer": _added("examples average_rounds"),
    "Rule": _added("server_schedule server_weight_decay correction"),
    "Scenario": _added("pooled across seeds tune server personal attack privacy groups branch data_seed"),
    "Schedule": _added("client_ids encoding known_probabilities"),
    "SerialEngine": _added("device deterministic tf32"),
    "Shakespeare": _added("targets alphabet path"),
    "StockFlowerStrategy": _added("inner"),
    "TableOptions": _added(
        "exclude ids one_hot_label test_rows test_after test_split_seed divide_by test_per_client test_path missing "
        "missing_values rename_labels columns decimal delimiter quoting encoding sheet text text_pair prompt input "
        "response max_length time time_format repeated_times recording short_clients split_by gap window stride "
        "horizon max_step scale_label scale_scores",
        scale_categories=True,
    ),
    "TableProbabilities": _added("encoding"),
    "Text": _added("targets alphabet encoding"),
    "Trace": _added(
        "decimal client_ids dataset columns online initially timeout_s time_unit duration_unit time_format between "
        "assign dropouts pace delimiter encoding sheet quoting tie rare_classes align"
    ),
    "Tuning": _added("budget until momentum search"),
}
"""By the class that declares them, the added keys; `*` means all. A key's default gives the behavior that the class had
without it, unless the table gives another value."""
SYNONYMS = {"repeated_times": ("auto", "error")}
"""A key's default, and the one that earlier releases stored. Both give the same result wherever both run."""


@cache_per_class
def list_added_keys(cls: type) -> dict[str, Any]:
    """Return the added keys of a config class with their unhashed values. A plugin has those that it inherits."""
    added = {}
    for field in fields(cls):
        # A subclass shares the `Field` objects that it inherits.
        owner = [base for base in cls.__mro__ if field in vars(base).get("__dataclass_fields__", {}).values()][-1]
        is_built_in = owner.__module__.startswith("fedsim.") and "plugin_ref" not in vars(owner)
        history = KEY_HISTORY.get(owner.__name__, {}) if is_built_in else {}
        if field.name in history or "*" in history:
            former = history.get(field.name, MISSING)
            added[field.name] = get_default(field) if former is MISSING else former
    return added


def get_default(field: Field[Any]) -> Any:
    """Return the default of a key, or MISSING."""
    return field.default if field.default_factory is MISSING else field.default_factory()


def is_same_setting(key: str, one: Any, other: Any) -> bool:
    """Return whether two plain values of a key are equal, or are its default and its former default.

    >>> is_same_setting("repeated_times", "error", "auto"), is_same_setting("missing", "error", "auto")
    (True, False)
    """
    return bool(one == other) or SYNONYMS.get(key) in ((one, other), (other, one))
