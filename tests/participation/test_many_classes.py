"""Whatever reads the clients' labels needs memory in proportion to the examples, and not to clients times classes."""

import json
import tracemalloc

import numpy as np
import pytest
from numpy.testing import assert_allclose

from fedsim.cli import main
from fedsim.data import Partitioned, client_labels
from fedsim.data.client_labels import describe_clients, read_client_labels
from fedsim.engine.experiment import build_experiment
from fedsim.participation.distributions import LabelDirichlet
from fedsim.participation.label_shift import ShiftMeter
from fedsim.participation.membership import GroupEnvironment
from fedsim.participation.schedules.statistics import correlate_labels_with_participation
from fedsim.participation.traces.tie import score_clients
from fedsim.scenario import load

CLIENTS, CLASSES = 5500, 2000


def draw_data(clients=60, classes=90):
    generator = np.random.default_rng(0)
    offsets = np.append(0, generator.integers(0, 5, clients).cumsum())
    y = generator.integers(classes, size=offsets[-1])
    y[::17] = -100
    return Partitioned(np.zeros((len(y), 1)), y, generator.permutation(len(y)), offsets, classes, None)


def test_the_counts_of_some_clients_are_rows_of_all():
    data, some = draw_data(), np.array([7, 0, 59, 7, 30])
    assert np.array_equal(data.label_counts(some), data.label_counts()[some])
    assert data.label_counts(some[:0]).shape == (0, 90)
    assert data.label_counts().sum() == (data.y >= 0).sum()


def read_everything(data):
    generator = np.random.default_rng(1)
    world, labels = describe_clients(data, 3, "."), read_client_labels(data)
    group = GroupEnvironment.create(world, np.arange(5, 50), 4)
    meter = ShiftMeter(data.num_examples.astype(float))
    for _ in range(20):
        meter.add_round(generator.choice(data.num_clients, 8, replace=False))
    shift, rates = meter.measure(labels, 0), generator.random(data.num_clients)
    return (
        *(shift.data, shift.training, shift.by_chance),
        *(score_clients(world, None), score_clients(group, [int(data.y[1])]), LabelDirichlet().draw(group)),
        correlate_labels_with_participation(rates, labels.counts),
    )


def test_sparse_counts_give_the_results_of_dense_ones(monkeypatch):
    data = draw_data()
    dense = read_everything(data)
    monkeypatch.setattr(client_labels, "_MIN_DENSE_CELLS", 0)
    assert not isinstance(read_client_labels(data).counts, np.ndarray)
    for found, expected in zip(read_everything(data), dense, strict=True):
        assert np.shape(found) == np.shape(expected)
        assert_allclose(found, expected, rtol=1e-12)


def test_the_correlations_are_numpys():
    counts, rates = draw_data(classes=6).label_counts(), np.random.default_rng(1).random(60)
    known = counts.any(axis=1)
    expected = np.corrcoef(rates[known], (counts[known] / counts[known].sum(axis=1, keepdims=True)).T)[0, 1:]
    assert_allclose(correlate_labels_with_participation(rates, counts), expected)
    assert np.isnan(correlate_labels_with_participation(rates, np.tile([1, 2, 7], (60, 1)))).all()


@pytest.fixture
def scenario(tmp_path):
    rows = [f"{k % 97 / 97:.3f},c{k % CLASSES},{k // 2}\n" for k in range(2 * CLIENTS)]
    (tmp_path / "train.csv").write_text("a,species,user\n" + "".join(rows))
    (tmp_path / "test.csv").write_text("a,species,user\n" + "".join(rows[:20]))
    (tmp_path / "log.csv").write_text("device,start,end\n" + "".join(f"{k},0,{3600 * (k + 1)}\n" for k in range(10)))
    keys = {
        "name": "species",
        "rounds": 2,
        "data": {
            "dataset": "table",
            "path": "train.csv",
            "test_path": "test.csv",
            "label": "species",
            "client": "user",
        },
        "model": "linear",
        "participation": {"kind": "trace", "file": "log.csv", "round_s": 3600, "assign": "random", "tie": 0.8},
    }
    (tmp_path / "s.yaml").write_text(json.dumps(keys))
    return tmp_path / "s.yaml"


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["run", *(pytest.param(name, marks=pytest.mark.full) for name in ("participation", "data"))]
)
def test_no_command_holds_an_array_of_clients_by_classes(command, scenario, capsys):
    tracemalloc.start()
    try:
        if command == "run":
            assert build_experiment(load(scenario)).population.num_clients == CLIENTS
        else:
            assert main([command, str(scenario)]) == 0
            assert ("label shift" if command == "participation" else "very many classes") in capsys.readouterr().out
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 8 * CLIENTS * CLASSES
