"""Small models: when `auto` gives them to the library, and that one call for many clients changes no bit."""

from dataclasses import replace

import numpy as np
import pytest

from fedsim.clients import batches
from fedsim.clients.kernels.lanes.batching import MultiLaneTrainer
from fedsim.clients.kernels.native import network, sums
from fedsim.clients.kernels.native.batches import draw_lane_batches
from fedsim.clients.kernels.native.examples import Dataset
from fedsim.clients.kernels.native.sums import add_rows
from fedsim.clients.kernels.native.whole_lane import WholeLane
from fedsim.clients.kernels.tracing.tracer import get_known_table, trace_table
from fedsim.clients.node import Node, collect_lanes_to_train_together, finish_training_tasks
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, Task, TrainingAdjustments
from fedsim.core.aggregation_requests import ClientBatchVectors, LinearSum, SquaredNorms
from fedsim.engine.experiment import build_experiment
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.modules.building import build_model
from fedsim.scenario import from_dict
from tests.clients.fakes import collect, ragged, with_targets
from tests.clients.test_streams import assert_as_alone, assert_same

SMALL = {"model": {"name": "mlp", "hidden": [7]}}
SHAPE = (2, 3, 5)


def create_trainer(data=None, **options):
    return Trainer(Mlp(hidden=(7,)), LocalTrainingConfig(kernel="native", **options), data or ragged(SHAPE), 1)


@pytest.mark.parametrize(
    ("sections", "kernel"),
    [
        ({}, "native"),
        ({"strategy": "scaffold", "client": {"momentum": 0.9, "augment": ["flip"]}}, "native"),
        ({"personal": {"method": "ditto"}}, "native"),
        ({"personal": {"method": "apfl"}}, "dense"),
        ({"strategy": {"name": "fedavg", "correction": {"name": "fedhyper", "form": "cl"}}}, "dense"),
        ({"participation": {"kind": "full", "select": {"how": "oort", "size": 2}}}, "native"),
        ({"strategy": "fedsam"}, "native"),
        ({"strategy": "fedlc", "client": {"optimizer": "adam"}}, "native"),
        ({"client": {"optimizer": "adam"}}, "dense"),
        ({"client": {"batch_size": 257}}, "dense"),
        ({"client": {"lane_bytes": 10**6}}, "dense"),
    ],
)
def test_auto_takes_the_library_unless_a_lane_saves_python(sections, kernel, scenario):
    assert build_experiment(from_dict(scenario | SMALL | sections)).trainer.kernel_choice.kernel == kernel


@pytest.mark.parametrize(("size", "kernel"), [(19, "native"), (20, "dense")])
def test_a_hook_on_the_loss_gets_lanes_if_a_node_has_many_participants(size, kernel, scenario):
    data = scenario["data"] | {"partition": "iid", "clients": 24}
    sections = {"data": data, "strategy": "fedlc", "participation": {"kind": "full", "select": {"size": size}}}
    assert build_experiment(from_dict(scenario | SMALL | sections)).trainer.kernel_choice.kernel == kernel


def test_a_run_that_began_on_pytorch_keeps_its_kernel(scenario):
    new = from_dict(scenario | SMALL)
    old = replace(new, client=replace(new.client, began_on_pytorch=True))
    assert build_experiment(old).trainer.kernel_choice.kernel == "dense"


@pytest.mark.parametrize("strategy", ["fedvarp", "scaffold"])
def test_all_nodes_of_a_round_train_in_one_call(strategy, run, calls):
    run("auto", **SMALL, strategy=strategy, rounds=3)
    assert (calls["train_clients"], calls["train"], calls["differentiate"]) == (3, 12, 0)


@pytest.mark.parametrize("seed", range(24))
def test_one_call_has_the_bits_of_a_call_for_each_client(seed, calls, monkeypatch):
    r = np.random.default_rng(seed)

    def pick(**options):
        return {name: value for name, value in options.items() if r.random() < 0.5}

    clients = np.arange(7)
    if seed % 3 == 0:
        monkeypatch.setattr(Dataset, "open", lambda *_: None)
        clients = np.delete(clients, 4)
    options = pick(local_steps=3, momentum=0.5, weight_decay=0.1, proximal_mu=0.3, augment=("crop", "flip"))
    trainer = create_trainer(batch_size=4, **options)
    rows = r.normal(0, 0.1, (3, len(clients), trainer.layout.size)).astype(np.float32)
    limits = r.integers(1, 4, len(clients))
    adjustments = TrainingAdjustments(**pick(shift=rows[0], decay=0.2, frozen=frozenset({1}), max_steps=limits))
    inputs = pick(params=rows[1], optimizer_state=rows[2]) | {"build_adjustments": lambda _: adjustments}
    together = collect(trainer, clients, **inputs)
    assert calls == {"train_clients": 1, "train": len(clients)}
    monkeypatch.setattr(WholeLane, "accepts", lambda *_: False)
    alone = collect(trainer, clients, **inputs)
    assert_same(together, alone)
    np.testing.assert_array_equal(together.optimizer_state, alone.optimizer_state)


