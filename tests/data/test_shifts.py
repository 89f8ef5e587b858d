"""The partitions for label, feature and domain shift."""

import numpy as np
import pytest
import yaml
from PIL import Image

import fedsim
from fedsim.cli.scenario.data import data as show_data
from fedsim.core import ScenarioError
from fedsim.data.partitions.classes import Classes
from fedsim.data.partitions.dirichlet import Dirichlet
from fedsim.data.partitions.label_swap import LabelSwap
from fedsim.data.partitions.long_tail import LongTail
from fedsim.data.server_examples import take_server_examples
from fedsim.scenario import from_dict, load

CIFAR_LABELS = np.arange(50_000) % 10
DOMAINS = np.array(["art", "photo", "sketch"])
PLUGINS = """
import numpy as np
import pandas as pd
import torch

def images():
    file = np.load("data.npz")
    dataset = torch.utils.data.TensorDataset(torch.from_numpy(file["x"]), torch.from_numpy(file["y"]))
    dataset.domain = file["domain"]
    return dataset

def arrays():
    return dict(np.load("data.npz"))

def frame():
    return pd.read_csv("data.csv")

class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = torch.nn.Linear(2, 2, bias=False), torch.nn.Linear(2, 3, bias=False)
        self.body.weight.data = torch.eye(2)
        self.head.weight.data = torch.tensor([[1.0, 0], [0, 1], [-1, -1]])

    def forward(self, x):
        return self.head(self.body(x))
"""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    """Write 360 images of 4 classes and 3 domains, as arrays and as a table."""
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).normal(size=(360, 2, 6, 6)).astype(np.float32)
    y, domain = np.arange(360) % 4, DOMAINS[np.arange(360) % 3]
    np.savez("data.npz", x=x, y=y, domain=domain)
    rows = (f"{a:.3f},{name},{label}" for a, name, label in zip(x[:, 0, 0, 0], domain, y, strict=True))
    (tmp_path / "data.csv").write_text("\n".join(["a,domain,label", *rows]))
    (tmp_path / "own.py").write_text(PLUGINS)


def scenario(partition, data=None, **keys):
    source = data or {"dataset": "npz", "path": "data.npz"}
    section = {"clients": 6, "partition": partition, **source}
    return {"name": "shift", "rounds": 1, "data": section, "model": {"name": "linear"}, **keys}


def load_data(partition, data=None, **keys):
    return from_dict(scenario(partition, data, **keys)).load_data()


def read(data, client):
    rows = data.rows(np.array([client]), np.arange(data.num_examples[client])[None])
    return rows.x[0], rows.y[0]


WITH_OWN_TESTS = {"dataset": "npz", "path": "data.npz", "test_per_client": 0.25}


def test_a_long_tail_of_cifar_10_has_the_published_sizes():
    kept = LongTail(ratio=100).assign_clients(CIFAR_LABELS, 10, seed=0) >= 0
    assert np.bincount(CIFAR_LABELS[kept]).tolist() == [5000, 2997, 1796, 1077, 645, 387, 232, 139, 83, 50]
    assert np.bincount(load_data({"kind": "long_tail", "ratio": 8}).test.y).tolist() == [18] * 4


@pytest.mark.parametrize(("capped", "deviation"), [(False, 220), (True, 160)])
def test_the_cap_narrows_the_sizes(capped, deviation):
    partition = Dirichlet(alpha=0.5, capped=capped)
    sizes = [np.bincount(partition.assign_clients(CIFAR_LABELS, 100, seed)).std() for seed in range(10)]
    assert np.mean(sizes) == pytest.approx(deviation, rel=0.08)


