"""Let Flower's older server drive a deployment: `server_fn`, `start_server` and `start_simulation`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol, cast

from flwr.app import ArrayRecord, ConfigRecord, Error, Message, MetricRecord
from flwr.common import EvaluateIns, FitIns, Parameters

from fedsim.core import ScenarioError
from fedsim.flower.older_messages import to_arguments, to_arrays, to_metrics, to_parameters, to_reply
from fedsim.flower.replies import InvalidReplyError
from fedsim.flower_private import having_task_identity

if TYPE_CHECKING:
    from flwr.serverapp import Grid

ClientManager = Any
"""The older API's registry of connected clients."""
Instructions = list[tuple[Any, Any]]
"""Pairs of a client's proxy and what it gets or has returned."""


class Deployed(Protocol):
    """The steps of `DeployedStrategy`'s own loop."""

    def open_session(
        self, arrays: ArrayRecord, num_rounds: int, config: ConfigRecord
    ) -> AbstractContextManager[tuple[ArrayRecord, int]]: ...

    def pass_model_on(self, round: int) -> ArrayRecord: ...

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]: ...

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]: ...

    def evaluate_on_server(self, evaluate_fn: Any, round: int, arrays: ArrayRecord) -> MetricRecord | None: ...

    def invite_to_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]: ...

    def average_evaluations(self, replies: Iterable[Message]) -> MetricRecord | None: ...

    def save_round(self, round: int, metrics: MetricRecord | None) -> None: ...


@dataclass(frozen=True)
class OlderOptions:
    """The arguments that the older API gives to a strategy, and the newer one to `start`."""

    num_rounds: int | None = None
    initial_parameters: Parameters | None = None
    evaluate_fn: Callable[[int, list[Any], dict[str, Any]], tuple[float, dict[str, Any]] | None] | None = None
    on_fit_config_fn: Callable[[int], dict[str, Any]] | None = None
    on_evaluate_config_fn: Callable[[int], dict[str, Any]] | None = None


@dataclass
class _Proxies:
    """A grid of the connected clients. A client's node ID is a hash of its `cid`."""

    manager: ClientManager | None = None
    by_node: dict[int, Any] = field(default_factory=dict)

    def get_node_ids(self) -> list[int]:
        assert self.manager is not None
        self.by_node = {_number(cid): proxy for cid, proxy in dict(self.manager.all()).items()}
        return list(self.by_node)


