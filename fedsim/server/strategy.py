"""The Flower `Strategy` that wraps any aggregation rule.

`configure_train` calls the rule's `ask`, and `aggregate_train` calls its `step`. The strategy runs on fedsim's back
ends and on Flower's own engine. The rule holds the algorithm. This module assigns clients to nodes, builds the
messages, and adds up the replies in a fixed order (ascending nodes, in float64). `fedsim.server.model_update` applies
the update. Everything else that happens on the server is one of the steps of `fedsim.server.steps`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from zlib import adler32

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType
from flwr.serverapp import Grid

from fedsim.backends import flower_records
from fedsim.backends.grid import NodeGrid, RoundWork
from fedsim.core import ClusterLostError, Cohort, Layout, Population, Reply, Rule, Task
from fedsim.core.aggregation_requests import (
    CORRECTION_PREFIX,
    DELTA,
    LinearSum,
    NodeRequest,
    Shapes,
    SumPlan,
    combine_node_replies,
    group_clients_by_node,
    plan_requested_update_sums,
    select_request_for_node,
    sum_statistics_exactly,
)
from fedsim.core.client_hooks import MAX_STEPS, NO_INSTRUCTIONS, ClientInstructions
from fedsim.core.contracts import Ids, Parameters, RuleState, SumRequest, Sums, Vector
from fedsim.core.server_context import ModelRunner, ServerContext
from fedsim.core.state_serialization import flatten_state
from fedsim.core.sum_memory import allocating_sums
from fedsim.core.update_coefficients import ClientUpdateCoefficients, compute_client_update_coefficients
from fedsim.core.vector_pool import VectorPool
from fedsim.participation.message_account import RoundMessages, describe_messages, needs_update_upload
from fedsim.plugins.errors import PluginError
from fedsim.plugins.extension_point import PluginConfig, copy_value_if_passed_to_plugin
from fedsim.plugins.randomness import seeding_global_generators
from fedsim.server.arriving_clients import admit_clients_on_arrival
from fedsim.server.base import RoundResult, ServerState, ServerStrategy
from fedsim.server.held_out_clients import expand_to_all_clients, hide_held_out_clients
from fedsim.server.lr_rescaling import RescaleStoredUpdates
from fedsim.server.model_buffers import AverageBuffers
from fedsim.server.model_update import update_model
from fedsim.server.steps import AggregationStep, ServerRound
from fedsim.server.stored_rows import ReadStoredRows
from fedsim.strategies.lr_rescaling import Rates

if TYPE_CHECKING:
    from fedsim.clients.device_arrays import TrainingDevice


class RuleStrategy(ServerStrategy):
    """A Flower strategy that runs an aggregation rule, and the steps around it.

    Parameters
    ----------
    rule : the aggregation rule.
    population : the N clients, with their objective weights and, if known, their participation probabilities.
    participation : maps a round to the ids of its participants, in ascending order.
    num_nodes : the number of nodes. Client i is on node i mod num_nodes.
    has_rounded_memories : whether the clients' stored updates have less precision than float32.
    measures_variance : whether to also request the unweighted sum of the updates, for the `update_variance` metric.
    stores_updates : whether clients store their last update. By default they do so only if the rule needs it. Set it
        to True to measure bias and variance, which needs stored updates under any rule.
    learning_rates : the learning rate by round, if stored updates must be rescaled to the current learning rate.
    layout : the positions of the model's tensors in the flat vector. Buffers come after the parameters.
    steps : further steps around the rule, in order.
    runner : runs the model for the rule's `ServerContext`.
    client_ids : in clustered FL, the ids of the clients in this strategy's cluster, in ascending order.
    server_lr_factor : a factor for the server's learning rate.
    trains_offline : whether absent clients train too, even if the rule does not ask for it.
    upload_shapes : the shapes of the further arrays that hooks send.
    limit_steps : maps a round and client ids to the steps for which they have time, or to None for all steps.
    limit_absent_steps : the same for clients that train while they are absent. Those with 0 steps do not train.
    """

    def __init__(
        self,
        rule: Rule,
        population: Population,
        participation: Callable[[int], Ids],
        num_nodes: int,
        *,
        has_rounded_memories: bool = False,
        measures_variance: bool = True,
        stores_updates: bool | None = None,
        learning_rates: Rates | None = None,
        layout: Layout | None = None,
        steps: Sequence[AggregationStep] = (),
        runner: ModelRunner | None = None,
        client_ids: Ids | None = None,
        server_lr_factor: float = 1.0,
        trains_offline: bool = False,
        upload_shapes: Shapes | None = None,
        limit_steps: Callable[[int, Ids], Ids | None] | None = None,
        limit_absent_steps: Callable[[int, Ids], Ids] | None = None,
    ) -> None:
        self._limit_steps = limit_steps
        self._limit_absent_steps = limit_absent_steps
        self.upload_shapes = upload_shapes
        self.rule = hide_held_out_clients(admit_clients_on_arrival(rule, population), population)
        self.correction = self.rule.get_correction()
        self.population = population
        self.participation = participation
        self.num_nodes = num_nodes
        self.has_rounded_memories = has_rounded_memories
        self.measures_variance = measures_variance
        self.stores_updates = rule.stores_updates if stores_updates is None else stores_updates
        self.learning_rates = learning_rates
        self.layout = layout
        self.runner = runner
        self.client_ids = np.arange(population.num_clients) if client_ids is None else client_ids
        self.server_lr_factor = server_lr_factor
        self.trains_offline = trains_offline or rule.trains_offline
        self.num_buffer_values = 0 if layout is None else layout.buffers.size
        rescaling = () if learning_rates is None else (RescaleStoredUpdates(learning_rates),)
        reading = (ReadStoredRows(self._call_nodes, num_nodes),) if rule.stores_updates else ()
        self.steps = (*rescaling, *reading, AverageBuffers(), *steps)
        self.gpu: TrainingDevice | None = None
        """Where the model and the sums are, if not on the host. A state's vectors are computed there too."""
        self._grid: Grid | None = None
        self._round: ServerRound | None = None
        self._pool = VectorPool()
        self._plan: SumPlan | None = None

    def _call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        assert isinstance(self._grid, NodeGrid), "only fedsim's engines can read the stored updates of all clients"
        return self._grid.call_nodes(method, arguments)

    def _remember_grid(self, grid: Grid) -> None:
        # A strategy without stored updates may be sent to a worker, and a grid cannot be.
        self._grid = grid if self.stores_updates else None

    def initialize_state(self, params: Parameters) -> ServerState:
        """Initialize and return the server's state before round 1, with `params` as the global model."""
        optimizer = self.rule.server_optimizer
        trained = params[: len(params) - self.num_buffer_values]
        population = replace(self.population, layout=self.layout)
        state = ServerState(
            params.astype(np.float32, copy=False),
            self.rule.start(trained, population),
            None if optimizer is None else optimizer.init(trained),
            correction=None if self.correction is None else self.correction.start(trained, population),
        )
        for step in self.steps:
            state = step.start(state, self.population)
        self.state = state
        return state

    def compute_stored_update_lr_scales(self, state: ServerState, round: int) -> Vector | None:
        """Return the factors (N,) with which the stored updates count in a round, or None for 1."""
        scales = [scale for step in self.steps if (scale := step.scale_stored_updates(state, round)) is not None]
        return np.prod(scales, axis=0) if scales else None

    def list_means_of_stored_client_vectors(
        self, state: ServerState, round: int
    ) -> Iterator[tuple[str, Vector, Vector]]:
        """Yield the running means of the rule and its correction, as (name, mean, weights)."""
        weights = self.population.weights
        scale = self.compute_stored_update_lr_scales(state, round)
        if self.correction is not None:
            for name, mean in self.correction.get_stored_vector_means(state.correction).items():
                yield name, mean, weights
        running_mean = self.rule.get_stored_update_mean(state.rule)
        if running_mean is not None:
            yield DELTA, running_mean, weights if scale is None else weights * scale

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Choose a round's participants, and build one training message for each node that holds some of them."""
        self._remember_grid(grid)
        if self.state is None:
            self.initialize_state(arrays[flower_records.PARAMS].numpy())
        tasks = self.build_node_training_tasks(server_round)
        model = self._build_global_model_array_record(arrays, tasks)
        node_ids = sorted(grid.get_node_ids())
        return [
            Message(
                flower_records.encode_task(task, model),
                dst_node_id=node_ids[node],
                message_type=MessageType.TRAIN,
                group_id=str(server_round),
            )
            for node, task in tasks.items()
        ]

    def _build_global_model_array_record(self, arrays: ArrayRecord, tasks: Mapping[int, Task]) -> ArrayRecord:
        """Return what every node receives: the model, and the arrays that all clients get with it."""
        assert self._round is not None, "`build_node_training_tasks` starts a round"
        return flower_records.build_model_record(arrays, self._round.instructions)

    def choose_participants(self, server_round: int, grid: NodeGrid) -> RoundWork:
        """Choose a round's participants and return their tasks. Only Flower's own engine needs them as messages."""
        self._remember_grid(grid)
        if not grid.has_local_nodes:
            return super().choose_participants(server_round, grid)
        tasks = self.build_node_training_tasks(server_round)
        if not (tasks and self.gpu) or grid.is_in_process:
            return tasks
        params = np.asarray(next(iter(tasks.values())).params)
        return {node: replace(task, params=params) for node, task in tasks.items()}

    def build_node_training_tasks(self, server_round: int) -> dict[int, Task]:
        """Choose a round's participants, and return each node's task: who trains, and which sums to return."""
        state = self.state
        assert state is not None, "`initialize_state` must be called first"
        if self.gpu is not None:
            self.state = state = replace(state, params=self.gpu.move_array(state.params))
        cohort = self._add_context(state, self._choose_cohort(server_round))
        rate = self.server_lr_factor * self.rule.get_server_lr(server_round)
        round = ServerRound(
            server_round, self.rule, self.population, self.client_ids, self.layout, state, state, cohort, cohort, rate
        )
        for step in self.steps:
            step.before_ask(round)
        round.before = round.state
        round.requests = self._build_sum_requests(round.state, cohort)
        round.instructions = self.build_client_instructions(round.state, cohort)
        for step in self.steps:
            step.after_ask(round)
        if round.instructions is not NO_INSTRUCTIONS:
            # Round to float32 here too, so that local and remote nodes compute the same result.
            round.instructions = round.instructions.to_float32()
        plan = plan_requested_update_sums(
            round.requests,
            len(cohort),
            rounds_stored=self.has_rounded_memories,
            needs_cohort_sum=self.measures_variance,
        )
        if round.step_requests:
            plan = replace(plan, requests={**plan.requests, **round.step_requests})
        self._round = round
        self._plan = plan
        return self._split_into_tasks(round, plan)

    def _split_into_tasks(self, round: ServerRound, sum_plan: SumPlan) -> dict[int, Task]:
        order = round.instructions
        everywhere = sum_plan.needs_reply_from_every_node
        tasks = {}
        clients = self.client_ids[round.invited.clients]
        receivers = self._find_clients_receiving_model(round.state, round.number)
        offline, offline_steps = self._plan_absent_training(round.number, clients) if self.trains_offline else ({}, {})
        for node, positions in group_clients_by_node(
            clients, self.num_nodes, include_empty=everywhere or bool(receivers or offline)
        ):
            if not (len(positions) or everywhere or node in receivers or node in offline):
                continue
            # These are indices into this strategy's population, not client ids of the run.
            node_clients = np.flatnonzero(self.client_ids % self.num_nodes == node) if everywhere else None
            tasks[node] = Task(
                round=round.number,
                params=round.state.params,
                clients=clients[positions],
                sums={
                    name: request.select_clients(positions)
                    if node_clients is None
                    else select_request_for_node(request, positions, node_clients)
                    for name, request in sum_plan.requests.items()
                },
                # Without communication, only a rule's running mean follows the updates, not a codec's reference.
                store_updates=self.stores_updates and (self.rule.stores_updates or not order.skips_communication),
                instructions=order if order is NO_INSTRUCTIONS else order.select_clients(positions),
                all_clients=None if node_clients is None else self.client_ids[node_clients],
                receivers=receivers.get(node),
                offline=offline.get(node),
                offline_steps=offline_steps.get(node),
            )
        return tasks

    def _plan_absent_training(self, round: int, invited: Ids) -> tuple[dict[int, Ids], dict[int, Ids]]:
        """Return, by node, the absent clients that train and, with partial work, their steps."""
        absent = np.setdiff1d(self.client_ids[self.population.training_clients], invited)
        if self._limit_absent_steps is None:
            return self._group_clients_by_node(absent), {}
        steps = self._limit_absent_steps(round, absent)
        by_node = self._group_clients_by_node(absent[steps > 0])
        return by_node, {node: steps[absent.searchsorted(clients)] for node, clients in by_node.items()}

    def _find_clients_receiving_model(self, state: ServerState, round: int) -> dict[int, Ids]:
        """Return, by node, the clients that replace their own model with the global one before a round."""
        if not self.rule.has_client_models:
            return {}
        return self._group_clients_by_node(self.client_ids[self.rule.select_model_receivers(state.rule, round)])

    def _group_clients_by_node(self, clients: Ids) -> dict[int, Ids]:
        return {node: clients[positions] for node, positions in group_clients_by_node(clients, self.num_nodes)}

    def _choose_cohort(self, round: int) -> Cohort:
        """Return the clients that are asked to send an update in a round."""
        clients = self.participation(round)
        steps = None if self._limit_steps is None else self._limit_steps(round, self.client_ids[clients])
        return Cohort(round, clients, steps=steps)

    def _build_cohort_from_replies(self, invited: Cohort, replies: Sequence[Reply]) -> Cohort:
        """Return the clients whose updates arrived in a round, with their summed statistics such as the loss."""
        clients = np.sort(np.concatenate([reply.clients for reply in replies] or [np.zeros(0, np.int64)]))
        indices = np.searchsorted(self.client_ids, clients)  # From the run's ids to indices into this population.
        steps = None if invited.steps is None else invited.steps[invited.clients.searchsorted(indices)]
        return Cohort(
            invited.round, indices, sum_statistics_exactly(reply.statistics for reply in replies), steps=steps
        )

    def _add_server_terms_to_update_sums(self, sums: Sums, invited: Cohort, replies: Sequence[Reply]) -> Sums:
        """Add the sums that the server computes itself. A synchronous server has none."""
        return sums

    def _add_context(self, state: ServerState, cohort: Cohort) -> Cohort:
        """Return the cohort with the `ServerContext` of this state, unless it has it already."""
        if cohort.server.model is state.params:
            return cohort
        layout = self.layout or Layout(("params",), (state.params.shape,))
        # Clusters have no client in common.
        stream = int(self.client_ids[0]) if len(self.client_ids) else 0
        ids = self.client_ids if self.population.held_out is None else self.client_ids[self.population.training_clients]
        server = ServerContext(cohort.round, self.population.seed, layout, state.params, self.runner, stream, ids)
        return replace(cohort, server=server, draw=self.draw)

    def _build_sum_requests(self, state: ServerState, cohort: Cohort) -> dict[str, SumRequest]:
        """Return the requests of the rule and of its correction."""
        cohort = self._add_context(state, cohort)
        requests = dict(self.rule.ask(state.rule, cohort))
        if self.correction is not None:
            requests |= {
                CORRECTION_PREFIX + name: request
                for name, request in self.correction.ask(state.correction, cohort).items()
            }
        return requests

    def build_client_instructions(self, state: ServerState, cohort: Cohort) -> ClientInstructions:
        """Return the data that the aggregation rule and its drift correction send to the clients with the model."""
        cohort = self._add_context(state, cohort)
        instructions = self.rule.build_instructions(state.rule, cohort)
        if cohort.steps is not None:
            instructions = instructions.merge(ClientInstructions(per_client={MAX_STEPS: cohort.steps.astype(float)}))
        return (
            instructions
            if self.correction is None
            else instructions.merge(self.correction.build_instructions(state.correction, cohort))
        )

    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Add up the nodes' replies in a fixed order, apply the aggregation rule, and update the global model."""
        round = self._round
        plan = self._plan
        assert round is not None
        assert plan is not None
        assert round.number == server_round, "`step` must follow `choose_participants` of the same round"
        # Replies arrive in any order, and floating-point sums depend on the order.
        received = sorted(decode_replies(replies), key=lambda reply: reply.node)
        cohort = self._add_context(round.before, self._build_cohort_from_replies(round.invited, received))
        round = replace(round, cohort=cohort, reports={})
        size = len(round.state.params) - self.num_buffer_values
        with allocating_sums(self._pool.take):
            sums = combine_node_replies(
                [reply.sums for reply in received], plan.requests, size, self.num_buffer_values, self.upload_shapes
            )
        if self.gpu is not None:
            linear = (name for name in sums if isinstance(plan.requests[name], LinearSum))
            sums = {**sums, **{name: self.gpu.move_array(sums[name]) for name in linear}}
        rule_sums, correction_sums = plan.split_rule_and_correction_sums(sums)
        round.sums = self._add_server_terms_to_update_sums(rule_sums, round.invited, received)
        round.exact_sums = round.sums
        round.step_sums = {name: sums[name] for name in round.step_requests}
        for step in self.steps:
            step.before_rule(round)
        metrics = self._run_rule(round, correction_sums, size)
        for step in self.steps:
            step.after_rule(round)
        if round.update is not None and self.gpu is not None:
            round.update = self.gpu.move_array(round.update)
        is_plugin = isinstance(self.rule.server_optimizer, PluginConfig)
        with seeding_global_generators(self.population.seed, server_round) if is_plugin else nullcontext():
            round.state = update_model(round.state, round.update, self.rule, round.rate, server_round, self.layout)
        for step in self.steps:
            step.after_update(round)
        self.state = round.state
        diagnostics = self.rule.build_diagnostics(round.before.rule, round.cohort)
        if metrics:
            diagnostics = replace(diagnostics, values={**diagnostics.values, **metrics})
        return RoundResult(
            invited=round.invited,
            cohort=round.cohort,
            previous_rule_state=round.before.rule,
            update=round.update,
            cohort_sum=sums[plan.cohort_sum[0]] if plan.cohort_sum else None,
            cohort_factor=plan.cohort_sum[1] if plan.cohort_sum else 1.0,
            replies=tuple(received),
            failures=tuple(failure for reply in received for failure in reply.failures),
            coefficients=round.coefficients,
            diagnostics=diagnostics,
            messages=self._describe_messages(round.invited, round.instructions, round.requests, round.step_requests),
            reports=round.reports,
        )

    def _run_rule(self, round: ServerRound, correction_sums: Sums, size: int) -> dict[str, float]:
        """Call `step` of the rule and of its correction, and return the metrics that they report."""
        result = _run_checked_rule_step(self.rule, round.before.rule, round.cohort, round.sums, size)
        state, round.update = result
        round.state = replace(round.state, rule=state)
        metrics = dict(getattr(result, "metrics", {}))
        weights = getattr(result, "weights", None)
        if self.correction is not None:
            sums, update = copy_value_if_passed_to_plugin(self.correction, (correction_sums, round.update))
            result = self.correction.step(round.state.correction, round.cohort, sums, update)
            state, round.update = result
            round.state = replace(round.state, correction=state)
            metrics |= getattr(result, "metrics", {})
        round.coefficients = self._compute_client_coefficients(round.before, round.cohort)
        if weights is not None:
            fresh, stale = weights
            stale = None if stale is None else expand_to_all_clients(stale, self.population)
            round.coefficients = ClientUpdateCoefficients(fresh, stale)
        return metrics

    def predict_messages(self, round: int, clients: Ids, state: ServerState | None = None) -> RoundMessages | None:
        """Return what the server would exchange with each of these clients, or None without communication."""
        state = state or self.state
        assert state is not None, "`initialize_state` must be called first"
        cohort = Cohort(round, clients)
        requests = self._build_sum_requests(state, cohort)
        return self._describe_messages(cohort, self.build_client_instructions(state, cohort), requests, {})

    def _describe_messages(
        self,
        invited: Cohort,
        instructions: ClientInstructions,
        requests: Mapping[str, SumRequest],
        step_requests: Mapping[str, NodeRequest],
    ) -> RoundMessages | None:
        masks = [mask for step in self.steps if (mask := step.mask_unsent_parameters(invited.round)) is not None]
        paused = np.logical_or.reduce(masks) if masks else None
        # If every client is late, a rule may request nothing, although they have sent their updates.
        is_unknown = not requests and not len(invited)
        needs_update = self.rule.stores_updates or is_unknown or any(map(needs_update_upload, requests.values()))
        return describe_messages(
            instructions, (*requests.values(), *step_requests.values()), paused, sends_update=needs_update
        )

    def _compute_client_coefficients(self, before: ServerState, cohort: Cohort) -> ClientUpdateCoefficients | None:
        """Return the weights of the new and stored updates in the rule's update, or None if it is not linear."""
        if not self.rule.linear or (self.correction is not None and not self.correction.linear):
            return None
        try:
            return compute_client_update_coefficients(self.rule, before.rule, cohort, self.population.weights)
        except PluginError as error:
            advice = (
                "fedsim called the rule with unit vectors to find its coefficients. If the rule is not linear (for "
                "example, it uses a norm or momentum), set linear = False"
            )
            raise PluginError(f"{error}; {advice}", error.details) from error