@pytest.mark.parametrize("alpha", [1e-6, 0.5])
def test_a_client_with_the_mean_size_gets_no_later_label(alpha):
    owners = Dirichlet(alpha=alpha, capped=True).assign_clients(CIFAR_LABELS, 8, seed=1)
    counts = np.bincount(owners * 10 + CIFAR_LABELS).copy()
    counts.resize(8, 10)
    is_full = np.cumsum(counts, axis=1)[:, :-1] >= 50_000 / 8
    assert is_full.any()
    assert not counts[:, 1:][is_full].any()


def test_each_client_has_its_classes_and_holders_share_equally(caplog):
    counts = load_data({"kind": "classes", "per_client": 2}).label_counts()
    assert (np.count_nonzero(counts, axis=1) == 2).all()
    assert counts[np.arange(6), np.arange(6) % 4].all()
    assert all(np.ptp(column[column > 0]) <= 1 for column in counts.T)
    assert not caplog.records
    owners = Classes(per_client=1).assign_clients(CIFAR_LABELS, 3, seed=0)
    assert (owners == np.where(CIFAR_LABELS < 3, CIFAR_LABELS, -1)).all()
    assert "data.partition.per_client" in caplog.text


@pytest.mark.parametrize(("mode", "changed"), [("any", 0.45), ("other", 0.6), ("pair", 0.6)])
def test_label_noise_changes_only_the_training_labels_of_its_clients(mode, changed):
    noise = {"kind": "label_noise", "share": 0.5, "who": "last", "rate": 0.6, "mode": mode}
    clean, noisy = (load_data(partition, WITH_OWN_TESTS) for partition in ({"kind": "iid"}, noise))
    steps = [(read(noisy, client)[1] - read(clean, client)[1]) % 4 for client in range(6)]
    assert not np.any(steps[:3])
    assert np.mean(np.array(steps[3:]) > 0) == pytest.approx(changed, abs=0.12)
    assert set(np.ravel(steps)) == ({0, 1} if mode == "pair" else {0, 1, 2, 3})
    assert (noisy.test.y == clean.test.y).all()
    assert (read(noisy.own_test, 5)[1] == read(clean.own_test, 5)[1]).all()
    assert (take_server_examples(noisy, 50, 0)[1].y == take_server_examples(clean, 50, 0)[1].y).all()
    assert (load_data(noise, validation=0.3).test.y == load_data({"kind": "iid"}, validation=0.3).test.y).all()


def test_each_client_draws_its_noise_rate():
    noise = scenario({"kind": "label_noise", "share": 1, "rate": [0.2, 0.6], "mode": "other"})
    partition = from_dict(noise).data.partition
    owners = partition.assign_clients(CIFAR_LABELS, 20, 0)
    wrong = partition.apply_label_changes(CIFAR_LABELS, owners, 20, 0) != CIFAR_LABELS
    rates = np.bincount(owners, wrong) / np.bincount(owners)
    assert 0.17 < rates.min() < 0.3
    assert 0.5 < rates.max() < 0.63


def test_rotation_turns_clients_by_block_and_the_test_set_in_turn():
    rotation = {"kind": "rotation", "angles": [0, 90, -90]}
    plain, turned = (load_data(partition, WITH_OWN_TESTS) for partition in ({"kind": "iid"}, rotation))
    for client, turns in enumerate([0, 0, 1, 1, 3, 3]):
        for before, after in ((plain, turned), (plain.own_test, turned.own_test)):
            assert (read(after, client)[0] == np.rot90(read(before, client)[0], turns, (2, 3))).all()
    for first, turns in enumerate([0, 1, 3]):
        assert (turned.test.x[first::3] == np.rot90(plain.test.x[first::3], turns, (2, 3))).all()
    # Counterclockwise: the top right pixel moves to the top left.
    assert read(turned, 2)[0][0, 0, 0, 0] == read(plain, 2)[0][0, 0, 0, -1]


