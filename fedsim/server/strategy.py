"""The Flower `Strategy` that wraps any aggregation rule.

`configure_train` calls the rule's `ask`, and `aggregate_train` calls its `step`. The strategy runs on fedsim's back
ends and on Flower's own engine. The rule holds the algorithm. This module assigns clients to nodes, builds the
messages, and adds up the replies in a fixed order (ascending nodes, in float64). `fedsim.server.model_update` applies
the update.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from zlib import adler32

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType
from flwr.serverapp import Grid

from fedsim.backends import flower_records
from fedsim.backends.grid import NodeGrid, RoundWork
from fedsim.core import ClusterLostError, Cohort, Layout, Population, Reply, Rule, Task
from fedsim.core.aggregation_requests import BUFFERS as TRAINED_BUFFERS
from fedsim.core.aggregation_requests import (
    CORRECTION_PREFIX,
    DELTA,
    SumPlan,
    combine_node_replies,
    group_clients_by_node,
    plan_requested_update_sums,
    select_request_for_node,
    sum_statistics_exactly,
)
from fedsim.core.client_hooks import NO_INSTRUCTIONS, OWN_MODEL_OFFSET, ClientInstructions
from fedsim.core.contracts import Ids, LinearSum, Parameters, RuleState, SumRequest, Sums, Vector
from fedsim.core.messages import BUFFERS
from fedsim.core.state_serialization import flatten_state
from fedsim.core.update_coefficients import (
    ClientUpdateCoefficients,
    compute_client_update_coefficients,
    replace_array_in_state,
)
from fedsim.models.lora.factors import AdapterLayout
from fedsim.plugins.errors import PluginError
from fedsim.plugins.extension_point import PluginConfig, copy_value_if_passed_to_plugin
from fedsim.privacy.noise import GaussianSumNoise
from fedsim.server.base import RoundResult, ServerState, ServerStrategy
from fedsim.server.lora import LoraServer
from fedsim.server.model_update import update_model
from fedsim.strategies.lr_rescaling import Rates, compute_lr_ratio, compute_rescaling_factors


@dataclass
class _RoundInProgress:
    invited: Cohort
    plan: SumPlan
    order: ClientInstructions = field(repr=False)
    state: ServerState = field(repr=False)


class RuleStrategy(ServerStrategy):
    """A Flower strategy that runs one of fedsim's aggregation rules, such as FedAvg or FedStale.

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
    layout : the positions of the model's tensors in the flat vector, which some server optimizers need. Buffers come
        after the parameters. The rule does not see the buffers, such as batch norm statistics. They are averaged over
        the participants with the objective weights.
    noise : the privacy noise that the server adds to the rule's sum.
    client_ids : in clustered FL, the ids of the clients in this strategy's cluster, in ascending order.
    server_lr_factor : a factor for the server's learning rate.
    adapters : the model's LoRA adapters, if it has any.
    trains_offline : whether absent clients train too, even if the rule does not ask for it.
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
        noise: GaussianSumNoise | None = None,
        client_ids: Ids | None = None,
        server_lr_factor: float = 1.0,
        adapters: AdapterLayout | None = None,
        trains_offline: bool = False,
    ) -> None:
        self.rule = rule
        self.correction = rule.get_correction()
        self.population = population
        self.participation = participation
        self.num_nodes = num_nodes
        self.has_rounded_memories = has_rounded_memories
        self.measures_variance = measures_variance
        self.stores_updates = rule.stores_updates if stores_updates is None else stores_updates
        self.learning_rates = learning_rates
        self.layout = layout
        self.noise = noise
        self.client_ids = np.arange(population.num_clients) if client_ids is None else client_ids
        self.server_lr_factor = server_lr_factor
        self.trains_offline = trains_offline or rule.trains_offline
        self.num_buffer_values = 0 if layout is None else layout.buffers.size
        self.lora = None if adapters is None else LoraServer(adapters, rule, population.weights, self.client_ids)
        self._round: _RoundInProgress | None = None

    @property
    def _should_average_model_buffers(self) -> bool:
        return self.layout is not None and self.layout.buffers.num_writable_elements > 0

    def initialize_state(self, params: Parameters) -> ServerState:
        """Initialize and return the server's state before round 1, with `params` as the global model."""
        optimizer, trained = (
            self.rule.server_optimizer,
            params[: len(params) - self.num_buffer_values],
        )  # `[:-0]` would be empty.
        self.state = ServerState(
            params.astype(np.float32, copy=False),
            self.rule.start(trained, self.population),
            optimizer.init(trained) if optimizer is not None else None,
            None if self.learning_rates is None else np.zeros(self.population.num_clients, np.int64),
            None if self.correction is None else self.correction.start(trained, self.population),
        )
        return self.state

    def compute_stored_update_lr_scales(self, state: ServerState, round: int) -> Vector | None:
        """Return each client's factor for rescaling its stored update to a round's learning rate; None if unused."""
        if self.learning_rates is None or state.stored_in_round is None:
            return None
        return compute_rescaling_factors(self.learning_rates, state.stored_in_round, round)

    def list_means_of_stored_client_vectors(
        self, state: ServerState, round: int
    ) -> Iterator[tuple[str, Vector, Vector]]:
        """Yield the means of per-client vectors that the server updates incrementally, as (name, mean, weights).

        Examples are FedVARP's mean of the clients' stored updates and SCAFFOLD's mean control variate.
        """
        weights, scale = self.population.weights, self.compute_stored_update_lr_scales(state, round)
        if self.correction is not None:
            for name, mean in self.correction.get_stored_vector_means(state.correction).items():
                yield name, mean, weights
        running_mean = self.rule.get_stored_update_mean(state.rule)
        if running_mean is not None:
            yield DELTA, running_mean, weights if scale is None else weights * scale

    def _rescale_stored_update_mean(self, rates: Rates, state: ServerState, round: int) -> ServerState:
        """Return the server's state with its running mean of the stored updates rescaled to a round's learning rate."""
        if round == 1:  # There are no memories yet.
            return state
        factor, mean = compute_lr_ratio(rates(round), rates(round - 1)), self.rule.get_stored_update_mean(state.rule)
        if factor == 1.0 or mean is None:
            return state
        return replace(state, rule=replace_array_in_state(state.rule, mean, factor * mean))

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Choose a round's participants, and build one training message for each node that holds some of them."""
        if self.state is None:
            self.initialize_state(arrays[flower_records.PARAMS].numpy())
        tasks = self.build_node_training_tasks(server_round)
        model, node_ids = self._build_global_model_array_record(arrays, tasks), sorted(grid.get_node_ids())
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
        """Return the Flower `ArrayRecord` that every node receives in a round.

        It holds the global model, and any other arrays that the strategy sends to all clients.
        """
        assert self._round is not None, "`build_node_training_tasks` starts a round"
        return flower_records.build_model_record(arrays, self._round.order)

    def choose_participants(self, server_round: int, grid: NodeGrid) -> RoundWork:
        """Choose a round's participants and return their training tasks, as Flower messages if nodes are remote."""
        return (
            self.build_node_training_tasks(server_round)
            if grid.has_local_nodes
            else super().choose_participants(server_round, grid)
        )

    def build_node_training_tasks(self, server_round: int) -> dict[int, Task]:
        """Choose a round's participants, and return a training task for each node (group of clients).

        A task says which of the node's clients train, and which weighted sums of their updates the node returns.
        """
        state = self.state
        assert state is not None, "`initialize_state` must be called first"
        if self.learning_rates is not None:
            # This precedes `ask`, because the running mean H and the memories h_i must have the same learning rate.
            state = self._rescale_stored_update_mean(self.learning_rates, state, server_round)
        cohort = self._choose_cohort(server_round)
        requests, scale = (
            self._build_sum_requests(state, cohort),
            self.compute_stored_update_lr_scales(state, server_round),
        )
        if scale is not None:
            requests = {
                name: request.rescale_stored_updates(scale, cohort.clients) for name, request in requests.items()
            }
        sum_plan = plan_requested_update_sums(
            requests, len(cohort), rounds_stored=self.has_rounded_memories, needs_cohort_sum=self.measures_variance
        )
        if self._should_average_model_buffers:
            mean = LinearSum(self.population.weights[cohort.clients], of=TRAINED_BUFFERS)
            sum_plan = replace(sum_plan, requests={**sum_plan.requests, BUFFERS: mean})
        order = self.build_client_instructions(state, cohort)
        if self.lora is not None:
            sum_plan = replace(
                sum_plan, requests={**sum_plan.requests, **self.lora.request_individual_client_updates()}
            )
            order = order.merge(self.lora.build_instructions(cohort, scale))
        everywhere = sum_plan.needs_reply_from_every_node
        if order is not NO_INSTRUCTIONS:
            # Round to float32 here too, so that local and remote nodes compute the same result.
            order = order.to_float32()
        self._round = _RoundInProgress(cohort, sum_plan, order, state)
        tasks = {}
        clients = self.client_ids[cohort.clients]
        receivers = self._find_clients_receiving_model(state, server_round)
        offline = (
            self._group_clients_by_node(np.setdiff1d(self.client_ids, clients, assume_unique=True))
            if self.trains_offline
            else {}
        )
        for node, positions in group_clients_by_node(
            clients, self.num_nodes, include_empty=everywhere or bool(receivers or offline)
        ):
            if not (len(positions) or everywhere or node in receivers or node in offline):
                continue
            # These are indices into this strategy's population, not client ids of the run.
            node_clients = np.flatnonzero(self.client_ids % self.num_nodes == node) if everywhere else None
            tasks[node] = Task(
                round=server_round,
                params=state.params,
                clients=clients[positions],
                sums={
                    name: request.select_clients(positions)
                    if node_clients is None
                    else select_request_for_node(request, positions, node_clients)
                    for name, request in sum_plan.requests.items()
                },
                store_updates=self.stores_updates,
                instructions=order if order is NO_INSTRUCTIONS else order.select_clients(positions),
                all_clients=None if node_clients is None else self.client_ids[node_clients],
                receivers=receivers.get(node),
                offline=offline.get(node),
            )
        return tasks

    def _find_clients_receiving_model(self, state: ServerState, round: int) -> dict[int, Ids]:
        """Return the clients that receive the global model before a round, grouped by node.

        This applies only to strategies in which clients keep their own local model between rounds.
        """
        if not self.rule.has_client_models:
            return {}
        return self._group_clients_by_node(self.client_ids[self.rule.select_model_receivers(state.rule, round)])

    def _group_clients_by_node(self, clients: Ids) -> dict[int, Ids]:
        return {node: clients[positions] for node, positions in group_clients_by_node(clients, self.num_nodes)}

    def _choose_cohort(self, round: int) -> Cohort:
        """Return the clients that are asked to send an update in a round."""
        return Cohort(round, self.participation(round))

    def _build_cohort_from_replies(self, invited: Cohort, replies: Sequence[Reply]) -> Cohort:
        """Return the clients whose updates arrived in a round, with their summed statistics such as the loss."""
        clients = np.sort(np.concatenate([reply.clients for reply in replies] or [np.zeros(0, np.int64)]))
        indices = np.searchsorted(self.client_ids, clients)  # From the run's ids to indices into this population.
        return Cohort(invited.round, indices, sum_statistics_exactly(reply.statistics for reply in replies))

    def _add_server_terms_to_update_sums(self, sums: Sums, invited: Cohort, replies: Sequence[Reply]) -> Sums:
        """Add the server's differential privacy noise, if any, to the weighted sums of client updates."""
        return sums if self.noise is None else self.noise.add_noise(sums, invited.round)

    def _build_sum_requests(self, state: ServerState, cohort: Cohort) -> dict[str, SumRequest]:
        """Return the weighted sums of client updates or other client vectors that the nodes must compute, by name.

        They are requested by the aggregation rule and by its client drift correction, such as SCAFFOLD.
        """
        requests = dict(self.rule.ask(state.rule, cohort))
        if self.correction is not None:
            requests |= {
                CORRECTION_PREFIX + name: request
                for name, request in self.correction.ask(state.correction, cohort).items()
            }
        return requests

    def build_client_instructions(self, state: ServerState, cohort: Cohort) -> ClientInstructions:
        """Return the data that the aggregation rule and its drift correction send to the clients with the model."""
        instructions = self.rule.build_instructions(state.rule, cohort)
        return (
            instructions
            if self.correction is None
            else instructions.merge(self.correction.build_instructions(state.correction, cohort))
        )

    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Add up the nodes' replies in a fixed order, apply the aggregation rule, and update the global model."""
        current = self._round
        assert current is not None
        assert current.invited.round == server_round, "`step` must follow `choose_participants` of the same round"
        # Replies arrive in any order, and floating-point sums depend on the order.
        received = sorted(_decode_replies(replies), key=lambda reply: reply.node)
        cohort = self._build_cohort_from_replies(current.invited, received)
        size = len(current.state.params) - self.num_buffer_values
        sums = combine_node_replies(
            [reply.sums for reply in received], current.plan.requests, size, self.num_buffer_values
        )
        raw_sums, correction_sums = current.plan.split_rule_and_correction_sums(sums)
        rule_sums = self._add_server_terms_to_update_sums(raw_sums, current.invited, received)
        rule_state, update = _run_checked_rule_step(self.rule, current.state.rule, cohort, rule_sums, size)
        state, update = self._apply_drift_correction(
            _record_when_updates_were_stored(current.state, cohort), cohort, correction_sums, update
        )
        update = update if self.lora is None else self.lora.zero_frozen_factor_update(update, server_round)
        averaged = replace(self._average_model_buffers(state, cohort, sums), rule=rule_state)
        rate = self.server_lr_factor * self.rule.get_server_lr(server_round)
        self.state = update_model(averaged, update, self.rule, rate, server_round, self.layout)
        coefficients, adapters = self._compute_client_coefficients(current.state, cohort), None
        if self.lora is not None:
            self.state, adapters = self.lora.correct_model_after_aggregation(
                current.state, self.state, cohort, sums, coefficients, rate
            )
        proportional = current.plan.cohort_sum
        return RoundResult(
            invited=current.invited,
            cohort=cohort,
            previous_rule_state=current.state.rule,
            update=update,
            cohort_sum=sums[proportional[0]] * proportional[1] if proportional else None,
            replies=tuple(received),
            failures=tuple(failure for reply in received for failure in reply.failures),
            coefficients=coefficients,
            diagnostics=self.rule.build_diagnostics(current.state.rule, cohort),
            extra_bytes=_count_extra_traffic_bytes(
                current.order, current.plan, size, self._count_frozen_lora_parameters(server_round)
            ),
            lora_error=adapters,
        )

    def predict_extra_traffic_bytes(self, round: int, state: ServerState | None = None) -> tuple[int, int] | None:
        """Predict the bytes that each client downloads and uploads in a round besides the model and its update."""
        state = state or self.state
        assert state is not None, "`initialize_state` must be called first"
        one_client = Cohort(round, np.zeros(1, np.int64))  # The size is the same for every client.
        sum_plan = plan_requested_update_sums(
            self._build_sum_requests(state, one_client),
            1,
            rounds_stored=self.has_rounded_memories,
            needs_cohort_sum=self.measures_variance,
        )
        size = len(state.params) - self.num_buffer_values
        return _count_extra_traffic_bytes(
            self.build_client_instructions(state, one_client), sum_plan, size, self._count_frozen_lora_parameters(round)
        )

    def _count_frozen_lora_parameters(self, round: int) -> int:
        return 0 if self.lora is None else self.lora.count_frozen_parameters(round)

    def _apply_drift_correction(
        self, state: ServerState, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[ServerState, Vector | None]:
        """Let the client drift correction, if there is one, update its state and change the aggregated update."""
        if self.correction is None:
            return state, update
        after, update = self.correction.step(
            state.correction, cohort, *copy_value_if_passed_to_plugin(self.correction, (sums, update))
        )
        return replace(state, correction=after), update

    def _average_model_buffers(self, state: ServerState, cohort: Cohort, sums: Sums) -> ServerState:
        """Set the global model's buffers, such as batch norm statistics, to their weighted mean over the participants.

        In a round without participants, the buffers stay unchanged.
        """
        total_weight = float(self.population.weights[cohort.clients].sum())
        if self.layout is None or not self._should_average_model_buffers or total_weight == 0.0:
            return state
        params = state.params.copy()
        first, writable = self.layout.size, self.layout.buffers.num_writable_elements
        params[first : first + writable] = sums[BUFFERS][:writable] / total_weight
        return replace(state, params=params)

    def _compute_client_coefficients(self, before: ServerState, cohort: Cohort) -> ClientUpdateCoefficients | None:
        """Return the weight of each client's new and stored update in the server's update of a round.

        Return None if the aggregation rule is not linear in the clients' updates.
        """
        if not self.rule.linear or (self.correction is not None and not self.correction.linear):
            return None
        try:
            coefficients = compute_client_update_coefficients(self.rule, before.rule, cohort, self.population.weights)
        except PluginError as error:
            advice = (
                "fedsim called the rule with unit vectors to find its coefficients. If the rule is not linear (for "
                "example, it uses a norm or momentum), set linear = False"
            )
            raise PluginError(f"{error}; {advice}", error.details) from error
        return (
            coefficients
            if self.learning_rates is None
            else coefficients.rescale_stored_updates(self.compute_stored_update_lr_scales(before, cohort.round))
        )


def _count_extra_traffic_bytes(
    order: ClientInstructions, sum_plan: SumPlan, size: int, paused: int = 0
) -> tuple[int, int] | None:
    """Return the bytes that a client downloads and uploads in a round besides the model and its update.

    For example, SCAFFOLD also exchanges control variates. Return None for a round without communication.

    Parameters
    ----------
    size : the number of the model's float32 parameters.
    paused : the number of LoRA parameters that are frozen in this round. They are left out of the upload, so the
        number of extra uploaded bytes can be negative.
    """
    shared = len(order.shared.keys() - {OWN_MODEL_OFFSET})
    return (
        None
        if order.skips_communication
        else (4 * size * shared, 4 * ((size - paused) * sum_plan.num_uploaded_vectors - size))
    )


def _run_checked_rule_step(
    rule: Rule, state: RuleState, cohort: Cohort, sums: Sums, size: int
) -> tuple[RuleState, Vector | None]:
    """Call an aggregation rule's `step`, and return the rule's new state and its update of the global model.

    Raise PluginError if a custom rule returns an update of the wrong shape, or modifies its old state in place. fedsim
    still needs the old state to compute the clients' aggregation weights and the update's bias and variance.
    """
    if not isinstance(rule, PluginConfig):
        return rule.step(state, cohort, sums)
    before, where = _compute_rule_state_checksums(state), f"{rule.plugin_ref.text}: {rule.plugin_ref.location}: step"
    after, update = rule.step(state, cohort, copy_value_if_passed_to_plugin(rule, sums))
    if _compute_rule_state_checksums(state) != before:
        raise PluginError(f"{where} changed the state of the aggregation rule in place; return a new state instead")
    if update is not None and np.shape(update) != (size,):
        raise PluginError(f"{where}: the update must be of shape ({size},) or None, got shape {np.shape(update)}")
    return after, update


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


def _record_when_updates_were_stored(state: ServerState, cohort: Cohort) -> ServerState:
    """Return the server's state, updated to show that each participant stored its update in the current round.

    The server tracks this only if it must rescale stored updates when the learning rate changes.
    """
    if state.stored_in_round is None:
        return state
    stored_in_round = state.stored_in_round.copy()
    stored_in_round[cohort.clients] = cohort.round
    return replace(state, stored_in_round=stored_in_round)


def _decode_replies(replies: Iterable[Message | Reply]) -> list[Reply]:
    received = []
    for message in replies:
        if isinstance(message, Reply):  # From a node in this process.
            received.append(message)
            continue
        if message.has_error():
            raise ClusterLostError(f"node {message.metadata.src_node_id} replied with an error: {message.error.reason}")
        received.append(flower_records.decode_reply(message.content))
    return received
