"""The rounds of a deployment: ask the sampled clients to train, and run the rule on those that delivered.

The rule is asked only once the replies are in. A failed node is therefore exactly an absent client, and a simulation of
the recorded cohorts takes the same steps.
"""

from __future__ import annotations

import random
import time
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from logging import ERROR, INFO, WARNING
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord, RecordDict
from flwr.common import log
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from fedsim.backends.grid import FIRST_NODE_ID, FlowerGridWithFixedNodes
from fedsim.core import Failure, LocalTrainingConfig, Population, ScenarioError
from fedsim.core.addresses import hide_address_password
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.strategy_traits import read_traits
from fedsim.flower.deployment import ClientFiles, Deployment, Saving, lock_folder
from fedsim.flower.exchange import Exchange, compute_ttl
from fedsim.flower.flat_model import FlatModel
from fedsim.flower.mod import ANYONE, PARTITION_KEY, RECORD
from fedsim.flower.older_api import OlderApi, OlderOptions
from fedsim.flower.older_messages import MISSING_RECORD, pack_for_older_client, unpack_reply
from fedsim.flower.replies import (
    CLIENT_ID_KEY,
    NUM_EXAMPLES_KEY,
    ClientUpdate,
    InvalidReplyError,
    average_metrics,
    read_identity,
    read_metrics,
)
from fedsim.flower.reporting import Reporter
from fedsim.flower.roster import USE_MOD, Roster
from fedsim.flower.sampling import Sampler
from fedsim.flower.wrappers import NoiseWrapper, find_callers
from fedsim.metrics.measured.learning import LATEST
from fedsim.participation.client_selection import count_fraction
from fedsim.scenario.serialization import map_addresses
from fedsim.server.base import RoundResult, ServerState
from fedsim.server.model_average import move_average
from fedsim.system.terminal import escape_control_characters

CONNECTION_WAIT_S = 3.0
"""Before its first round, the server stops waiting for more nodes when none has connected for this many seconds."""
POLL_INTERVAL_S = 0.1
CLIENT_KEYS = ("lr", "lr_decay", "schedule", "train_config")
"""The keys under `client` that a server can send."""
_OR_OLDER = "call it, or give `num_rounds` under Flower's older API, or remove"
EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]


