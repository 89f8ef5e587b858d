"""`Experiment`: the parts of a run, such as its trainer, strategy and evaluator, each built on first use.

This is the only place that connects the parts. `client_side`, `server_side`, `attendance` and `measurement` build them
from their arguments, and know neither each other nor the experiment.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np

from fedsim.backends.host import HostSettings
from fedsim.backends.host_checks import describe_build
from fedsim.clients import gpu, mkl, reproducible_numerics
from fedsim.clients.custom.kernel import CustomTrainingFactory
from fedsim.clients.evaluation import Evaluator
from fedsim.clients.kernels.native.library import describe_library
from fedsim.clients.node import Node
from fedsim.clients.personal.factory import create_trainer
from fedsim.clients.store import ClientStateLayout
from fedsim.clients.training import Trainer
from fedsim.clients.uplink_compression import UplinkSettings
from fedsim.core import (
    ClientData,
    ClientHooks,
    ClientSetup,
    Cohort,
    Diagnostics,
    EnvironmentInfo,
    EvaluationHook,
    Examples,
    LocalTrainingConfig,
    ParticipationProcess,
    Population,
    Rule,
    ServerContext,
)
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.config.input_files import HashedInputFile
from fedsim.core.contracts import WEIGHT, Ids, Parameters, RuleState
from fedsim.core.needs import has_server
from fedsim.data import QuadraticData
from fedsim.data.client_labels import LabelReader
from fedsim.engine.branch.point import join_rates
from fedsim.engine.experiment import attendance, client_side, measurement, server_side, variance_estimate
from fedsim.engine.experiment import uplink_compression as compression
from fedsim.engine.experiment.async_arrival_schedule import build_arrival_schedule
from fedsim.engine.experiment.client_evaluation import ClientEvaluation, create_client_evaluation
from fedsim.engine.experiment.kept_updates import choose_max_update_age
from fedsim.engine.experiment.message_sizes import build_message_account
from fedsim.engine.experiment.output_checks import check_outputs
from fedsim.engine.experiment.task_choice import TaskChoice
from fedsim.metrics import Fact
from fedsim.metrics.measured.learning import LATEST
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.models.lora import find_lora
from fedsim.models.lora.factors import AdapterLayout
from fedsim.participation.buffered.arrival_schedule import UpdateArrivalSchedule
from fedsim.participation.buffered.simulator import AsyncParticipationSimulator
from fedsim.participation.clock import VirtualClock
from fedsim.participation.membership import Membership
from fedsim.participation.message_account import MessageAccount
from fedsim.participation.named_groups import apply_group_lengths
from fedsim.participation.partial_work import PartialWork
from fedsim.participation.simulator import ParticipationSimulator
from fedsim.participation.traces.nesting import choose_ranking, find_traces, list_dropout_traces
from fedsim.participation.traces.pace import find_round_length
from fedsim.pipeline.hook_list import HookList
from fedsim.privacy.ledger import Ledger
from fedsim.run_folder.formats.branch import BranchPoint
from fedsim.scenario import Scenario
from fedsim.scenario.plugins import build_run_catalog
from fedsim.scenario.sections import get_requested_device, get_tf32, requires_deterministic_gpu_kernels
from fedsim.server import privacy
from fedsim.server.base import ServerStrategy
from fedsim.server.model import ServerModel
from fedsim.server.sampling_variance import EstimateSamplingVariance
from fedsim.server.steps import AggregationStep
from fedsim.strategies.peers import is_gossip
from fedsim.task import LearningTask

if TYPE_CHECKING:
    from fedsim.clients.gossip.state import GossipSettings
    from fedsim.server.gossip import GossipStrategy
    from fedsim.server.probe import BiasVarianceProbe


@dataclass(frozen=True)
class Experiment:
    """The components of a simulation run: its data, client availability, trainer, evaluator and strategy.

    Create an experiment with `build_experiment`. It does not depend on the back end on which the clients train.

    Attributes
    ----------
    scenario : the validated scenario.
    data : the clients' data.
    process : the participation process, which samples the clients of each round. Under an adaptive selector, it gives
        the available clients.
    population : the clients' sizes, objective weights and participation probabilities.
    clock : simulates how long the clients' devices take. None if the scenario has no `devices`.
    inputs : the input files with their hashes.
    recorded_scalars : in zeroth-order training, clients upload a few scalars instead of an update. If this run replays
        such a run, these are the scalars that were uploaded. Otherwise None.
    server_examples : the examples that the server holds, if any.
    training_limits : the most jobs that a buffered server may give each client, if there is a limit.
    is_stored : whether the run has begun already, and so keeps its kernel.
    membership : who is in which of the scenario's `groups`, or None.
    branch : where the run left its parent, if it is a branch.

    Examples
    --------
    ::

        experiment = build_experiment(load("scenarios/quickstart.yaml"))
        experiment.process.cohort(1)  # The ids of the clients that take part in round 1.
        experiment.trainer.layout.size  # The number of trainable parameters.
    """

    scenario: Scenario
    data: ClientData
    process: ParticipationProcess
    population: Population
    clock: VirtualClock | None = None
    inputs: tuple[HashedInputFile, ...] = ()
    recorded_scalars: client_side.RecordedScalars | None = None
    server_examples: Examples | None = None
    training_limits: Ids | None = None
    is_stored: bool = False
    membership: Membership | None = None
    branch: BranchPoint | None = None
    _read_labels: LabelReader | None = field(default=None, kw_only=True, repr=False, compare=False)

    @property
    def local_training(self) -> LocalTrainingConfig:
        """The scenario's `client`, with the steps and epochs of its groups."""
        return apply_group_lengths(self.scenario.client, self.scenario.groups, self.membership)

    @cached_property
    def task(self) -> LearningTask | None:
        """The learning task (loss and metrics), with defaults inferred from the dataset's targets.

        It is None for synthetic quadratic objectives, which need no loss function.
        """
        if isinstance(self.data, QuadraticData):
            return None
        return self.task_choice.task

    @cached_property
    def task_choice(self) -> TaskChoice:
        """How the task follows from the scenario, the targets and the model."""
        return TaskChoice(self.scenario, self.data)

    @property
    def environment_info(self) -> EnvironmentInfo:
        """The run's settings that client sampling depends on, such as the seed and the number of clients."""
        return attendance.build_environment_info(
            self.scenario, self.data, self.inputs, self._read_labels, is_stored=self.is_stored
        )

    @property
    def num_nodes(self) -> int:
        """The number of nodes (fixed groups of clients). It depends only on the scenario, not on the hardware."""
        return self.scenario.count_nodes(self.population.num_clients)

    @cached_property
    def device(self) -> str:
        """The device on which workers on this machine train: `cpu` or `cuda`.

        Workers on the other machines of a Ray cluster may use another device.
        """
        # For the device of a Ray cluster's workers, use `NodeGrid.device`.
        device = get_requested_device(self.scenario.engine)
        if device == "auto":
            return "cuda" if gpu.list_visible_gpus() else "cpu"
        return device

    # The clients

    @cached_property
    def trainer(self) -> Trainer:
        """The object that implements the clients' local training.

        The main process uses it only to get the initial model, the shapes of the parameters and the estimated training
        cost.
        """
        reproducible_numerics.set_reproducible_numerics()
        scenario = self.scenario
        loss = self.task.loss if self.task else None
        # A Flower app may choose its device when it is imported, and serial hosts share this process's imports.
        with gpu.hide_gpus_if_device_is_cpu(self.device):
            work = self._choose_client_work()
            custom = self.custom_local_training
            return create_trainer(
                scenario.model, work, self.data, scenario.seed, "cpu", loss, custom, scenario.personalization
            )

    def _choose_client_work(self) -> LocalTrainingConfig:
        return client_side.choose_kernels(
            self.scenario, self.local_training, self.device, is_new=not self.is_stored, process=self.process
        )

    @cached_property
    def custom_local_training(self) -> CustomTrainingFactory | None:
        """The user's own local training code (a class or a Flower app), or None for the built-in training."""
        return client_side.find_custom_training(self.scenario, self.recorded_scalars)

    @cached_property
    def native_library(self) -> str | None:
        """The version of the native library, if clients train with it on a CPU."""
        return describe_library() if self.trainer.kernel_choice.kernel == "native" else None

    @cached_property
    def lora_adapters(self) -> AdapterLayout | None:
        """The LoRA adapters of the global model, or None if it has none."""
        lora = find_lora(self.scenario.model)
        return None if lora is None else AdapterLayout(lora, self.trainer.layout, self.trainer.frozen_factors)

    @cached_property
    def partial_work(self) -> PartialWork | None:
        """What local steps cost, if slow clients stop early."""
        if self.scenario.devices is None or self.scenario.devices.late != "partial":
            return None
        return client_side.plan_partial_work(self.scenario, self.data, self.local_training, self.client_hooks)

    @cached_property
    def own_rule(self) -> Rule | None:
        """The rule with which a personalization method replaces the strategy, or None."""
        method = self.scenario.personal
        return method.create_rule(self.client_setup) if method is not None and method.has_own_rule else None

    @cached_property
    def client_hooks(self) -> tuple[ClientHooks, ...]:
        """The hooks of the scenario's methods, with those of the strategy last."""
        return client_side.list_active_hooks(self.scenario, self.own_rule, lambda: self.client_setup)

    @cached_property
    def client_setup(self) -> ClientSetup:
        """What the hooks know about the run."""
        return self.trainer.create_client_setup()

    @cached_property
    def hook_list(self) -> HookList:
        """All hooks, including those of the simulator, in the order in which they run."""
        return client_side.build_hook_list(
            self.scenario,
            self.client_hooks,
            self.client_setup,
            self.trainer.layout,
            self.uplink_compression_settings,
            has_partial_work=self.partial_work is not None,
        )

    @cached_property
    def uplink_compression_settings(self) -> UplinkSettings | None:
        """The settings for compressing the clients' updates, or None if the updates are sent uncompressed."""
        if self.scenario.personal is not None and not self.trainer.layout.size:  # All parameters are private.
            return None
        return compression.build_uplink_settings(self.scenario, self.data, self.population)

    @cached_property
    def gossip_settings(self) -> GossipSettings | None:
        """The settings that the workers need for decentralized (gossip) training, or None if the run has a server."""
        if not is_gossip(self.scenario.strategy):
            return None
        uplink = self.uplink_compression_settings
        if uplink is not None and uplink.codec.is_lossless(self.trainer.layout.size):
            uplink = None
        return client_side.build_gossip_settings(
            self.scenario,
            self.population,
            self.num_nodes,
            uplink,
            has_custom_training=self.custom_local_training is not None,
        )

    @cached_property
    def client_state(self) -> ClientStateLayout:
        """What clients keep between rounds."""
        state = ClientStateLayout.declare(
            self.hook_list,
            self.scenario.memory.dtype,
            stores_updates=self.stores_updates,
            personal_size=self.trainer.personal_state_size,
            has_custom_state=self.custom_local_training is not None,
        )
        own_models = {} if self.gossip_settings is None else self.gossip_settings.declare_arrays(self.trainer)
        age = choose_max_update_age(self.scenario, self.hook_list) if self.own_rule is None else None
        return replace(state, arrays={**state.arrays, **own_models}, max_update_age=age)

    @property
    def stores_updates(self) -> bool:
        """Whether each client stores its last update.

        The strategy, EF21 error feedback or the measurement of bias and variance can require this.
        """
        scenario = self.scenario
        uses_ef21 = scenario.uplink is not None and scenario.uplink.feedback == "ef21"
        return (self.own_rule or scenario.strategy).stores_updates or scenario.probe is not None or uses_ef21

    @property
    def rescales_stored_updates(self) -> bool:
        """Whether the clients' stored updates are rescaled when the learning rate changes between rounds."""
        scenario = self.scenario
        reuses_updates = self.stores_updates or scenario.strategy.reuses_updates
        if self.branch is not None and self.branch.rates is not None:
            return reuses_updates and scenario.memory.of != "update"
        return reuses_updates and scenario.rescales_stored_updates

    @property
    def client_stored_vector_names(self) -> tuple[str, ...]:
        """The names of the model-sized vectors that each client stores between rounds, such as its last update."""
        return (*((DELTA,) if self.stores_updates else ()), *self.hook_list.stored_vectors)

    @property
    def personal_state_size(self) -> int:
        """The number of float32 values that each client keeps for personalized FL.

        They cover the client's personal parameters and, if it is kept, the model that the client trained last.
        """
        return self.trainer.personal_state_size + (
            self.trainer.layout.num_param_and_buffer_elements if self.scenario.evaluate.last_seen else 0
        )

    @property
    def has_client_state(self) -> bool:
        """Whether clients keep state between rounds on their worker, so that a worker failure loses this state."""
        # With a buffered server, hosts also keep the updates that they have trained ahead.
        return bool(self.client_state) or self.scenario.buffered_server is not None

    # The rule

    @cached_property
    def rule(self) -> Rule:
        """The aggregation rule, which turns the clients' updates into an update of the global model."""
        return cast("Rule", self.own_rule or self.scenario.strategy.rule)

    @cached_property
    def rule_needs_model(self) -> bool:
        """Whether the rule or its correction may read or run the model. A plugin need not declare that."""
        return server_side.needs_model(self.own_rule or self.scenario.strategy.rule)

    def prepare_trial_round(self) -> tuple[Parameters, Population, Cohort]:
        """Return the arguments for `start`, and an empty cohort, to find out what a rule requests and reports.

        The parameters are empty if the rule does not need the model.
        """
        cohort = Cohort(1, np.zeros(0, np.int64))
        if not self.rule_needs_model:
            return np.zeros(0, np.float32), self.population, cohort
        server = self.create_server_context(1, self.trainer.create_initial_model())
        return server.params.copy(), replace(self.population, layout=server.layout), replace(cohort, server=server)

    def compute_initial_rule_metrics(self) -> tuple[RuleState, Diagnostics]:
        """Return the rule's initial state, and what it reports for a round without participants."""
        strategy = self.scenario.strategy
        rule = self.scenario.strategy.rule
        params, population, cohort = self.prepare_trial_round()
        state = None if rule is None else rule.start(params, population)
        return state, (rule or strategy).build_diagnostics(state, replace(cohort, round=0))

    def _has_control_variates(self) -> bool:
        """Whether the client drift correction uses control variates that the server averages, as SCAFFOLD does."""
        rule = self.scenario.strategy.rule
        correction = None if rule is None else rule.get_correction()
        if correction is None:
            return False
        params, population, _ = self.prepare_trial_round()
        return bool(correction.get_stored_vector_means(correction.start(params, population)))

    @cached_property
    def server_model(self) -> ServerModel:
        """The object that runs the model for rules and evaluation hooks."""
        scenario = self.scenario
        return ServerModel(
            scenario.model,
            scenario.client,
            self.data,
            self.server_examples,
            scenario.seed,
            self.task,
            self.trainer,
            scenario.evaluate.batch_size,
        )

    def create_server_context(self, round: int, model: Parameters) -> ServerContext:
        """Return the server context of a round with this global model."""
        return ServerContext(round, self.scenario.seed, self.trainer.layout, np.asarray(model), self.server_model)

    # The server

    def create_server_strategy(self, environment: ParticipationSimulator) -> ServerStrategy:
        """Create the server's strategy object, which runs a fedsim rule, clustered FL or a built-in Flower strategy."""
        rates = join_rates(self.branch, self.scenario.client.get_lr) if self.rescales_stored_updates else None
        strategy = server_side.create_strategy(
            self.scenario,
            self.rule,
            self.population,
            environment,
            self.trainer,
            num_nodes=self.num_nodes,
            steps=[variance_estimate.connect_to_clock(step, environment) for step in self.aggregation_steps],
            runner=self.server_model if self.rule_needs_model else None,
            lora_adapters=self.lora_adapters,
            stores_updates=self.stores_updates,
            stores_vectors=bool(self.client_stored_vector_names),
            learning_rates=rates,
            upload_shapes=self.hook_list.uploads,
            has_partial_work=self.partial_work is not None,
        )
        environment.account.predict_messages = strategy.predict_messages
        return strategy

    def create_gossip_strategy(self, environment: ParticipationSimulator) -> GossipStrategy:
        """Create the Flower strategy that coordinates decentralized (gossip) training."""
        assert is_gossip(self.scenario.strategy)
        return server_side.create_gossip_strategy(
            self.scenario.strategy, self.environment_info, self.population.weights, environment, self.num_nodes
        )

    @cached_property
    def aggregation_steps(self) -> tuple[AggregationStep, ...]:
        """The steps that the scenario's features add around the aggregation rule, in order."""
        return server_side.list_aggregation_steps(
            self.scenario, self.population, self.process, self.lora_adapters, self.sampling_variance
        )

    @cached_property
    def sampling_variance(self) -> EstimateSamplingVariance | str | None:
        """The step that estimates this metric, the reason why none does, or None if the run has no such metric."""
        catalog = build_run_catalog(self.scenario)
        if not catalog.is_built_in(SAMPLING_VARIANCE):
            return None
        if reason := variance_estimate.explain_missing_estimate(self.scenario, self.lora_adapters):
            return reason
        design = variance_estimate.declare_design(self.scenario, self.process, self.clock, self.partial_work)
        return variance_estimate.plan_sampling_variance(
            self.scenario, self.rule, self.prepare_trial_round(), design, self.partial_work
        )

    @cached_property
    def privacy_ledger(self) -> Ledger | None:
        """The accounting of each client's epsilon, or None if the run reports none."""
        return privacy.build_ledger(self.scenario, self.population, self.process, self.data)

    # Who takes part

    @cached_property
    def availability(self) -> ParticipationProcess | None:
        """The clients among which `participation.select` chooses. None without it, or with a buffered server."""
        return attendance.build_availability(self.scenario, self.population, self.environment_info)

    def create_participation_simulator(self) -> ParticipationSimulator:
        """Create the simulation of which clients are available in each round, and which of them reply in time."""
        simulator = self._create_synchronous_simulator()
        server = self.scenario.buffered_server
        if server is None:
            return simulator
        return AsyncParticipationSimulator(
            simulator.process,
            simulator.clock,
            simulator.local_steps,
            simulator.account,
            schedule=self.arrival_schedule,
            max_staleness=server.max_staleness,
        )

    def _create_synchronous_simulator(self) -> ParticipationSimulator:
        gradients = client_side.count_gradients(self.scenario, self.data, self.local_training, self.client_hooks)
        return attendance.create_simulator(
            self.scenario,
            self.process,
            self.clock,
            gradients,
            self.message_account,
            self.availability,
            self.partial_work,
        )

    @cached_property
    def arrival_schedule(self) -> UpdateArrivalSchedule:
        """The order and the times in which client updates arrive at the asynchronous (buffered) server."""
        assert self.scenario.buffered_server is not None, "only a buffered server has a schedule of arrivals"
        environment = self._create_synchronous_simulator()
        # The strategy's vectors count as message bytes.
        self.create_server_strategy(environment).initialize_state(self.trainer.create_initial_model())
        return build_arrival_schedule(
            self.scenario.buffered_server,
            environment,
            self.environment_info,
            self.scenario.faults,
            self.training_limits,
        )

    @cached_property
    def message_account(self) -> MessageAccount:
        """The sizes of the messages between server and clients. Some depend on earlier rounds of the run."""
        return build_message_account(
            self.scenario, self.local_training, self.hook_list, self.aggregation_steps, self.clock
        )

    # What is measured

    @cached_property
    def evaluator(self) -> Evaluator:
        """The object that evaluates the global model.

        On first access, the model and the loss are tried on two data examples, so that errors in them appear early.
        """
        evaluator = measurement.build_evaluator(
            self.scenario, self.data, self.population.weights, self.task, self.device
        )
        if self.task is not None:
            check_outputs(self.task_choice)
            # This explains a faulty model or loss better than building the trainer would.
            with self.task_choice.explaining_guess():
                evaluator.check_model_and_loss()
            evaluator.use_training_kernel_speedups(
                self.trainer.kernel_choice.kernel, text=self.trainer.kernel_choice.text
            )
        return evaluator

    @cached_property
    def evaluation_hooks(self) -> tuple[EvaluationHook, ...]:
        """The hooks that add metrics to each evaluation."""
        return measurement.list_evaluation_hooks(self.scenario, self.data)

    @property
    def is_global_model_untrained(self) -> bool:
        """Whether the global model keeps the initial values of parameters that are private to the clients."""
        return (
            self.task is not None and has_server(self.scenario.strategy) and bool(self.trainer.segments.private_names)
        )

    @cached_property
    def client_evaluation(self) -> ClientEvaluation | None:
        """The object that evaluates models on each client's own data, or None if the scenario does not request this."""
        if self.scenario.evaluate.clients is None:
            return None
        rates = choose_ranking(self.process, self.population.probabilities)
        return create_client_evaluation(
            self.scenario, self.data, rates, self.task, self.evaluator, self.trainer.segments, self.membership
        )

    def create_bias_variance_probe(self) -> BiasVarianceProbe | None:
        """Create the probe that measures the bias and variance of the server's update. Return None without `probe:`."""
        if self.scenario.probe is None:
            return None
        arrivals = None if self.scenario.buffered_server is None else self.arrival_schedule
        from fedsim.server.probe import BiasVarianceProbe

        return BiasVarianceProbe(
            self.scenario,
            self.environment_info,
            self.population,
            self.trainer.layout.size,
            self.lora_adapters,
            arrivals,
            self.create_participation_simulator() if arrivals is None else None,
        )

    def list_used_features_and_metrics(self) -> tuple[frozenset[Fact], tuple[str, ...]]:
        """Return the optional features that a run uses and the extra metrics that it reports, without training.

        Returns
        -------
        features : the names of the fedsim features that the scenario enables, such as "privacy" or "lora".
        metrics : the names of the metrics that come from the strategy, from the scenario's `task:` section and from
            per-client evaluation.
        """
        scenario = self.scenario
        state, diagnostics = self.compute_initial_rule_metrics()
        mean = (scenario.strategy.rule or scenario.strategy).get_stored_update_mean(state)
        keeps_log_time = scenario.buffered_server is None
        conditions: dict[Fact, bool] = {
            **measurement.read_facts(scenario),
            "server": self.gossip_settings is None,
            "peers": self.gossip_settings is not None,
            "labels": self.task is not None and "accuracy" in self.task.metric_names,
            "optimum": isinstance(self.data, QuadraticData),
            "audit": scenario.memory.audit is not None and mean is not None,
            "controls": scenario.memory.audit is not None and self._has_control_variates(),
            "estimates": WEIGHT in diagnostics.vectors and self.population.probabilities is not None,
            "clock": self.clock is not None,
            "trace": keeps_log_time and any(find_traces(self.process)),
            "dropouts": bool(list_dropout_traces(self.process)),
            "lora": self.lora_adapters is not None and bool(self.lora_adapters.layer_names),
            "selection": self.availability is not None,
            "sampling": not isinstance(self.sampling_variance, str),
            "shares": self.gossip_settings is None or self._follows_gossip_shares(),
            "isolation": self.gossip_settings is not None,
            "groups": self.membership is not None,
        }
        test_metrics = [] if self.task is None else [f"test_{name}" for name in self.task.metric_names]
        if conditions["average"]:
            test_metrics += [LATEST + name for name in test_metrics]
        per_client = () if self.client_evaluation is None else self.client_evaluation.metric_names
        facts = frozenset(fact for fact, holds in conditions.items() if holds)
        time = ["virtual_s"] if keeps_log_time and find_round_length(self.process) else []
        return facts, (*diagnostics.values, *time, *test_metrics, *per_client)

    def _follows_gossip_shares(self) -> bool:
        from fedsim.strategies.peers.shares import explain_missing_shares

        assert is_gossip(self.scenario.strategy)
        return explain_missing_shares(self.scenario.strategy, self.population.num_clients) is None

    # The hosts

    def _choose_node_type(self) -> Callable[..., Node]:
        if self.gossip_settings is None:
            return Node
        from fedsim.clients.gossip.node import GossipNode

        return partial(GossipNode, self.gossip_settings)

    def build_host_plan(self, device: str | None = None, memory_folder: Path | None = None) -> HostSettings:
        """Return the settings that a worker (host) needs to train its clients.

        Parameters
        ----------
        device : `cpu` or `cuda`. The default is the experiment's `device`.
        memory_folder : the folder for the clients' stored vectors. By default they stay in RAM.
        """
        faults = self.scenario.faults
        server = self.scenario.buffered_server
        if faults is not None and server is not None and server.arrivals is None:
            faults = replace(faults, crash=0.0, message_loss=0.0)  # The schedule already leaves these updates out.
        work = replace(self._choose_client_work(), text_plan=self.trainer.kernel_choice.text)
        return HostSettings(
            model=self.scenario.model,
            # A host may have the library although this process lacks it.
            work=work if self.native_library else replace(work, began_on_pytorch=True),
            library=self.native_library and describe_build(),
            mkl_branch=mkl.fix_branch(),
            seed=self.scenario.seed,
            device=device or self.device,
            deterministic=requires_deterministic_gpu_kernels(self.scenario.engine),
            tf32=get_tf32(self.scenario.engine),
            client_state=self.client_state,
            memory_folder=memory_folder,
            client_hooks=tuple(entry.hook for entry in self.hook_list.entries),
            node_type=self._choose_node_type(),
            client_weights=self.population.weights if self.task is None else None,
            custom_training=self.custom_local_training,
            task=self.task,
            evaluation_batch=None if self.task is None else self.evaluator.batch_size,
            personal=self.scenario.personalization,
            faults=None if faults is None else partial(faults.draw_faults, self.scenario.seed),
            buffered=server is not None,
        )

    def estimate_node_training_costs(self) -> dict[int, float]:
        """Estimate the work per round of each node (group of clients), as the expected number of examples processed."""
        clients = np.arange(self.population.num_clients, dtype=np.int64)
        expected = self.process.probabilities
        costs = self.trainer.predict_examples_per_client(clients) * (1.0 if expected is None else expected)
        # Client i is on node i mod num_nodes.
        return dict(enumerate(np.bincount(clients % self.num_nodes, costs, self.num_nodes).tolist()))