class OlderApi:
    """The older API's methods, on a strategy of the newer one.

    Its loop always begins at round 1, so the rounds that a saved deployment has finished stay empty.
    """

    def __init__(self, strategy: Deployed, options: OlderOptions) -> None:
        self.options = options
        self._strategy = strategy
        self._proxies = _Proxies()
        self._session = ExitStack()
        self._finished = 0
        self._sent: dict[int, Message] = {}
        self._server_metrics: MetricRecord | None = None

    def initialize_parameters(self) -> Parameters | None:
        """Return the initial model, or that of a saved deployment. With None, the loop asks a client."""
        if (parameters := self.options.initial_parameters) is not None:
            self._open(parameters)
        return to_parameters(self._strategy.pass_model_on(self._finished)) if self._finished else parameters

    def _open(self, parameters: Parameters) -> None:
        if self.options.num_rounds is not None:
            session = self._strategy.open_session(to_arrays(parameters), self.options.num_rounds, ConfigRecord())
            _, self._finished = self._session.enter_context(session)
            if self._finished == self.options.num_rounds:
                self._session.close()

    def evaluate(self, round: int, parameters: Parameters) -> tuple[float, dict[str, Any]] | None:
        """Evaluate on the server. The loop calls this first, with the initial model."""
        if round == 0 and self.options.initial_parameters is None:
            self._open(parameters)
        # An app may save its model when it evaluates the last round.
        if round == self._finished == self.options.num_rounds:
            parameters = to_parameters(self._strategy.pass_model_on(round))
        elif self._finished and round <= self._finished:
            return None
        metrics = None
        if self.options.evaluate_fn is not None:
            metrics = self._strategy.evaluate_on_server(self._call_evaluate_fn, round, to_arrays(parameters))
        self._server_metrics = metrics
        if round == 0:
            self._end_round(round)
        return None if metrics is None else _split_loss(metrics)

    def _call_evaluate_fn(self, round: int, arrays: ArrayRecord) -> MetricRecord | None:
        assert self.options.evaluate_fn is not None
        result = self.options.evaluate_fn(round, arrays.to_numpy_ndarrays(), {})
        return None if result is None else to_metrics({**result[1], "loss": float(result[0])})

    def configure_fit(self, round: int, parameters: Parameters, manager: ClientManager) -> Instructions:
        if round <= self._finished:
            return []
        if round > (self.options.num_rounds or round):
            raise ScenarioError(
                f"num_rounds: is {self.options.num_rounds}, but the server runs more; give the same to both"
            )
        is_restored = 0 < self._finished == round - 1
        arrays = self._strategy.pass_model_on(self._finished) if is_restored else to_arrays(parameters)
        config = _build_config(self.options.on_fit_config_fn, round)
        with having_task_identity():
            messages = self._strategy.configure_train(round, arrays, config, self._connect(manager))
        instructions = self._address(messages, FitIns)
        # The loop would skip the aggregation, but an empty round counts for the rule.
        if not instructions:
            self.aggregate_fit(round, [])
        return instructions

    def aggregate_fit(self, round: int, results: Instructions) -> tuple[Parameters | None, dict[str, Any]]:
        arrays, metrics = self._strategy.aggregate_train(round, self._list_replies(results))
        return None if arrays is None else to_parameters(arrays), dict(metrics or {})

    def configure_evaluate(self, round: int, parameters: Parameters, client_manager: ClientManager) -> Instructions:
        if round <= self._finished:
            return []
        grid = self._connect(client_manager)
        config = _build_config(self.options.on_evaluate_config_fn, round)
        with having_task_identity():
            messages = self._strategy.invite_to_evaluate(round, to_arrays(parameters), config, grid)
        instructions = self._address(messages, EvaluateIns)
        if not instructions:
            self._end_round(round)
        return instructions

    def aggregate_evaluate(
        self, round: int, results: Instructions, failures: object
    ) -> tuple[float | None, dict[str, Any]]:
        metrics = self._strategy.average_evaluations(self._list_replies(results))
        self._end_round(round)
        return _split_loss(metrics) if metrics and "loss" in metrics else (None, {})

    def _end_round(self, round: int) -> None:
        self._strategy.save_round(round, self._server_metrics)
        if round == self.options.num_rounds:
            self._session.close()

    def _connect(self, manager: ClientManager) -> Grid:
        self._proxies.manager = manager
        return cast("Grid", self._proxies)

    def _address(self, messages: Iterable[Message], kind: type[FitIns | EvaluateIns]) -> Instructions:
        self._sent = {message.metadata.dst_node_id: message for message in messages}
        contents = {id(message.content): message.content for message in self._sent.values()}
        converted = {key: kind(*to_arguments(content)) for key, content in contents.items()}
        return [(self._proxies.by_node[node], converted[id(message.content)]) for node, message in self._sent.items()]

    def _list_replies(self, results: Sequence[tuple[Any, Any]]) -> Iterator[Message]:
        for proxy, result in results:
            sent = self._sent[_number(proxy.cid)]
            try:
                yield Message(to_reply(result, sent.content.array_records["arrays"]), reply_to=sent)
            except InvalidReplyError as error:
                yield Message(Error(0, str(error)), reply_to=sent)


def _number(cid: str) -> int:
    return int.from_bytes(sha256(cid.encode()).digest()[:7]) + 1


def _build_config(function: Callable[[int], dict[str, Any]] | None, round: int) -> ConfigRecord:
    return ConfigRecord({} if function is None else function(round))


def _split_loss(metrics: MetricRecord) -> tuple[float, dict[str, Any]]:
    others: dict[str, Any] = dict(metrics)
    return others.pop("loss"), others