def test_the_library_draws_the_batches_that_numpy_draws():
    r = np.random.default_rng(0)
    for seed in range(300):
        amount = {("local_steps", "local_epochs")[seed % 2]: int(r.integers(1, 6))}
        work = LocalTrainingConfig(batch_size=int(r.integers(1, 20)), drop_last=seed % 3 == 0, **amount)
        counts = r.integers(r.choice([3, 30, 300]), size=r.integers(1, 6))
        inputs = work, seed, int(r.integers(1, 99)), r.integers(10**6, size=len(counts)), counts, TrainingAdjustments()
        found, expected = draw_lane_batches(*inputs), batches.draw_lane_batches(*inputs)
        rows = np.arange(len(counts))
        sizes = expected.batch_sizes.select_clients(rows)
        np.testing.assert_array_equal(found.batch_sizes.select_clients(rows), sizes, strict=True)
        np.testing.assert_array_equal(found.positions[sizes > 0], expected.positions[sizes > 0], strict=True)


@pytest.mark.parametrize(("config", "shape"), [(Linear(), (3,)), (Mlp(hidden=(5, 1)), (2, 3)), (Mlp(), SHAPE)])
def test_a_known_table_equals_the_traced_one(config, shape):
    module = build_model(config, shape, 4)
    known, traced = get_known_table(config, module, shape), trace_table(module, shape)
    assert known.submodules == traced.submodules
    for ours, theirs in zip(known.layers, traced.layers, strict=True):
        assert (ours.inputs, ours.shape, ours.name) == (theirs.inputs, theirs.shape, theirs.name)
        assert (type(ours.operation), vars(ours.operation)) == (type(theirs.operation), vars(theirs.operation))


def test_a_long_lane_returns_to_python_for_signals(calls, monkeypatch):
    trainer = create_trainer(batch_size=4, local_steps=2)
    expected = collect(trainer, np.arange(7))
    monkeypatch.setattr(network.Network, "count_steps_per_call", lambda *_: 5)
    assert_same(collect(trainer, np.arange(7)), expected)
    assert calls["train_clients"] == 1 + 4


@pytest.mark.parametrize("differs", [None, "round", "params", "adjustments"])
def test_joined_lanes_equal_separate_ones(differs):
    trainer = create_trainer(batch_size=4)
    params = trainer.create_initial_model()
    first, second = (trainer.lane_splitter.split_into_lanes(params, np.arange(k, 7, 2), 1)[0] for k in (0, 1))
    changes = {
        "round": {"round": 2},
        "params": {"params": 2 * params},
        "adjustments": {"build_adjustments": lambda _: TrainingAdjustments(lr_factor=0.5)},
    }
    assert_as_alone([first, replace(second, **changes.get(differs, {}))])


def test_a_wrong_label_and_a_diverging_client_are_named():
    data = ragged(SHAPE)
    x, y = data.x.copy(), data.y.copy()
    y[data.order[data.offsets[3]]] = 9
    x[data.order[data.offsets[0]]] = np.inf
    trainer = create_trainer(replace(with_targets(data, y, 4), x=x), batch_size=4)
    params = trainer.create_initial_model()
    started = [Node(k, trainer).begin_task(Task(1, params, np.arange(k, 7, 2), {})) for k in (0, 1)]
    replies = [*finish_training_tasks(started, MultiLaneTrainer().train(collect_lanes_to_train_together(started)))]
    assert [(one.client, one.kind) for reply in replies for one in reply.failures] == [(0, "non-finite"), (3, "raised")]
    assert [reply.clients.tolist() for reply in replies] == [[2, 4, 6], [1, 5]]


@pytest.mark.parametrize("count", [0, 1, 16, 35])
def test_a_sum_adds_its_rows_in_turn(count):
    r = np.random.default_rng(count)
    weights, rows = r.normal(size=count), r.normal(size=(count, 37)).astype(np.float32)
    expected = np.einsum("i,ij->j", np.tile(weights, 2), np.vstack([rows, rows]))
    assert add_rows(add_rows(None, weights, rows), weights, rows).tobytes() == expected.tobytes()


@pytest.mark.parametrize("share_stored", [0, 0.6, 1])
def test_one_call_adds_a_lane_as_each_request_does(share_stored):
    r = np.random.default_rng(1)
    fresh, stale = r.normal(size=(2, 40))
    served = {
        "plain": LinearSum(fresh),
        "squares": SquaredNorms(fresh, stale),
        "stale": LinearSum(stale, fresh),
        "fresh squares": SquaredNorms(stale),
    }
    others = {"rounded": LinearSum(fresh, stored=True), "control": LinearSum(fresh, of="control")}
    found, expected = dict.fromkeys(served | others), dict.fromkeys(served)
    for places in np.split(np.delete(np.arange(40), 7), [35, 36]):
        owners = np.flatnonzero(r.random(len(places)) < share_stored)
        updates, stored = (r.standard_normal((len(rows), 37), np.float32) for rows in (places, owners))
        vectors = {"cohort": places}, {"delta": updates}, {"delta": (owners, stored)}, {"delta": updates.round()}.get
        terms = ClientBatchVectors(*vectors, places, add_rows, sums.multiply_rows, None, sums.multiply_and_square)
        found |= sums.add_lane(others | served, found, terms)
        for name, request in served.items():
            expected[name] = request.add_client_batch(expected[name], terms)
            assert found[name].tobytes() == expected[name].tobytes(), name
    assert [found[name] for name in others] == [None, None]