def test_feature_noise_grows_with_the_id_and_is_drawn_once():
    noise = {"kind": "feature_noise", "sd": 0.5}
    plain, noisy = (load_data(partition, WITH_OWN_TESTS) for partition in ({"kind": "iid"}, noise))
    for client in range(6):
        for before, after in ((plain, noisy), (plain.own_test, noisy.own_test)):
            difference = read(after, client)[0] - read(before, client)[0]
            assert difference.std() == pytest.approx(0.1 * client, rel=0.08)
            assert abs(difference.mean()) < 0.05
    assert (noisy.rows(np.array([5]), np.array([[7]])).x[0, 0] == read(noisy, 5)[0][7]).all()
    assert (noisy.test.x == plain.test.x).all()


def test_nested_partitions_give_the_same_examples_when_read_lazily():
    partition = {"kind": "dirichlet", "alpha": 5, "capped": True}
    for outer in (
        {"kind": "feature_noise"},
        {"kind": "label_noise", "share": 0.5, "rate": 1, "mode": "pair"},
        {"kind": "domains"},
        {"kind": "label_swap", "share": 0.5},
        {"kind": "rotation"},
        {"kind": "long_tail", "ratio": 2},
        {"kind": "fraction", "share": 0.9},
    ):
        partition = {**outer, "of": partition}
    stored = load_data(partition, WITH_OWN_TESTS)
    lazy = load_data(partition, {"dataset": "./own.py:images", "lazy": True, "test_per_client": 0.25})
    assert stored.shift.turns.any()
    assert stored.shift.noise_sd.any()
    assert (stored.y != stored.clean_y).any()
    for client in range(6):
        for first, second in ((stored, lazy), (stored.own_test, lazy.own_test)):
            assert all(map(np.array_equal, read(first, client), read(second, client)))
    assert (stored.test.x == lazy.test.x[:]).all()


def test_a_subclass_of_label_swap_keeps_its_override():
    class Reversed(LabelSwap):
        def apply_label_changes(self, labels, owners, clients, seed):
            return 9 - labels

    partition = LongTail(ratio=1, of=Reversed(share=1))
    assert (partition.apply_label_changes(CIFAR_LABELS, None, 4, 0) == 9 - CIFAR_LABELS).all()


def write_image_folder(folder):
    for index in range(360):
        path = folder / DOMAINS[index % 3] / str(index % 4) / f"{index}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (4, 4), (index % 3 * 100, index % 4 * 60, 0)).save(path)


@pytest.mark.parametrize(
    "source",
    [
        {"dataset": "npz", "path": "data.npz"},
        {"dataset": "table", "path": "data.csv", "label": "label"},
        {"dataset": "image_folder", "path": "images", "size": 4},
        {"dataset": "./own.py:arrays"},
        {"dataset": "./own.py:frame", "label": "label"},
    ],
    ids=lambda source: source["dataset"],
)
def test_domains_get_blocks_of_clients_and_a_held_out_one_is_only_tested(source, tmp_path):
    if source["dataset"] == "image_folder":
        write_image_folder(tmp_path / "images")
    data = load_data({"kind": "domains", "held_out": ["photo"]}, source)
    assert data.domains.names == tuple(DOMAINS)
    assert data.num_examples.tolist() == [32] * 6
    assert data.domains.rows[data.order].tolist() == [0] * 96 + [2] * 96
    assert np.bincount(data.domains.test).tolist() == [24, 120, 24]
    if "label" in source:
        assert data.input_shape == (1,)


def test_a_run_reports_each_domain(tmp_path):
    keys = scenario({"kind": "domains", "held_out": ["photo"]})
    result = fedsim.run(keys, out=tmp_path / "runs")
    data, final = from_dict(keys).load_data(), result.summary["final"]
    model = np.load(result.folder / "params.npz")
    weight, bias = (model[name] for name in sorted(model.files, key=lambda name: -model[name].ndim))
    is_right = (data.test.x.reshape(len(data.test), -1) @ weight.T + bias).argmax(axis=1) == data.test.y
    for domain, name in enumerate(DOMAINS):
        assert final[f"domain_accuracy.{name}"] == pytest.approx(is_right[data.domains.test == domain].mean())


