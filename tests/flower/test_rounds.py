"""Dead, late and broken nodes are absent clients, and the options of a ServerApp's strategy."""

from dataclasses import dataclass

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Error, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy.strategy_utils import aggregate_metricrecords

import fedsim.flower
from fedsim.core import ScenarioError
from fedsim.flower.replies import average_metrics
from fedsim.flower.updates import sum_rows
from fedsim.strategies.fedavg import FedAvg
from tests.flower.superlink import SuperLink, deploy, descend, read_column

NODES = {500: 0, 600: 1, 700: 2}


def replacing(name, record):
    return lambda message, reply: Message(RecordDict({**reply.content, name: record}), reply_to=message)


def sending(values):
    return replacing("arrays", ArrayRecord({"x": values if isinstance(values, Array) else Array(np.array(values))}))


def answer_for_round_one(message, reply):
    reply.metadata.group_id = "1"
    return reply


FAULTS = {
    "error": lambda message, reply: Message(Error(2, "out of memory"), reply_to=message),
    "timeout": lambda message, reply: None,
    "late": answer_for_round_one,
    "empty": lambda message, reply: Message(RecordDict(), reply_to=message),
    "shape": sending([1.0]),
    "nan": sending([np.nan, 0, 0]),
    "beyond float32": sending([1e300, 0, 0]),
    "huge": sending(np.float32([3e38, 0, 0])),
    "text": sending(["a", "b", "c"]),
    "complex": sending([1j, 0, 0]),
    "garbage": sending(Array("float32", (3,), "numpy.ndarray", b"garbage")),
    "truncated": sending(Array("float32", (3,), "numpy.ndarray", Array(np.zeros(3, np.float32)).data[:-4])),
    "false shape": sending(Array("float32", (3,), "numpy.ndarray", Array(np.zeros(1, np.float32)).data)),
    "other name": replacing("arrays", ArrayRecord([np.zeros(3)])),
    **{f"examples {n}": replacing("metrics", MetricRecord({"num-examples": n})) for n in ([1], -910, np.nan, 0)},
}


@pytest.mark.parametrize("fault", FAULTS)
def test_broken_node_equals_an_absent_one(fault, logged):
    expected = deploy(SuperLink(NODES, step=descend), "fedvarp", 3, {2: {500: 0, 700: 2}, 3: NODES})
    grid = SuperLink(NODES, step=descend)
    changes = {2: lambda: grid.faults.update({600: FAULTS[fault]}), 3: grid.faults.clear}
    assert np.array_equal(deploy(grid, "fedvarp", 3, changes, fraction_evaluate=1.0), expected)
    assert len(logged("client 1")) == 1


def test_stored_update_stands_in_for_a_dead_node():
    grid = SuperLink(NODES)
    assert deploy(grid, "fedvarp", 3, {2: lambda: grid.dead.add(600)}) == pytest.approx([1, 1, 1])


def test_rounds_without_replies_or_nodes_are_empty():
    grid = SuperLink(NODES)
    x = deploy(grid, "fedavg", 3, {2: lambda: grid.dead.update(NODES), 3: {}}, fraction_evaluate=1.0)
    assert x == pytest.approx([1 / 3] * 3)


def test_round_can_wait_for_nodes():
    grid = SuperLink(NODES)
    grid.get_node_ids = iter([NODES, [], [600]]).__next__
    deploy(grid, "fedavg", 2, min_available_nodes=1)
    assert grid.list_rounds(1) == [1, 2]


@pytest.mark.parametrize("metrics", [{"loss": [1.0, 2.0]}, {"loss": np.inf}, {'a,"\n': 1, "": 2}])
def test_odd_metrics_spoil_neither_the_update_nor_the_mean(metrics, tmp_path):
    grid = SuperLink(NODES)
    grid.faults[600] = replacing("metrics", MetricRecord({"num-examples": 5, **metrics}))
    assert deploy(grid, "fedavg", 1, fraction_evaluate=1.0, out=tmp_path / "run") == pytest.approx([1 / 3] * 3)
    for name in ("client.loss", "evaluate.loss"):
        assert read_column(tmp_path / "run", name) == pytest.approx([2 * 900 / 910])


def test_metrics_equal_flowers_mean():
    metrics = [{"num-examples": n, "loss": 1 / n, "scores": [n, 2]} for n in (3, 7, 11)]
    expected = aggregate_metricrecords([RecordDict({"m": MetricRecord(m)}) for m in metrics], "num-examples")
    assert dict(average_metrics(metrics)) == dict(expected)


def test_buffers_are_averaged_and_dtypes_kept(tmp_path):
    def build(value):
        arrays = {"n.running_mean": np.full(2, value, "f4"), "x": np.full((2, 3), value, "f8").T}
        arrays |= {"count": np.array(value), "half": np.full(1, value, "f2"), "none": np.zeros(0, "f4")}
        return ArrayRecord({name: Array(values) for name, values in arrays.items()})

    grid = SuperLink(NODES, step=lambda x, client: x)
    grid.faults = {node: replacing("arrays", build(2 * client)) for node, client in NODES.items()}
    strategy = fedsim.flower.strategy("fedavg", num_clients=3, server_lr=2.0, out=tmp_path / "run")
    for name, array in strategy.start(grid, build(0), 1).arrays.items():
        np.testing.assert_array_equal(
            array.numpy(), build(4 if name in ("x", "half") else 2)[name].numpy(), strict=True
        )


def test_robust_rule_reads_the_stored_updates():
    x = deploy(SuperLink(NODES), "trimmed_mean", 2, {2: {500: 0}}, f=0, over="stored")
    assert x == pytest.approx([2 / 3] * 3)


def test_double_thinning_is_reported_and_can_be_avoided(logged):
    deploy(SuperLink(NODES), "fedstale", 8, probabilities=0.5)
    x = deploy(SuperLink({500: 0}), "fedstale", 3, probabilities=0.5, beta=0, participation={"kind": "full"})
    assert x == pytest.approx([2, 0, 0])
    assert not logged()
    deploy(SuperLink({500: 0}), "fedstale", 8, probabilities=0.5)
    assert len(logged("participation=")) == 1


@pytest.mark.parametrize(
    ("key", "value"), [("identities", ["a", "a", "b"]), ("min_available_nodes", 4), ("metrics", {"store": "a.db"})]
)
def test_invalid_option_is_rejected(key, value):
    with pytest.raises(ScenarioError, match=f"^{key}:"):
        fedsim.flower.strategy("fedavg", num_clients=3, **{key: value})


@dataclass(frozen=True, kw_only=True)
class Custom(FedAvg):
    out: str = ""

    def step(self, state, cohort, sums):
        return state, np.full(3, len(self.out) * cohort.statistics.get("delta_square", 0.0))

    linear = False


def test_custom_rule_keeps_its_option_out_and_gets_the_norms(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert deploy(SuperLink(NODES), Custom(), 1, out="ab").tolist() == [6, 6, 6]
    assert not (tmp_path / "ab").exists()


@pytest.mark.parametrize("native", ["0", "1"])
@pytest.mark.parametrize(("count", "size"), [(0, 5), (3, 1), (9, 35_001)])
def test_sums_have_the_bits_of_a_plain_loop(native, count, size, monkeypatch):
    monkeypatch.setenv("FEDSIM_NATIVE", native)
    generator = np.random.default_rng(0)
    rows, weights = generator.standard_normal((count, size), np.float32), generator.standard_normal((count, 2))
    expected = sum(map(np.outer, weights, rows), np.zeros((2, size)))
    assert np.array_equal(sum_rows(list(rows), weights.T, size), expected)
