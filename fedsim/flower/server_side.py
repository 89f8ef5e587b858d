"""Use a fedsim aggregation rule as a Flower `Strategy` in your own ServerApp, with unchanged ClientApps.

    strategy = fedsim.flower.strategy("fedstale", beta=0.5, probabilities=[0.5] * 10, num_clients=10, seed=1)
    result = strategy.start(grid=grid, initial_arrays=ArrayRecord(model.state_dict()), num_rounds=20)

The messages are those of Flower's FedAvg: clients receive `arrays` and `config`, and return `arrays` and `metrics` with
`num-examples`. If the rule uses stored updates, the server keeps them: one model-sized vector per client seen so far.
Batch norm buffers (`running_mean`, `running_var`, `num_batches_tracked`) are averaged over the participants and are not
passed to the rule.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from logging import INFO, WARNING
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord, RecordDict
from flwr.common.logger import log
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from flwr.serverapp.strategy.strategy_utils import aggregate_metricrecords

from fedsim.backends.grid import FIRST_NODE_ID, FixedGrid
from fedsim.clients.kernels import LaneResult
from fedsim.clients.memory import Memory
from fedsim.clients.node import Node
from fedsim.core import Buffers, Failure, Layout, Population, Reply, Rule, ScenarioError, World
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.sums import DELTA
from fedsim.engine.experiment import objective_weights
from fedsim.participation.redraw import is_independent_bernoulli
from fedsim.scenario import Scenario, from_dict
from fedsim.server.strategy import RuleStrategy
from fedsim.strategies.shorthands.fedprox import FedProx

STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
"""The name suffixes of arrays that are averaged over the participants instead of being passed to the rule."""
EXAMPLES = "num-examples"
SETTLED_S, PAUSE_S = 3.0, 0.1
"""Seconds without a new connection after which the wait for nodes ends, and seconds between polls."""


def strategy(
    name: str | Rule,
    *,
    num_clients: int,
    probabilities: float | Sequence[float] | str | None = None,
    participation: Mapping[str, Any] | None = None,
    seed: int = 0,
    num_examples: Sequence[int] | None = None,
    fraction_evaluate: float = 1.0,
    **options: Any,
) -> ServerSide:
    """Return a strategy for Flower's message API that runs one of fedsim's aggregation rules.

    Each round's participants are drawn from the participation process, as in a fedsim run with the same seed. Those
    that are not connected are skipped. Clients are numbered by ascending node id when they are first seen. Under
    `fedsim flower-app`, this number is their `partition-id`.

    Parameters
    ----------
    name : the name of a built-in rule, a plugin reference (`./rule.py:Name`), or a `Rule` object.
    num_clients : the total number of clients N, connected or not.
    probabilities : the participation probabilities p_i, as one number or N numbers, or `estimated`. Numbers are used
        both to sample the participants and by the rule. If `participation` is given, only the rule uses them.
    participation : a participation process as in a scenario, such as {"kind": "markov", "probabilities": 0.5,
        "activation": 0.2}. The default is `bernoulli` if `probabilities` are numbers, and otherwise full participation.
    seed : the seed for client sampling and for the rule's random draws.
    num_examples : each client's number of examples. Required with `weights="examples"`.
    fraction_evaluate : the fraction of connected nodes to evaluate on, as in Flower's FedAvg.
    options : the rule's options. If `name` is a `Rule` object, they override its fields.

    Returns
    -------
    A Flower strategy. Call its `start` method in your ServerApp.

    Raises
    ------
    ScenarioError : an option is unknown or invalid, or the rule needs more from the clients than ordinary training.
    """
    drawn = isinstance(probabilities, float | int) or not (probabilities is None or isinstance(probabilities, str))
    given = list(map(float, probabilities)) if isinstance(probabilities, Sequence) and drawn else probabilities
    if participation is None:
        participation = {"kind": "bernoulli", "probabilities": given} if drawn else {"kind": "full"}
    elif drawn:
        options["probabilities"] = [given] * num_clients if isinstance(given, float | int) else given
    if probabilities is not None and not drawn:
        options["probabilities"] = probabilities
    if options.get("server_noise", getattr(name, "server_noise", 0.0)):
        text = "the noise needs a bound on the updates, but a ClientApp's updates are not clipped; remove this option"
        raise ScenarioError(f"strategy.server_noise: {text}")
    found = _build_minimal_scenario(name, num_clients, participation, seed, options)
    rule = found.strategy
    called = rule.name
    if not isinstance(rule, Rule):
        raise ScenarioError(f"strategy: {called} is not an aggregation rule for one server model; use one like fedavg")
    if rule.corrected_by() is not None or not rule.idle:
        raise ScenarioError(f"strategy: {called} needs client-side hooks, which a ClientApp lacks; use `fedsim run`")
    if isinstance(rule, FedProx):
        text = "add the proximal term in the ClientApp and use fedavg"
        raise ScenarioError(f"strategy: {called} changes the clients' objective, which the ClientApp controls; {text}")
    if rule.needs_steps:
        raise ScenarioError(
            f"strategy: {called} needs the number of local steps, which a ClientApp does not report; use `fedsim run`"
        )
    if rule.weights == "examples" and (num_examples is None or len(num_examples) != num_clients):
        raise ScenarioError("strategy.weights: 'examples' requires num_examples, with one number for each client")
    examples = np.ones(num_clients, np.int64) if num_examples is None else np.array(num_examples, np.int64)
    process = found.participation.process(World(seed, num_clients))
    weights, is_bernoulli = objective_weights(rule.weights, examples), is_independent_bernoulli(found.participation)
    population = Population(examples, weights, process.probabilities, seed=seed, coins=is_bernoulli)
    return ServerSide(rule, population, process.cohort, FedAvg(1.0, fraction_evaluate, 1, 1, 1))


def _build_minimal_scenario(
    name: str | Rule, num_clients: int, participation: Mapping[str, Any], seed: int, options: Mapping[str, Any]
) -> Scenario:
    """Build a minimal scenario with this rule and participation process, in order to validate them."""
    return from_dict(
        {
            "name": "flower",
            "seed": seed,
            "rounds": 1,
            "data": {"dataset": "quadratic", "centers": [[0.0]] * num_clients},
            "model": {"name": "point", "init": [0.0]},
            "participation": dict(participation),
            "strategy": name if isinstance(name, Rule) else {"name": name},
        },
        [(f"strategy.{key}", value) for key, value in options.items()],
    )


class ServerSide(RuleStrategy):
    """A Flower strategy that applies a rule to the full models that clients return. See `strategy`."""

    def __init__(self, rule: Rule, population: Population, choose: Callable[[int], Ids], evaluation: FedAvg) -> None:
        super().__init__(rule, population, self._select_connected, 1, variance=False)
        self._choose, self._evaluation = choose, evaluation
        self._numbers: dict[int, int] = {}
        self._present: set[int] = set()
        self._model: _ModelLayout | None = None
        self._node: Node | None = None

    def summary(self) -> None:
        """Log the rule's name and the number of clients."""
        log(INFO, "\t└──> fedsim's %s over %d clients", self.rule, self.population.num_clients)

    def _select_connected(self, round: int) -> Ids:
        """Return a round's participants: the sampled clients that are connected."""
        return np.array([client for client in self._choose(round).tolist() if client in self._present], np.int64)

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask the clients that take part to train, as FedAvg would."""
        self._update_connected(grid, wait=self._model is None)
        if self._model is None or server_round == 1:  # `start` may be called again, with other arrays
            self._model = _ModelLayout.from_arrays(arrays)
            self.layout, self.buffers = self._model.layout, self._model.layout.buffers.size
            self.begin(self._model.flatten(arrays))
            names = (DELTA,) if self.remember else ()
            size = self.layout.size
            # No training happens here, and `_ReceivedUpdates` has the only parts of a Trainer that a node uses.
            self._node = Node(0, _ReceivedUpdates(self.layout), {name: Memory(size, name=name) for name in names})  # type: ignore[arg-type]
        assert self.state is not None, "begun above"
        self._task = self.choose_tasks(server_round).get(0)
        config["server-round"] = server_round
        content = RecordDict({"arrays": self._model.record(self.state.params), "config": config})
        ids = {client: node for node, client in self._numbers.items()}
        clients = [] if self._task is None else self._task.clients.tolist()
        return [Message(content, dst_node_id=ids[client], message_type=MessageType.TRAIN) for client in clients]

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Compute the rule's sums from the replies, and update the model. An invalid reply counts as an absence."""
        model, state, came = self._model, self.state, list(replies)
        assert model is not None, "configure comes first"
        assert state is not None, "configure comes first"
        inner: list[Reply] = []
        good = []
        if self._task is not None and self._node is not None:
            deltas, lost = {}, dict.fromkeys(self._task.clients.tolist(), "did not answer")
            for reply in came:
                client = self._numbers[reply.metadata.src_node_id]
                moved, problem = (None, reply.error.reason) if reply.has_error() else model.read_reply(reply.content)
                if moved is None:
                    lost[client] = str(problem)
                else:
                    del lost[client]
                    deltas[client] = moved, moved[: model.layout.size] - state.params[: model.layout.size]
                    good.append(reply.content)
            for client, problem in sorted(lost.items()):
                log(WARNING, "client %d is skipped in round %d: %s", client, server_round, problem)
            struck = tuple(Failure(client, "raised", problem) for client, problem in sorted(lost.items()))
            arrived: Any = self._node.trainer
            arrived.deltas = deltas
            inner = [self._node.train(replace(self._task, struck=struck))]
        self.step(server_round, inner)
        assert self.state is not None, "a round ends in a state"
        return model.record(self.state.params), aggregate_metricrecords(good, EXAMPLES) if good else None

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask for an evaluation as FedAvg does."""
        return self._evaluation.configure_evaluate(server_round, arrays, config, grid)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Average the evaluation metrics as FedAvg does."""
        return self._evaluation.aggregate_evaluate(server_round, replies)

    def _update_connected(self, grid: Grid, *, wait: bool) -> None:
        """Update the set of connected clients, and assign numbers to new nodes."""
        there, count = sorted(grid.get_node_ids()), self.population.num_clients
        quiet = time.monotonic()
        wait = wait and not isinstance(grid, FixedGrid)  # on fedsim's own grids, a missing node is absent on purpose
        while wait and len(there) < count and (not there or time.monotonic() - quiet < SETTLED_S):
            time.sleep(PAUSE_S)
            now = sorted(grid.get_node_ids())
            quiet = quiet if now == there else time.monotonic()
            there = now
        if self._model is None and len(there) > count:
            log(WARNING, "%d nodes are connected, but num_clients is %d; the others are ignored", len(there), count)
        for node in there:
            if node not in self._numbers and len(self._numbers) < count:
                self._numbers[node] = _get_client_number(grid, node, self._numbers, count)
        self._present = {self._numbers[node] for node in there if node in self._numbers}