def _run_checked_rule_step(
    rule: Rule, state: RuleState, cohort: Cohort, sums: Sums, size: int
) -> tuple[RuleState, Vector | None]:
    """Call an aggregation rule's `step`, and return the rule's new state and its update of the global model.

    Raise PluginError if a custom rule returns an update of the wrong shape, or modifies its old state in place. fedsim
    still needs the old state to compute the clients' aggregation weights and the update's bias and variance.
    """
    if not isinstance(rule, PluginConfig):
        return rule.step(state, cohort, sums)
    before = _compute_rule_state_checksums(state)
    where = f"{rule.plugin_ref.text}: {rule.plugin_ref.location}: step"
    result = rule.step(state, cohort, copy_value_if_passed_to_plugin(rule, sums))
    update = result[1]
    if _compute_rule_state_checksums(state) != before:
        raise PluginError(f"{where} changed the state of the aggregation rule in place; return a new state instead")
    if update is not None and np.shape(update) != (size,):
        raise PluginError(f"{where}: the update must be of shape ({size},) or None, got shape {np.shape(update)}")
    return result


def _compute_rule_state_checksums(state: RuleState) -> dict[str, tuple[Any, ...]]:
    """Return a checksum of each array and number in an aggregation rule's state, to detect in-place changes.

    The checksums are keyed by name. The result is empty if NumPy cannot read the values.
    """
    try:
        flat = {
            name: (array.shape, np.ascontiguousarray(array).reshape(-1)) for name, array in flatten_state(state).items()
        }
        return {name: (shape, adler32(row.view(np.uint8).data)) for name, (shape, row) in flat.items()}
    except (TypeError, ValueError, RuntimeError):  # Tensors with other dtypes, or that require grad.
        return {}


def decode_replies(replies: Iterable[Message | Reply]) -> list[Reply]:
    """Return the nodes' replies, of which some may be Flower messages."""
    received = []
    for message in replies:
        if isinstance(message, Reply):  # From a node in this process.
            received.append(message)
            continue
        if message.has_error():
            raise ClusterLostError(f"node {message.metadata.src_node_id} replied with an error: {message.error.reason}")
        received.append(flower_records.decode_reply(message.content))
    return received