def test_fedsim_data_shows_the_shifts(tmp_path, capsys):
    noise = {"kind": "label_noise", "share": 0.5, "rate": 1, "mode": "pair", "of": {"kind": "feature_noise"}}
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(scenario({"kind": "domains", "held_out": ["art"], "of": noise})))
    show_data("s.yaml")
    lines = {line.partition("  ")[0]: line.partition("  ")[2].split() for line in capsys.readouterr().out.splitlines()}
    assert lines["share of wrong labels"][0:4:3] == ["0.00", "1.00"]
    assert lines["feature noise"][0:4:3] == ["0.000", "0.100"]
    assert lines["art"][:3] == ["0", "0", "120"]
    assert lines["sketch"][:3] == ["3", "96", "24"]


@pytest.mark.parametrize(
    ("partition", "source", "key"),
    [
        ({"kind": "rotation", "angles": [45]}, None, "data.partition.angles"),
        ({"kind": "rotation"}, {"dataset": "table", "path": "data.csv", "label": "label"}, "data.partition"),
        ({"kind": "rotation"}, {"dataset": "npz", "path": "wide.npz"}, "data.partition"),
        ({"kind": "feature_noise"}, {"dataset": "npz", "path": "tokens.npz"}, "data.partition"),
        ({"kind": "label_noise", "share": 1, "rate": [0.5, 0.1]}, None, "data.partition.rate"),
        ({"kind": "classes", "per_client": 5}, None, "data.partition.per_client"),
        ({"kind": "domains", "held_out": ["clipart"]}, None, "data.partition.held_out"),
        ({"kind": "domains", "held_out": DOMAINS.tolist()}, None, "data.partition.held_out"),
        ({"kind": "domains", "of": {"kind": "domains"}}, None, "data.partition.of"),
        ({"kind": "domains"}, {"dataset": "digits"}, "data.partition.kind"),
        ({"kind": "domains"}, {"dataset": "npz", "path": "data.npz", "clients": 2}, "data.clients"),
        (
            {"kind": "domains", "column": "site"},
            {"dataset": "table", "path": "data.csv", "label": "label"},
            "data.partition.column",
        ),
    ],
)
def test_bad_input_names_its_key(partition, source, key):
    np.savez("wide.npz", x=np.zeros((40, 1, 2, 3), np.float32), y=np.arange(40) % 2)
    np.savez("tokens.npz", x=np.ones((40, 3), np.int64), y=np.arange(40) % 2)
    with pytest.raises(ScenarioError, match=f"{key}:"):
        load_data(partition, source)


@pytest.mark.parametrize(
    ("outer", "row"),
    [
        ({"kind": "fraction", "share": 1}, [1.147877, -0.199919]),
        ({"kind": "label_noise", "share": 0.34, "who": "last", "rate": 1, "mode": "pair"}, [1.035674, -0.590604]),
    ],
)
@pytest.mark.slow
def test_the_trace_of_a_small_classifier(outer, row, tmp_path):
    (tmp_path / "six.csv").write_text("a,b,label\n1,0,0\n2,1,0\n0,1,1\n1,2,1\n-1,0,2\n1,-2,2\n")
    keys = scenario(
        {**outer, "of": {"kind": "classes", "per_client": 1}},
        {"dataset": "table", "path": "six.csv", "test_path": "six.csv", "label": "label", "clients": 3},
        rounds=3,
        model={"name": "./own.py:Classifier"},
        client={"lr": 0.5, "local_steps": 2, "batch_size": 6},
        participation={"kind": "schedule", "cohorts": [[0], [1], [0, 1, 2]]},
    )
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(keys))
    result = fedsim.run(load("s.yaml"), out=tmp_path / "runs")
    assert np.load(result.folder / "params.npz")["body.weight"][0] == pytest.approx(row, abs=2e-6)