class DeployedStrategy(Strategy):
    """What aggregation rules and gossip share in a ServerApp: nodes, messages, evaluation and saving."""

    rule: Any
    state: ServerState | None = None
    _max_further_requests = 1
    _model: FlatModel
    _stored: ClientFiles
    _exchange: Exchange
    _cohort: Ids
    _deployment_type: type[Deployment] = Deployment

    def __init__(
        self,
        rule: Any,
        population: Population,
        sampler: Sampler,
        evaluation: FedAvg,
        *,
        identities: Sequence[str] | None = None,
        saving: Saving | None = None,
        min_available_nodes: int = 0,
        round_s: float = 0.0,
        checks_examples: bool = False,
        samples_by_default: bool = False,
        buffers: Sequence[str | int] | None = None,
        average_rounds: int | None = None,
        client: LocalTrainingConfig | None = None,
        older: OlderOptions | None = None,
    ) -> None:
        self._client = client
        self._older = OlderApi(self, older or OlderOptions())
        self._has_older_clients = False
        self._is_in_session = False
        self.rule = rule
        self.population = population
        self._sampler = sampler
        self._evaluation = evaluation
        self._identities = identities
        self._saving = saving
        self._min_available_nodes = min_available_nodes
        self._round_s = round_s
        self._next_round_at = 0.0
        self._checks_examples = checks_examples
        self._samples_by_default = samples_by_default
        self._buffers = buffers
        self._average_rounds = average_rounds
        self._average: Parameters | None = None
        self._roster = Roster(population.num_clients, identities, self._warn)
        self._reporter: Reporter | None = None
        self._outcome: RoundResult | None = None
        self._send: Callable[[list[Message]], Iterable[Message]] | None = None
        self._timeout: float | None = None
        self._last_round: int | None = None
        self._ttl: float | None = None
        self._noise: NoiseWrapper | None = None
        self._has_trained = False
        self._told_unsampled: set[int] = set()
        self._used_groups: set[str] = set()
        self._has_waited = False
        self._warned: set[object] = set()

    @abstractmethod
    def _initialize(self, arrays: ArrayRecord) -> ArrayRecord:
        """Set `state` and `_stored` to their values before round 1, and return the model of round 0."""

    @abstractmethod
    def _prepare_folder(self, deployment: Deployment) -> None:
        """Begin a new deployment, or read what a saved one needs beside its state."""

    @abstractmethod
    def _adopt(self, arrays: ArrayRecord) -> None:
        """Take the model with which the loop begins a round."""

    @abstractmethod
    def _check_noise(self, noise: NoiseWrapper, round: int) -> None:
        """Raise ScenarioError unless a privacy wrapper's noise covers this strategy."""

    @abstractmethod
    def _address(self, node: int) -> tuple[RecordDict, Collection[int]]:
        """Return the content of a node's training message, and the clients for which it is right."""

    @abstractmethod
    def _read_update(self, node: int, content: RecordDict) -> ClientUpdate:
        """Read a node's reply, or raise InvalidReplyError."""

    @abstractmethod
    def _aggregate(self, round: int, updates: Mapping[int, ClientUpdate]) -> RoundResult | None:
        """Advance the state with the updates of `_cohort`. Return None if the round is dropped."""

    @property
    def _state(self) -> ServerState:
        assert self.state is not None, "`configure_train` must be called first"
        return self.state

    @property
    def _result(self) -> Parameters:
        return self._state.params if self._average is None else self._average

    def summary(self) -> None:
        """Log the rule and the number of clients."""
        rule = map_addresses(self.rule, hide_address_password)
        count = self.population.num_clients
        log(INFO, "\t└──> fedsim's %s over %s", rule, f"{count} clients" if count else "an open fleet")

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: EvaluateFn | None = None,
    ) -> Result:
        """Train up to round `num_rounds`, as Flower's `start` does, but continue a saved deployment."""
        train_config = ConfigRecord() if train_config is None else train_config
        evaluate_config = ConfigRecord() if evaluate_config is None else evaluate_config
        if self._older.options != OlderOptions(self._older.options.num_rounds):
            raise ScenarioError("the strategy has arguments of Flower's older API; give their like to `start` instead")

        def end_round(round: int, arrays: ArrayRecord) -> MetricRecord | None:
            metrics = None if evaluate_fn is None else self.evaluate_on_server(evaluate_fn, round, arrays)
            self.save_round(round, metrics)
            return metrics

        def send(messages: Iterable[Message]) -> Iterable[Message]:
            return grid.send_and_receive(messages, timeout=timeout)

        session = self.open_session(initial_arrays, num_rounds, train_config)
        with self._sending(send, timeout), session as (initial_arrays, finished):
            if not finished:
                evaluate = None if evaluate_fn is None and self._saving is None else end_round
                return super().start(grid, initial_arrays, num_rounds, timeout, train_config, evaluate_config, evaluate)
            # Flower's loop always begins at round 1.
            log(INFO, "Continuing after round %d with the saved model", finished)
            result = Result(arrays=self.pass_model_on(finished))
            for round in range(finished + 1, num_rounds + 1):
                log(INFO, "[ROUND %s/%s]", round, num_rounds)
                messages = self.configure_train(round, result.arrays, train_config, grid)
                arrays, metrics = self.aggregate_train(round, send(messages))
                result.arrays = arrays or result.arrays
                _keep_metrics(result.train_metrics_clientapp, round, metrics)
                messages = self.configure_evaluate(round, result.arrays, evaluate_config, grid)
                _keep_metrics(result.evaluate_metrics_clientapp, round, self.aggregate_evaluate(round, send(messages)))
                _keep_metrics(result.evaluate_metrics_serverapp, round, end_round(round, result.arrays))
            return result

    @contextmanager
    def open_session(
        self, arrays: ArrayRecord, num_rounds: int, config: ConfigRecord
    ) -> Iterator[tuple[ArrayRecord, int]]:
        """Prepare a loop of known length. Yield the model of round 0, and the number of rounds that are saved."""
        self._last_round = num_rounds
        arrays = self._reset(arrays)
        self._is_in_session = True
        try:
            with self._open_folder(num_rounds, config) as finished:
                yield arrays, finished
        finally:
            self._is_in_session = False

    def pass_model_on(self, round: int) -> ArrayRecord:
        """Flower's loop trains the next round from this model, or returns it after the last round."""
        return self._model.to_record(self._result if round == self._last_round else self._state.params)

    def evaluate_on_server(self, evaluate_fn: EvaluateFn, round: int, arrays: ArrayRecord) -> MetricRecord | None:
        """Score the model, or both the latest and the average one."""
        if self._average is None:
            return evaluate_fn(round, arrays)
        # The average comes last, so that it remains if the function saves the model.
        latest = evaluate_fn(round, self._model.to_record(self._state.params))
        beside = {LATEST + name: value for name, value in (latest or {}).items()}
        metrics = evaluate_fn(round, self._model.to_record(self._average))
        return None if metrics is None else MetricRecord({**beside, **metrics})

    @contextmanager
    def _sending(self, send: Callable[[list[Message]], Iterable[Message]], timeout: float) -> Iterator[None]:
        self._send = send
        self._timeout = timeout
        try:
            yield
        finally:
            self._send = self._timeout = None

    @contextmanager
    def _open_folder(self, num_rounds: int, config: ConfigRecord) -> Iterator[int]:
        """Restore the saved deployment, if there is one, and yield its number of finished rounds."""
        if self._saving is None:
            yield 0
            return
        train_config = {key: value for key, value in config.items() if key != "server-round"}
        app: dict[str, Any] = {"identities": self._identities, "train_config": train_config}
        if self._buffers:
            app["buffers"] = self._model.layout.buffers.names
        if self._client is not None:
            sent = serialize_config_value(self._client)
            app["client"] = {key: sent[key] for key in CLIENT_KEYS}
        if self._sampler.fraction < 1:
            app["fraction_train"] = self._sampler.fraction
        with ExitStack() as stack:
            folder = lock_folder(self._saving.out)
            stack.callback(folder.release)
            scenario = self._saving.scenario
            deployment = self._deployment_type(folder, scenario, self.population, self._model, app, self._average)
            self._prepare_folder(deployment)
            self.state = deployment.load(self._state, self._roster, self._sampler, self._stored)
            if num_rounds < deployment.rounds:
                text = f"{folder.path} already has {deployment.rounds} rounds; ask for at least as many"
                raise ScenarioError(f"num_rounds: is {num_rounds}, but {text}")
            self._has_trained = bool(deployment.last_seen.any())
            self._reporter = reporter = Reporter(deployment, num_rounds)
            stack.callback(setattr, self, "_reporter", None)
            stack.push(lambda kind, error, trace: reporter.close(self._result, error))
            stack.callback(deployment.publish_schedule, self._roster)
            if reporter.lost_rows:
                self._warn(f"rounds.csv lacks {len(reporter.lost_rows)} finished rounds; their rows stay empty")
            yield deployment.rounds

    def save_round(self, round: int, metrics: MetricRecord | None) -> None:
        """Finish a round in the folder, if there is one."""
        if self._reporter is None:
            return
        self._reporter.add_app_metrics("server", metrics)
        self._reporter.end_round(round, self._outcome)
        if round:
            self._reporter.deployment.save(self._cohort, self._state, self._roster, self._sampler, self._stored)

    def _reset(self, arrays: ArrayRecord) -> ArrayRecord:
        positions: dict[str | int, str] = dict(enumerate(arrays))
        self._model = FlatModel(arrays, [positions.get(buffer, str(buffer)) for buffer in self._buffers or ()])
        self._outcome = None
        self._has_trained = False
        self._used_groups = set()
        self._sampler.restore([])
        arrays = self._initialize(arrays)
        if self._average_rounds is not None:
            self._average = self._state.params.copy()
        return arrays

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Build the messages of Flower's FedAvg for the sampled clients that are connected."""
        if self._saving is not None and self._reporter is None:
            raise ScenarioError(f"out: only the strategy's own `start` saves the rounds; {_OR_OLDER} `out`")
        # Another loop would return the latest model, and a privacy wrapper's noise would be missing from the average.
        if self._average_rounds is not None and not self._is_in_session:
            text = f"only the strategy's own `start` returns the average; {_OR_OLDER} `average_rounds`"
            raise ScenarioError(f"average_rounds: {text}")
        # Our own `start` has set up the model, which its folder saves.
        if self.state is None or (server_round == 1 and not self._is_in_session):
            self._reset(arrays)
        else:
            self._check_last_round_was_aggregated()
            self._adopt(arrays)
        callers = find_callers()
        self._set_noise(callers.noise, server_round)
        nodes = self._wait_for_nodes(grid)
        if not nodes and not isinstance(grid, FlowerGridWithFixedNodes):
            self._warn(f"no node is connected in round {server_round}; to wait instead, pass min_available_nodes=1")
        config["server-round"] = server_round
        if self._client is not None:
            rate = float(self._client.get_lr(server_round))
            config = ConfigRecord({**config, "lr": rate, **self._client.train_config})
        content = RecordDict({"arrays": arrays, "config": config})
        self._ttl = compute_ttl(self._timeout or callers.timeout)
        self._exchange = Exchange(server_round, grid, content, self._ttl, self._used_groups)
        self._exchange.has_older_clients = self._has_older_clients
        return self._invite(nodes)

    def _invite(self, nodes: Collection[int]) -> list[Message]:
        self._roster.connect(nodes)
        if isinstance(self._exchange.grid, FlowerGridWithFixedNodes):
            names = dict(enumerate(self._identities or ()))
            for index in (node - FIRST_NODE_ID for node in nodes):
                self._roster.identify(index + FIRST_NODE_ID, PARTITION_KEY, names.get(index, str(index)))
        self._roster.place_anonymous_nodes()
        self._sample()
        return self._ask_remaining_nodes()

    def _sample(self) -> None:
        """Choose the round's clients. A choice among the connected ones waits until each new node has said who it is.

        Until a node has shown that the app has the mod, the guessed places decide, and a node without it trains.
        """
        exchange = self._exchange
        has_new_nodes = not self._told_unsampled.issuperset(self._roster.list_strangers())
        can_ask = has_new_nodes and self._send is not None
        exchange.is_settled = not (can_ask and self._sampler.leaves_out_clients(exchange.round))
        exchange.sampled = set()
        if exchange.is_settled or not self._roster.has_mod:
            exchange.sampled.update(self._sampler.choose(exchange.round, self._roster.list_connected()).tolist())

    def _set_noise(self, noise: NoiseWrapper | None, round: int) -> None:
        self._noise = noise
        if noise is not None:
            self._check_noise(noise, round)

    def _check_last_round_was_aggregated(self) -> None:
        if hasattr(self, "_exchange") and not self._exchange.is_aggregated:
            self._exchange.close()
            self._report_no_training("the loop or a wrapper dropped the round, as Flower's do after an error reply")

    def _wait_for_nodes(self, grid: Grid) -> set[int]:
        # On fedsim's own grids, a missing node is absent on purpose.
        is_starting = not self._has_waited and not isinstance(grid, FlowerGridWithFixedNodes)
        self._has_waited = True
        needed = max(self._min_available_nodes, int(is_starting))
        wanted = self.population.num_clients if is_starting else 0
        if not isinstance(grid, FlowerGridWithFixedNodes) and (early_s := self._next_round_at - time.monotonic()) > 0:
            time.sleep(early_s)
        nodes = set(grid.get_node_ids())
        if len(nodes) < needed:
            log(INFO, "Waiting for nodes to connect: %d connected (minimum required: %d).", len(nodes), needed)
        last_change = time.monotonic()
        while len(nodes) < needed or (len(nodes) < wanted and time.monotonic() - last_change < CONNECTION_WAIT_S):
            time.sleep(POLL_INTERVAL_S)
            before = nodes
            nodes = set(grid.get_node_ids())
            if nodes != before:
                last_change = time.monotonic()
        self._next_round_at = time.monotonic() + self._round_s
        return nodes

    def _ask_remaining_nodes(self) -> list[Message]:
        exchange = self._exchange
        messages = []
        for node in self._roster.list_recipients(exchange.sampled):
            if node not in exchange.problems and node not in exchange.updates:
                # A node is told only once: a mod before `identity_mod` may turn a reply without arrays into an error.
                is_new = self._roster.is_stranger(node) and node not in self._told_unsampled
                self._told_unsampled.add(node)
                content, clients = self._address(node)
                unsampled = []
                if is_new:
                    unsampled = self._roster.list_unsampled(clients) if exchange.is_settled else [ANYONE]
                # A node that only says who it is needs no model.
                if unsampled == [ANYONE] and self._roster.has_mod:
                    content = RecordDict({"arrays": ArrayRecord(), "config": exchange.content["config"]})
                messages.append(exchange.ask(node, content, unsampled))
        return messages

    def _receive(self, replies: Iterable[Message]) -> None:
        exchange = self._exchange
        # Sorted, so that the places of new names do not depend on who is faster.
        for reply in sorted(replies, key=lambda reply: str(reply.has_content() and read_identity(reply.content))):
            node = reply.metadata.src_node_id
            if not exchange.is_awaited(reply):
                continue
            if reply.has_error():
                exchange.problems[node] = str(reply.error.reason)[-2000:]
                continue
            try:
                content = unpack_reply(reply.content, self._model.dtypes)
                self._note_answer(node, read_identity(reply.content) or read_identity(content))
                if not reply.content.config_records.get(RECORD, ConfigRecord()).get("skipped"):
                    exchange.updates[node] = self._read_update(node, content)
                del exchange.problems[node]
            except InvalidReplyError as error:
                exchange.problems[node] = str(error)
        self._roster.place_anonymous_nodes()

    def _note_answer(self, node: int, identity: tuple[str, str] | None) -> None:
        if identity is not None and not isinstance(self._exchange.grid, FlowerGridWithFixedNodes):
            self._roster.identify(node, *identity)
            # The node has trained in a guessed place. If nobody can be asked instead, its update counts in its own.
            if (
                identity[0] == CLIENT_ID_KEY
                and self._send is None
                and (place := self._roster.get_place(node)) is not None
            ):
                self._exchange.sampled.add(place)
        self._roster.record_answer(node)

    def _repeat_for_older_clients(self) -> None:
        """Only its error shows that a ClientApp has a `client_fn`."""
        exchange = self._exchange
        older = [node for node, problem in exchange.problems.items() if MISSING_RECORD in problem]
        if self._has_older_clients or not older:
            return
        self._has_older_clients = exchange.has_older_clients = True
        if self._send is not None:
            for node in older:
                del exchange.problems[node]
                self._told_unsampled.discard(node)
            self._receive(self._send(self._ask_remaining_nodes()))

    def _collect(self, replies: Iterable[Message]) -> None:
        self._receive(replies)
        self._repeat_for_older_clients()
        # The first identities show that the sampled clients are on other nodes than assumed. A strategy that wraps
        # this one must see every reply, so only our own `start` asks those nodes now.
        requests = self._max_further_requests
        if not self._exchange.is_settled:
            requests += 1
        for _ in range(requests):
            if not self._exchange.is_settled:
                self._sample()
            if self._send is None or not (messages := self._ask_remaining_nodes()):
                break
            self._receive(self._send(messages))

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Run the rule on the valid replies, and return the new model and the mean of their metrics."""
        exchange = self._exchange
        # Messages may be built lazily, after a wrapper has returned. It must wait for the model, though.
        if self._noise is None:
            self._set_noise(find_callers().noise, server_round)
        self._collect(replies)
        exchange.is_aggregated = True
        exchange.close()
        updates, failures = self._match_clients()
        self._check_settings(updates)
        self._cohort = np.array(list(updates), np.int64)
        outcome = self._aggregate(server_round, updates)
        if outcome is None:
            return None, None
        if self._average is not None and self._average_rounds is not None:
            move_average(
                self._average, self._state.params, server_round, self._average_rounds, self._model.integer_columns
            )
        self._has_trained |= bool(updates)
        if exchange.sampled:
            self._report_no_training(next(iter(exchange.problems.values()), "no sampled client is connected"))
        metrics = average_metrics(update.metrics for update in updates.values()) if updates else None
        if self._reporter is not None:
            self._outcome = replace(outcome, failures=tuple(failures))
            self._reporter.add_app_metrics("client", metrics)
        return self.pass_model_on(server_round), metrics

    def _match_clients(self) -> tuple[Mapping[int, ClientUpdate], Iterable[Failure]]:
        """Return the round's updates by ascending client, and its failures."""
        exchange = self._exchange
        self._sampler.end_round()
        senders = self._roster.end_round({*exchange.problems, *exchange.updates}, exchange.updates)
        updates = {client: exchange.updates[node] for client, node in senders.items() if client in exchange.sampled}
        return updates, self._report_failures(updates)

    def _report_no_training(self, cause: str) -> None:
        if not self._has_trained:
            self._warn(f"NO CLIENT HAS TRAINED up to round {self._exchange.round}: {cause}", level=ERROR)

    def _report_failures(self, updates: Mapping[int, ClientUpdate]) -> tuple[Failure, ...]:
        failures = {}
        for node, problem in self._exchange.problems.items():
            client = self._roster.get_place(node)
            subject = f"node {node}"
            if client is not None and client in self._exchange.sampled and client not in updates:
                failures[client] = Failure(client, "raised", problem)
                subject = f"client {client}"
            self._warn(f"{subject} is skipped in round {self._exchange.round}: {problem}", "absent", client)
        return tuple(failures.values())

    def _check_settings(self, updates: Mapping[int, ClientUpdate]) -> None:
        """Warn if the round contradicts what the user has said about the clients, or if something is left unsaid."""
        is_positional = all(name.isdecimal() for name in self._model.dtypes)
        if is_positional and self._buffers is None and self._is_first_warning("buffers"):
            self._warn(
                "the arrays are named by position, so buffers such as batch norm's statistics count as parameters, "
                "and a variance can become negative; pass buffers=[their positions], or buffers=[] if there are none"
            )
        if self._checks_examples:
            for client, update in updates.items():
                reported = update.metrics[NUM_EXAMPLES_KEY]
                listed = self.population.num_examples[client]
                if reported != listed and self._is_first_warning(client):
                    advice = "correct the list" if self._roster.owners[client] else f"correct the list, or {USE_MOD}"
                    self._warn(f"client {client} reports {reported} examples, but num_examples has {listed}; {advice}")
        lacks_client = len(updates) < len(self._exchange.sampled) or self._sampler.has_drawn_absent_client
        if self._samples_by_default and lacks_client and self._is_first_warning("twice"):
            self._warn(
                "`probabilities` also samples the clients, and a sampled client is absent, so participation is thinned "
                'twice; to train every connected client and only weight it, add participation={"kind": "full"}'
            )
        if self._roster.has_unlisted_names and self._is_first_warning("names"):
            lists = self.population.weights, self.population.probabilities, read_traits(self.rule).probabilities
            if any(isinstance(values, np.ndarray | tuple) and len(set(values)) > 1 for values in lists):
                self._warn(
                    "the nodes' identities are not client numbers, so num_examples and probabilities may go to the "
                    "wrong clients; pass identities=[...] in the order of those lists"
                )

    def _is_first_warning(self, subject: object) -> bool:
        is_first = subject not in self._warned
        self._warned.add(subject)
        return is_first

    def _warn(self, text: str, kind: str = "deployment", client: int | None = None, level: int = WARNING) -> None:
        log(level, "%s", escape_control_characters(text))
        if self._reporter is not None:
            self._reporter.notice(text, kind, client)

    def initialize_parameters(self, client_manager: Any) -> Any:
        return self._older.initialize_parameters()

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
        return self._older.configure_fit(server_round, parameters, client_manager)

    def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
        return self._older.aggregate_fit(server_round, results)

    def evaluate(self, server_round: int, parameters: Any) -> Any:
        return self._older.evaluate(server_round, parameters)

    # Flower's two APIs give the next two methods the same names, but other numbers of arguments.
    def configure_evaluate(self, server_round: int, *arguments: Any, **named: Any) -> Any:
        if len(arguments) + len(named) == 2:
            return self._older.configure_evaluate(server_round, *arguments, **named)
        return self.invite_to_evaluate(server_round, *arguments, **named)

    def aggregate_evaluate(self, server_round: int, *arguments: Any, **named: Any) -> Any:
        if len(arguments) + len(named) == 2:
            return self._older.aggregate_evaluate(server_round, *arguments, **named)
        return self.average_evaluations(*arguments, **named)

    def invite_to_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Sample nodes for evaluation as Flower's FedAvg does, but without waiting for any."""
        fraction = self._evaluation.fraction_evaluate
        if not fraction:
            return []
        nodes = [node for node in grid.get_node_ids() if not self._roster.is_spare(node)]
        count = min(len(nodes), count_fraction(fraction, len(nodes)))
        if self._average is not None:
            arrays = self._model.to_record(self._average)
        config["server-round"] = server_round
        content = RecordDict({"arrays": arrays, "config": config})
        if self._has_older_clients:
            content = pack_for_older_client(content, trains=False)
        return [Message(content, node, MessageType.EVALUATE, ttl=self._ttl) for node in random.sample(nodes, count)]

    def average_evaluations(self, replies: Iterable[Message]) -> MetricRecord | None:
        """Average the metrics of the valid replies."""
        valid = []
        for reply in replies:
            try:
                if reply.has_error():
                    raise InvalidReplyError(reply.error.reason)
                valid.append(read_metrics(unpack_reply(reply.content, ())))
            except InvalidReplyError as error:
                log(INFO, "an evaluation is skipped: %s", escape_control_characters(str(error)))
        metrics = average_metrics(valid) if valid else None
        if self._reporter is not None:
            self._reporter.add_app_metrics("evaluate", metrics)
        return metrics


def _keep_metrics(history: dict[int, MetricRecord], round: int, metrics: MetricRecord | None) -> None:
    if metrics is not None:
        log(INFO, "\t└──> MetricRecord: %s", metrics)
        history[round] = metrics