def _get_client_number(grid: Grid, node: int, taken: Mapping[int, int], count: int) -> int:
    """Return a node's client number: its index on fedsim's own grids, and otherwise the lowest unused number."""
    if isinstance(grid, FixedGrid):
        return node - FIRST_NODE_ID
    return next(number for number in range(count) if number not in taken.values())


@dataclass(frozen=True)
class _ModelLayout:
    """The layout of a model's arrays in one vector: trainable parameters first, then buffers."""

    layout: Layout
    dtypes: Mapping[str, np.dtype[Any]]

    @classmethod
    def from_arrays(cls, record: ArrayRecord) -> _ModelLayout:
        """Return the layout of a model."""
        held = {name: array.numpy() for name, array in record.items()}
        kept = {name: values for name, values in held.items() if name.rpartition(".")[2] in STATISTICS}
        kept |= {name: values for name, values in held.items() if values.dtype.kind != "f"}
        own = {name: values.shape for name, values in held.items() if name not in kept}
        sizes = tuple(values.itemsize for values in kept.values())
        buffers = Buffers(tuple(kept), tuple(values.shape for values in kept.values()), sizes)
        return cls(Layout(tuple(own), tuple(own.values()), buffers), {name: v.dtype for name, v in held.items()})

    @property
    def _shapes(self) -> dict[str, tuple[int, ...]]:
        layout, buffers = self.layout, self.layout.buffers
        return dict(zip(layout.names + buffers.names, layout.shapes + buffers.shapes, strict=True))

    def flatten(self, record: ArrayRecord) -> Parameters:
        """Return a model as one vector (d + b,)."""
        parts = [record[name].numpy().astype(np.float32).reshape(-1) for name in self._shapes]
        joined: Parameters = np.concatenate(parts)
        return joined

    def read_reply(self, content: RecordDict) -> tuple[Parameters | None, str]:
        """Return (model, "") for a valid reply, and (None, reason) for an invalid one."""
        found = list(content.array_records.values())
        if len(found) != 1:
            return None, f"the reply holds {len(found)} ArrayRecords"
        for name, shape in self._shapes.items():
            if name not in found[0] or tuple(found[0][name].shape) != shape:
                return None, f"the reply's array {name} is missing or does not have the shape {shape}"
        if not any(EXAMPLES in record for record in content.metric_records.values()):
            return None, f"the reply's metrics do not hold {EXAMPLES!r}"
        flat = self.flatten(found[0])
        return (flat, "") if np.isfinite(flat).all() else (None, "the reply's arrays are not finite")

    def record(self, params: Parameters) -> ArrayRecord:
        """Convert a flat vector to the model's arrays, in their original order and dtypes."""
        starts = np.cumsum([0, *(int(np.prod(shape)) for shape in self._shapes.values())]).tolist()
        cut = {name: params[starts[k] : starts[k + 1]] for k, name in enumerate(self._shapes)}
        made = ArrayRecord()
        for name, dtype in self.dtypes.items():
            values = cut[name].reshape(self._shapes[name])
            made[name] = Array(np.array(values if dtype.kind == "f" else np.rint(values), dtype))
        return made


class _ReceivedUpdates:
    """A stand-in for a trainer, which yields the updates that the clients have already sent."""

    carries = False

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.deltas: Mapping[int, tuple[Parameters, Parameters]] = {}

    def train_lanes(self, params: Any, clients: Ids, round: int, **beside: Any) -> Iterator[LaneResult]:
        """Yield each client's delta and buffers."""
        one = np.ones(1, np.int64)
        for client in clients.tolist():
            whole, delta = self.deltas[client]
            held = whole[None, self.layout.size :] if self.layout.buffers.size else None
            yield LaneResult(np.array([client]), delta[None].copy(), np.zeros(1), one, one, buffers=held)
