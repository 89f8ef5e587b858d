"""Build an `Experiment` from a validated scenario, and reject settings that do not fit the loaded data."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import cast

import numpy as np

from fedsim.clients.update_random_projection import MAX_UNPROJECTED_SIZE
from fedsim.core import ClientData, FedsimError, Layout, Population, Rule, ScenarioError, TargetSpec
from fedsim.core.config.input_files import HashedInputFile, require_unchanged_input_files, resolve_path
from fedsim.core.contracts import Parameters, compute_objective_weights
from fedsim.core.strategy_traits import read_traits
from fedsim.data import Partitioned
from fedsim.data.client_labels import LabelReader
from fedsim.data.server_examples import take_server_examples
from fedsim.engine.experiment import uplink_compression
from fedsim.engine.experiment.ambiguities import find_layout_ambiguities, find_task_ambiguities
from fedsim.engine.experiment.app_probes import ask_for_sizes
from fedsim.engine.experiment.async_arrival_schedule import check_arrival_schedule, is_arrival_schedule_synchronous
from fedsim.engine.experiment.attendance import build_environment_info
from fedsim.engine.experiment.auto_data import find_unfit_data
from fedsim.engine.experiment.client_evaluation import choose_scored_clients
from fedsim.engine.experiment.components import Experiment
from fedsim.engine.experiment.declared_padding import ignore_declared_padding
from fedsim.engine.experiment.embedded_columns import find_unfit_embeddings
from fedsim.engine.experiment.model_inputs import (
    cast_features,
    check_vocabulary,
    fit_model,
    restore_given_inputs,
    restore_label_numbers,
)
from fedsim.engine.experiment.no_effect import reject_methods_without_effect
from fedsim.engine.experiment.privacy_plan import apply_budget, check_model_is_private
from fedsim.engine.experiment.robustness import check_robust_rule, choose_attackers
from fedsim.engine.experiment.target_maps import apply_move_targets
from fedsim.engine.experiment.task_choice import convert_targets_for_task
from fedsim.models.config import CustomModel
from fedsim.models.huggingface import HuggingFace
from fedsim.models.lora.factors import AdapterLayout, mask_parameters_frozen_in_round
from fedsim.models.lora.methods.base import CombiningMethod
from fedsim.models.modules.model_output_check import ExtraOutputsError
from fedsim.models.recurrent_network import RecurrentNetwork
from fedsim.models.traits import read_model_traits
from fedsim.participation.attackers import add_attackers
from fedsim.participation.cohort_resampling import is_independent_bernoulli
from fedsim.participation.devices import Devices, build_process_and_clock
from fedsim.participation.held_out_clients import ProcessWithoutHeldOutClients, draw_held_out_clients
from fedsim.participation.named_groups import apply_group_lengths, apply_group_speeds, find_members
from fedsim.participation.schedules.file import read_arrivals
from fedsim.participation.simulator import count_local_steps
from fedsim.run_folder.formats.branch import BranchPoint
from fedsim.scenario import Scenario, add_source_locations, hash_input_files
from fedsim.scenario.checks.probe import explain_unsupported_probe
from fedsim.scenario.plugins import explain_plugin_or_out_of_memory_error, reject_edited_plugins
from fedsim.strategies.peers import is_gossip
from fedsim.task import choose_default_loss

log = logging.getLogger("fedsim")


def build_experiment(
    scenario: Scenario,
    data: ClientData | None = None,
    inputs: Sequence[HashedInputFile] | None = None,
    *,
    branch: BranchPoint | None = None,
    is_stored: bool = False,
) -> Experiment:
    """Load a scenario's data and build the components of its run. Nothing is trained, and no worker is started.

    Only this process reads the data files. The workers train on the data that is loaded here.

    Parameters
    ----------
    scenario : a validated scenario.
    data : the scenario's data for its seed, if the caller has already loaded it.
    inputs : the expected hashes of the scenario's input files, if they were recorded earlier.
    branch : where the run left its parent, if it is a branch.
    is_stored : whether the run has begun. It then keeps the usual reading of an input for which a new run is refused.

    Returns
    -------
    Experiment : the data, the participation process, and access to the trainer, the evaluator and the strategy.

    Raises
    ------
    ScenarioError : the data is missing, the components are incompatible, or an input file has changed.

    Examples
    --------
    >>> from fedsim.scenario import from_dict
    >>> data = {"dataset": "quadratic", "centers": [[0.0], [2.0]]}
    >>> scenario = from_dict({"name": "demo", "rounds": 1, "data": data, "model": {"name": "point", "init": [0.0]}})
    >>> build_experiment(scenario).population.weights
    array([0.5, 0.5])
    """
    try:
        reject_edited_plugins(scenario)
        hashed_inputs = hash_input_files(scenario, inputs or ())
        if inputs is not None:
            require_unchanged_input_files(inputs, hashed_inputs, "since this run was planned")
        experiment = _build_experiment_components(scenario, data, hashed_inputs, branch, is_stored=is_stored)
        require_unchanged_input_files(hashed_inputs)  # Check again, because a file may have changed while it was read.
        return experiment
    except ScenarioError as error:
        raise add_source_locations(scenario, error) from error
    except FedsimError:
        raise
    except Exception as error:
        raise explain_plugin_or_out_of_memory_error(scenario, error) from None


def convert_data_for_model(scenario: Scenario, data: ClientData) -> ClientData:
    """Convert the data for the model and the task: labels to floats for regression, integer features to floats."""
    data = apply_move_targets(scenario, data)
    if not isinstance(data, Partitioned):
        return data
    loss = None if scenario.task is None else scenario.task.loss
    if isinstance(scenario.model, HuggingFace):
        from fedsim.engine.experiment.huggingface_inputs import (
            prepare_data_for_huggingface_model,  # It imports transformers.
        )

        data = prepare_data_for_huggingface_model(scenario.model, data, loss)
    if data.input_fields is not None and not isinstance(scenario.model, CustomModel):
        raise ScenarioError(
            f"model.name: {scenario.model.name} takes one array, but the inputs are a dict "
            f"({', '.join(data.input_fields.columns)}); use a custom model or `huggingface`, or give one array as x"
        )
    data = restore_given_inputs(scenario, convert_targets_for_task(scenario, data))
    if scenario.model.takes_token_ids and data.x.dtype != np.int64:
        raise ScenarioError(
            f"model.name: {scenario.model.name} takes token ids (int64), but the features of {scenario.data.dataset} "
            "are floats; choose another model, or a text dataset"
        )
    if scenario.model.takes_token_ids:
        targets = TargetSpec.from_data(data)
        outputs = (loss or choose_default_loss(targets)).count_output_units(targets)
        check_vocabulary(scenario.model, data, read_model_traits(scenario.model).vocabulary or outputs)
    may_take_tokens = scenario.model.takes_token_ids or scenario.model.is_custom_module
    if isinstance(scenario.model, RecurrentNetwork):
        may_take_tokens = len(data.input_shape) == 1
    return data if data.x.dtype != np.int64 or may_take_tokens else cast_features(data, np.float32)


def is_main_thread() -> bool:
    """Return whether the caller runs in the main thread, the only thread that a timeout can interrupt."""
    return threading.current_thread() is threading.main_thread()


def _build_experiment_components(
    scenario: Scenario,
    data: ClientData | None,
    inputs: tuple[HashedInputFile, ...],
    branch: BranchPoint | None,
    *,
    is_stored: bool,
) -> Experiment:
    if scenario.client.timeout_s is not None and scenario.engine.kind == "serial" and not is_main_thread():
        raise ScenarioError(
            "client.timeout_s: a timeout works only in the main thread; call fedsim from there, or remove this key"
        )
    if data is None:
        data = scenario.read_data()[0] if is_stored else scenario.load_data()
    scenario = replace(scenario, model=scenario.model.resolve_files(scenario.folder))
    data = convert_data_for_model(scenario, data)
    if not is_stored:
        _refuse(find_layout_ambiguities(scenario, data))
    scenario = fit_model(scenario, data)
    if not is_stored:
        _refuse(find_unfit_embeddings(scenario, data))
        _refuse(find_unfit_data(scenario, data))
    data = ignore_declared_padding(scenario, data)
    try:
        return _assemble_experiment(scenario, data, inputs, branch, is_stored=is_stored)
    except ExtraOutputsError:
        restored = restore_label_numbers(scenario, data)
        if restored is None:
            raise
    if restored.input_dtype != np.int64:
        message = "model: warning: has %d outputs for %d labels, so label k trains output k, and the others are spare"
        log.warning(message, restored.num_classes, data.num_classes)
    return _assemble_experiment(scenario, restored, inputs, branch, is_stored=is_stored)


def _refuse(problems: Iterable[tuple[str, str]]) -> None:
    for key, text in problems:
        raise ScenarioError(f"{key}: {text}")


def _assemble_experiment(
    scenario: Scenario,
    data: ClientData,
    inputs: tuple[HashedInputFile, ...],
    branch: BranchPoint | None,
    *,
    is_stored: bool,
) -> Experiment:
    held_out = None
    if scenario.held_out_fraction is not None:
        held_out = draw_held_out_clients(scenario.held_out_fraction, data.num_clients, scenario.effective_data_seed)
    if scenario.reference == "local":
        # A client that is not scored would train in vain.
        is_unscored = ~np.isin(np.arange(data.num_clients), choose_scored_clients(scenario, data))
        if is_unscored.any():
            held_out = is_unscored if held_out is None else held_out | is_unscored
    # A method that takes examples for its server must meet the same devices as the others.
    read_labels = LabelReader(data)
    server_examples = None
    if count := scenario.server.examples or read_traits(scenario.strategy.rule).num_server_examples:
        key = "server.examples" if scenario.server.examples else "strategy.root_examples"
        data, server_examples = take_server_examples(data, count, scenario.seed, held_out, key)
    info = build_environment_info(scenario, data, inputs, read_labels=read_labels, is_stored=is_stored)
    server = scenario.buffered_server
    devices = Devices() if scenario.effective_devices is None and server is not None else scenario.effective_devices
    membership = find_members(scenario.groups, info) if scenario.groups else None
    process, clock = build_process_and_clock(scenario.effective_participation, devices, info)
    if scenario.groups and membership and clock:
        clock = apply_group_speeds(clock, scenario.groups, membership)
    attackers = choose_attackers(scenario, data, info)
    process = add_attackers(process, attackers)
    strategy = scenario.strategy
    needs_node_per_client = read_traits(strategy).has_one_client_per_node
    if needs_node_per_client and (nodes := scenario.count_nodes(data.num_clients)) != data.num_clients:
        text = f"a built-in Flower strategy needs one client per node; write nodes: {data.num_clients}, got {nodes}"
        raise ScenarioError(f"engine.nodes: {text}")
    # If the clients' speeds decide who takes part, the participation probabilities are unknown.
    depends_on_speed = (clock is not None and clock.can_drop_clients) or (
        server is not None and not is_arrival_schedule_synchronous(server, process)
    )
    probabilities = None if depends_on_speed else process.probabilities
    if probabilities is not None and scenario.faults is not None:
        probabilities = (
            probabilities * scenario.faults.success_probability
        )  # p_i is the probability that a client replies.
    sizes = data.num_examples
    if scenario.client.app is not None and strategy.weights == "examples" and scenario.client.sizes == "replies":
        sizes = ask_for_sizes(scenario, data, partial(build_experiment, is_stored=is_stored))
    weights = compute_objective_weights(strategy.weights, sizes)
    if held_out is not None:
        process = ProcessWithoutHeldOutClients(process, held_out)
        weights = np.where(held_out, 0.0, weights / weights[~held_out].sum())
    is_bernoulli = is_independent_bernoulli(scenario.effective_participation) and not depends_on_speed
    work = apply_group_lengths(scenario.client, scenario.groups, membership)
    # A Flower app decides its own number of local steps.
    steps = None if scenario.client.app is not None else count_local_steps(work, data)
    population = Population(sizes, weights, probabilities, steps, scenario.seed, is_bernoulli, work, held_out=held_out)
    recorded = getattr(scenario.participation, "file", None) if scenario.participation.kind == "schedule" else None
    if recorded is not None and held_out is None:
        population = replace(population, arrivals=read_arrivals(resolve_path(recorded, scenario.folder)))
    if attackers is not None:
        population = replace(population, attackers=attackers)
    check_robust_rule(scenario, population, process)
    if not is_stored:
        reject_methods_without_effect(scenario, data, population)
    needs_probabilities = (strategy.rule or strategy).needs_probabilities()
    if needs_probabilities and population.probabilities is None:
        raise ScenarioError(
            "strategy.probabilities: 'known' needs the participation probabilities p_i, but they are unknown for this "
            "participation process; give a list of probabilities or 'estimated'"
        )
    unavailable = np.zeros(0, np.int64) if probabilities is None else np.flatnonzero(probabilities == 0)
    if needs_probabilities and len(never_available := unavailable[np.isin(unavailable, population.training_clients)]):
        raise ScenarioError(
            f"participation: client {never_available[0]} has p_i = 0 ({len(never_available)} such clients in all), "
            "but the strategy divides by p_i; give every client a positive probability"
        )
    if inputs and is_gossip(strategy):
        from fedsim.strategies.gossip import find_graph

        # Read the graph's file now, while `build_experiment` checks for changes.
        find_graph(strategy, info, 1, present=np.zeros(0, np.int64))
    experiment = Experiment(
        scenario,
        data,
        process,
        population,
        clock,
        inputs,
        server_examples=server_examples,
        is_stored=is_stored,
        membership=membership,
        branch=branch,
        _read_labels=read_labels,
    )
    experiment = apply_budget(experiment)
    if scenario.stop is not None and scenario.stop.metric is not None:
        from fedsim.engine.experiment.reported_metrics import explain_missing_metric

        reason = explain_missing_metric(experiment, scenario.stop.metric)
        if reason is not None:
            raise ScenarioError(f"stop.metric: {reason}")
    if experiment.task is not None:
        _ = experiment.evaluator  # This rejects a faulty model or loss before round 1.
    size = experiment.trainer.layout.size  # This rejects a model that does not fit the data before round 1.
    if not is_stored:
        _refuse(find_task_ambiguities(experiment))
    check_model_is_private(experiment)
    if experiment.uplink_compression_settings is not None:
        # Peers send the difference to their public copies.
        changes = is_gossip(strategy) or uplink_compression.do_clients_upload_state_changes(
            cast("Rule", strategy.rule), *experiment.prepare_trial_round()
        )
        uplink_compression.check_codec(
            experiment.uplink_compression_settings.codec,
            uplink_compression.compute_update_length(scenario, size),
            sends_differences=changes,
        )
    if experiment.lora_adapters is not None:
        _check_lora_adapters(experiment.lora_adapters, experiment.trainer.segments.full_layout, scenario)
    if server is not None:
        check_arrival_schedule(experiment.arrival_schedule, scenario.rounds)
    _ = experiment.client_evaluation  # This raises an error if per-client evaluation is not possible.
    if scenario.probe is not None:
        params, trial_population, _ = experiment.prepare_trial_round()
        assert isinstance(strategy, Rule), "the probe declares that it needs a single rule"
        _check_probe_supports_rule(strategy, params, trial_population, size, read_traits(strategy).name)
    return experiment


def _check_lora_adapters(adapters: AdapterLayout, full_layout: Layout, scenario: Scenario) -> None:
    """Raise ScenarioError if the LoRA method conflicts with the private parameters or with the compression method."""
    lora = adapters.lora
    has_private_factors = adapters.layer_names != replace(adapters, layout=full_layout).layer_names
    if has_private_factors and lora.has_lower_ranks:
        raise ScenarioError(
            "model.lora.client_ranks: applies to factors on the server, but some are private to the clients; remove "
            "the LoRA factors from the private parameters, or remove this key"
        )
    if has_private_factors and (lora.updates_base_weights or isinstance(lora.method_implementation, CombiningMethod)):
        raise ScenarioError(
            f"model.lora.method: {adapters.lora.method} needs all LoRA factors on the server, but some are private "
            "to the clients; remove the LoRA factors from the private parameters, or use `method: fedit`"
        )
    for round in (1, 2):
        paused = mask_parameters_frozen_in_round(adapters.lora, adapters.layout, round)
        if paused is not None and scenario.uplink is not None:
            uplink_compression.check_codec(scenario.uplink, int((~paused).sum()))


def _check_probe_supports_rule(rule: Rule, params: Parameters, population: Population, size: int, name: str) -> None:
    """Raise ScenarioError if the bias/variance probe cannot measure the updates of this aggregation rule."""
    text = explain_unsupported_probe(rule, population, params)
    if text is not None:
        raise ScenarioError(f"probe: {text}")
    correction = rule.get_correction()
    linear = rule.linear and (correction is None or correction.linear)
    if not linear and size > MAX_UNPROJECTED_SIZE:
        raise ScenarioError(
            f"probe: {name} is not linear in the clients' updates, so it cannot be probed with random "
            f"projections; use a model with at most {MAX_UNPROJECTED_SIZE} parameters "
            f"(this one has {size}), or remove `probe`"
        )
