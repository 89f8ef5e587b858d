"""Clients are scored on their own test examples, with their own head, statistics and fine-tuning rate."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch import nn

import fedsim
from fedsim.cli.results.report import report
from fedsim.clients.personal.private_tensor_selection import find_head_and_norm_tensors
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.models.modules.building import build_parameter_layout
from fedsim.scenario import from_dict

BASE = {"name": "scores", "rounds": 2, "model": "linear", "evaluate": {"every": 100, "clients": "all"}}


@pytest.fixture(autouse=True)
def _work_in(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


# In the data below, the label of a test example names its owner: 0, 1 or 2, and 3 for a stranger.
NAMES = np.array(["007", "a", "b", "stranger"])
TRAIN, TEST = np.arange(24) % 3, np.array([2, 0, 3, 2, 1, 2])
LABELS = np.arange(24) % 4


def write_leaf(labels=LABELS, test_labels=TEST):
    for part, owners, y in (("train", TRAIN, labels), ("test", TEST, test_labels)):
        users = {
            NAMES[k]: {"x": [[0.5] * 784] * int((owners == k).sum()), "y": y[owners == k].tolist()}
            for k in dict.fromkeys(owners)
        }
        Path("leaf", part).mkdir(parents=True)
        Path("leaf", part, "a.json").write_text(json.dumps({"users": [*users], "user_data": users}))
    return {"dataset": "femnist", "path": "leaf", "normalise": {"mean": [0.25], "std": [2.0]}}


def write_folders(labels=LABELS, test_labels=TEST):
    for part, owners, y in (("train", TRAIN, labels), ("test", TEST, test_labels)):
        for number, (owner, label) in enumerate(zip(owners, y, strict=True)):
            path = Path(part, NAMES[owner], str(label), f"{number}.png")
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("L", (4, 4), number).save(path)
    return {"dataset": "image_folder", "path": "train", "test_path": "test", "size": 4}


def write_tables():
    pd.DataFrame({"site": NAMES[TRAIN], "x": np.arange(24) / 2, "y": LABELS}).to_csv("train.csv", index=False)
    pd.DataFrame({"y": TEST, "x": np.arange(6.0), "site": NAMES[TEST]}).to_csv("test.csv", index=False)
    keys = {"label": "y", "client": "site", "divide_by": 3, "normalise": "channel"}
    return {"dataset": "table", "path": "train.csv", "test_path": "test.csv", **keys}


def write_npz():
    x = np.arange(24, dtype=np.uint8)[:, None]
    np.savez("a.npz", x=x, y=LABELS, client=NAMES[TRAIN], x_test=x[:6], y_test=TEST, client_test=NAMES[TEST])
    return {"dataset": "npz", "path": "a.npz", "partition": "natural", "divide_by": 255}


def write_frames():
    write_tables()
    Path("frames.py").write_text(
        "import pandas as pd\ndef load(): return pd.read_csv('train.csv'), pd.read_csv('test.csv')\n"
    )
    return {"dataset": "./frames.py:load", "label": "y", "client": "site"}


def read_client_tests(data):
    tests = data.own_test
    return [tests.rows(np.array([k]), np.arange(count)[None]) for k, count in enumerate(tests.num_examples)]


@pytest.mark.parametrize("write", [write_leaf, write_folders, write_tables, write_npz, write_frames])
def test_each_client_gets_its_examples_of_a_given_test_set(write):
    scenario = from_dict(BASE | {"data": write()})
    data = build_experiment(scenario).data
    assert sorted(data.test.y) == sorted(TEST)
    for client, rows in enumerate(read_client_tests(data)):
        assert rows.y[0].tolist() == [client] * (client == TEST).sum()
        np.testing.assert_array_equal(rows.x[0], np.asarray(data.test.x)[data.test.y == client])


@pytest.mark.parametrize("write", [write_leaf, write_folders])
@pytest.mark.slow
def test_personal_models_are_scored_on_the_given_test_examples(write, caplog):
    # Each client trains on a single label, which none of its test examples has.
    keys = {"data": write(labels=TRAIN + 1, test_labels=(TEST + 1) % 3 + 1), "personal": {"method": "ditto"}}
    run = fedsim.run(BASE | keys, out="run", client={"local_steps": 3, "lr": 0.5})
    assert run.summary["judged"]["on"] == "the own test part of each client"
    assert run.final["personal_accuracy_mean"] == 0
    assert "evaluate.clients" not in caplog.text


def test_a_table_may_name_only_some_clients_in_its_test_file(caplog):
    data = write_tables()
    Path("test.csv").write_text("site,x,y\n007,1.5,0\n,2.5,1\n007,3.5,\n")
    run = fedsim.run(BASE, data=data | {"missing": "drop"}, out="run")
    assert run.summary["judged"]["clients"] == 1
    assert "2 of 3 clients" in caplog.text
    Path("test.csv").write_text("x,y\n1.5,0\n")
    assert from_dict(BASE | {"data": data}).load_data().own_test is None


def test_examples_that_are_split_off_keep_their_client():
    np.savez("a.npz", x=TRAIN[:, None] / 2, y=LABELS, client=NAMES[TRAIN])
    Path("a.txt").write_text("a" * 50 + "b" * 50 + "c" * 50)
    for keys, scale in (
        ({"dataset": "npz", "path": "a.npz", "partition": "natural"}, 2),
        ({"dataset": "text", "path": "a.txt", "clients": 3, "window": 4}, 1),
    ):
        model = "linear" if scale == 2 else "embedding-gru"
        data = from_dict(BASE | {"data": keys, "model": model}).load_data()
        assert data.own_test.num_examples.sum() == len(data.test)
        assert [set(scale * rows.x.ravel()) for rows in read_client_tests(data)] == [{0}, {1}, {2}]


@pytest.mark.parametrize("memory_limit", [0, 2**20], ids=["on demand", "in memory"])
def test_a_synthetic_client_is_scored_on_the_test_examples_of_its_distribution(memory_limit, monkeypatch):
    monkeypatch.setattr("fedsim.data.synthetic._MAX_IN_MEMORY_BYTES", memory_limit)
    keys = BASE | {"data": {"dataset": "synthetic", "clients": 3, "dimension": 4, "examples": 8, "test_examples": 30}}
    data = from_dict(keys).load_data()
    for client, rows in enumerate(read_client_tests(data)):
        np.testing.assert_array_equal(rows.x[0], data.test.x[client::3])
        np.testing.assert_array_equal(rows.y[0], data.test.y[client::3])
    final = fedsim.run(keys, out="run").final
    assert final["client_accuracy_mean"] == pytest.approx(final["test_accuracy"])
    assert from_dict(keys | {"pooled": True}).load_data().own_test.num_examples.tolist() == [30]
    assert from_dict(keys | {"validation": 0.25}).load_data().own_test.num_examples.tolist() == [2, 2, 2]


def test_client_ids_of_the_wrong_length_are_rejected():
    data = write_npz()
    np.savez("a.npz", **dict(np.load("a.npz")) | {"client_test": NAMES})
    with pytest.raises(ScenarioError, match=r"data\.partition\.column.*client_test"):
        from_dict(BASE | {"data": data})


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_scores_on_training_examples_are_marked(caplog):
    keys = BASE | {"data": {"dataset": "digits", "clients": 3}, "metrics": {"store": "runs.db"}}
    comparison = fedsim.compare(keys, ["fedavg", "mifa"], seeds=1, out="study", evaluate__on_training_examples=True)
    assert "training examples" not in caplog.text
    assert "on training examples" in comparison._repr_html_()
    report([str(comparison.entries[0].outcome.folder)], Path("report.html"))
    assert "on training examples" in Path("report.html").read_text()


@pytest.mark.parametrize("method", [None, "fedbabu", pytest.param("fedper", marks=pytest.mark.full)])
@pytest.mark.slow
def test_fine_tuning_has_a_rate_of_its_own(method):
    keys = BASE | {
        "data": {"dataset": "digits", "clients": 4, "partition": {"kind": "dirichlet", "alpha": 0.1}},
        "model": {"name": "mlp", "hidden": [8]},
        "personal": method and {"method": method},
        "evaluate": BASE["evaluate"] | {"personal_epochs": 1},
        # Nobody trains in round 2, so the schedule can only act on fine-tuning.
        "participation": {"kind": "schedule", "cohorts": [[0, 1, 2, 3], []]},
        "client": {"local_steps": 1, "lr": 0.2},
    }

    def score(out, **more):
        return fedsim.run(keys, out=out, **more).final["personal_accuracy_mean"]

    constant = score("constant")
    assert score("decayed", client__lr_decay=1e-6) == constant
    assert score("slow", evaluate__personal_lr=1e-6) < constant - 0.1


def test_a_fine_tuning_rate_needs_fine_tuning():
    keys = BASE | {"data": {"dataset": "digits", "clients": 3}, "evaluate": {"clients": "all", "personal_lr": 0.1}}
    with pytest.raises(ScenarioError, match=r"evaluate\.personal_lr"):
        from_dict(keys)
    from_dict(keys | {"personal": {"method": "fedbabu"}})


class Late(nn.Module):
    def __init__(self, normalize_output=False):
        super().__init__()
        self.out, self.first = nn.Linear(4, 10), nn.Linear(64, 4)
        self.norm, self.unused = nn.BatchNorm1d(10 if normalize_output else 4), nn.Linear(4, 4)
        self.temperature = nn.Parameter(torch.ones(()))
        self.normalize_output = normalize_output

    def forward(self, x):
        hidden = self.first(x.flatten(1))
        if self.normalize_output:
            return self.norm(self.out(hidden))
        return nn.functional.linear(self.norm(hidden).relu(), self.out.weight, self.out.bias) / self.temperature


@pytest.mark.parametrize(("normalize_output", "layers"), [(False, {"out"}), (True, {"out", "norm"})])
def test_the_head_is_the_layer_that_gives_the_outputs(normalize_output, layers):
    module = Late(normalize_output)
    head = find_head_and_norm_tensors(module, build_parameter_layout(module), torch.ones(2, 64)).head
    assert {name.partition(".")[0] for name in head} == layers
    assert module.training


def test_the_head_is_the_layer_that_runs_last():
    keys = {"data": {"dataset": "digits", "clients": 3}, "personal": {"method": "fedper"}}
    scenario = from_dict(BASE | keys | {"model": {"name": f"{__name__}:Late"}})
    assert build_experiment(scenario).trainer.segments.private_names == {"out.weight", "out.bias"}


@pytest.mark.slow
def test_apfl_scores_its_mixture_with_that_model_s_statistics():
    Path("own.py").write_text("""import numpy as np
from torch import nn
def net(): return nn.Sequential(nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
def load():
    rng, clients = np.random.default_rng(0), []
    for _ in range(3):
        x = rng.normal(size=(200, 64))
        y = (x[:, 0] > 0).astype(int)
        x = (x + 3 * rng.normal(size=64)).astype("float32")
        clients.append((x[:150], y[:150], x[150:], y[150:]))
    return clients
""")
    keys = BASE | {"rounds": 6, "data": {"dataset": "./own.py:load"}, "model": {"name": "./own.py:net"}}
    keys["client"] = {"local_steps": 10, "batch_size": 150, "lr": 0.2}
    local = fedsim.run(keys, out="local", personal={"method": "local"})
    apfl = fedsim.run(keys, out="apfl", personal={"method": "apfl", "alpha": 1.0})
    assert apfl.final["personal_accuracy_mean"] == pytest.approx(local.final["personal_accuracy_mean"], abs=0.03)
    assert apfl.summary["params_sha256"] == fedsim.run(keys, out="global").summary["params_sha256"]
