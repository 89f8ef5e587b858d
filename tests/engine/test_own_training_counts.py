"""What a user's loop, ClientApp or module does in training reaches the server, or is refused by name."""

import copy
import sys
from itertools import count

import numpy as np
import pytest
import torch

import fedsim
from fedsim import LocalTrainingResult
from fedsim.core import ScenarioError

X = np.random.default_rng(0).normal(size=(30, 4)).astype("float32")
Y = X[:, :3].argmax(1)
DATA = {"x": X, "y": Y, "client": np.arange(30) % 3, "x_test": X, "y_test": Y}
SCENARIO = {"name": "s", "rounds": 1, "engine": {"kind": "serial", "nodes": 1}}
PROJECT = """[project]
name = "trial"
version = "1.0.0"
[tool.flwr.app.components]
serverapp = "unused:app"
clientapp = "{module}:app"
"""
APP = """import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()


@app.train()
def train(message, context):
    client = context.node_config["partition-id"]
    arrays = message.content["arrays"].to_torch_state_dict()
    metrics = {{"num-examples": 10}}
    {body}
    return Message(RecordDict({{"arrays": ArrayRecord(arrays), "metrics": MetricRecord(metrics)}}), reply_to=message)
"""
NUMBERS = count()


def build_model(*, frozen=False):
    model = torch.nn.Linear(4, 3)
    torch.nn.init.zeros_(model.bias)
    model.weight.requires_grad_(not frozen)
    return model


@pytest.fixture
def run(tmp_path):
    return lambda model, **keys: fedsim.run(SCENARIO, data=DATA, model=model, out=tmp_path / "run", **keys)


@pytest.fixture
def app(tmp_path):
    module = f"counted_app_{next(NUMBERS)}"

    def write(*lines):
        (tmp_path / "app").mkdir()
        (tmp_path / "app" / "pyproject.toml").write_text(PROJECT.format(module=module))
        (tmp_path / "app" / f"{module}.py").write_text(APP.format(body="\n    ".join(lines)))
        return {"app": str(tmp_path / "app")}

    yield write
    sys.modules.pop(module, None)


def read_bias(run):
    return np.load(run.folder / "params.npz")["bias"].tolist()


def read_values(run, metric):
    return run.rounds[run.rounds["metric"] == metric]["value"].tolist()


class Thaw:
    def __init__(self, returns: str = "module"):
        self.returns = returns

    def train(self, module, batches, start, round, rng, state):
        net = module if self.returns == "module" else copy.deepcopy(module)
        net.weight.requires_grad_(round > 1)
        (-net.weight.sum() - net.bias.sum()).backward()
        torch.optim.SGD(net.parameters(), lr=1.0).step()
        moved = {name: value - module.state_dict()[name] for name, value in net.state_dict().items()}
        return LocalTrainingResult(moved if self.returns == "differences" else net)


@pytest.mark.parametrize("returns", ["module", "copy", "differences"])
def test_a_loop_that_thaws_a_frozen_weight_is_refused(run, returns):
    with pytest.raises(ScenarioError, match="frozen parameter weight"):
        run(build_model(frozen=True), rounds=2, client={"work": Thaw(returns)}, on_client_error="drop")


def test_a_weight_that_only_the_loop_freezes_is_averaged(run):
    model = build_model()
    done = run(model, rounds=3, client={"work": Thaw()})
    assert np.load(done.folder / "params.npz")["weight"] == pytest.approx(model.weight.detach().numpy() + 2)


def test_an_app_that_changes_a_frozen_weight_is_refused(run, app):
    with pytest.raises(ScenarioError, match="frozen parameter weight"):
        run(build_model(frozen=True), client=app('arrays["weight"] += 1'))


@pytest.mark.parametrize("reply", ['{"bias": arrays["bias"] + client}', '[(arrays["bias"] + client).numpy()]'])
def test_a_reply_may_leave_out_the_frozen_tensors(run, app, reply):
    assert read_bias(run(build_model(frozen=True), client=app(f"arrays = {reply}"))) == pytest.approx([1] * 3)


@pytest.mark.parametrize("weights", ["uniform", "examples"])
def test_a_reply_without_examples_has_no_weight(run, app, weights):
    client = app('arrays["bias"] += 1 + client', 'metrics["num-examples"] *= int(client == 0)')
    done = run(build_model(), client=client, strategy={"name": "fedavg", "weights": weights})
    assert read_bias(done) == pytest.approx([1] * 3)
    assert read_values(done, "cohort_size") == [1]


def test_a_client_without_examples_keeps_its_state(run, app):
    client = app(
        'metrics["num-examples"] *= int("seen" in context.state)',
        'context.state["seen"] = ConfigRecord({"seen": True})',
        'arrays["bias"] += 1',
    )
    assert read_values(run(build_model(), rounds=2, client=client), "cohort_size") == [0, 3]


def test_an_undefined_metric_is_left_out_of_the_mean_and_the_update_counts(run, app):
    done = run(build_model(), client=app('arrays["bias"] += client', 'metrics["auc"] = client or float("nan")'))
    assert read_bias(done) == pytest.approx([1] * 3)
    assert read_values(done, "client.auc") == [1.5]


class Lowest(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.register_buffer("lowest", torch.tensor(torch.inf))

    def forward(self, x):
        if self.training:
            self.lowest.copy_(torch.minimum(self.lowest, x.min()))
        return super().forward(x)


@pytest.mark.parametrize("keys", [{}, {"server": {"average_rounds": 5}}])
def test_a_buffer_may_be_infinite_until_the_first_client_trains(run, keys):
    done = run(Lowest(), rounds=3, participation={"kind": "schedule", "cohorts": [[], [0], [1]]}, **keys)
    assert done.status == "completed"
    assert np.isfinite(np.load(done.folder / "params.npz")["lowest"])


class Distilled(torch.nn.Module):
    def __init__(self, rate):
        super().__init__()
        self.rate = rate
        self.student = torch.nn.Linear(4, 3)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x):
        if self.training and self.rate:
            self.teacher.weight.data.lerp_(self.student.weight.data, self.rate)
        return self.student(x) + self.teacher(x)


def test_a_frozen_teacher_that_follows_its_student_is_refused(run):
    with pytest.raises(ScenarioError, match=r"teacher\.weight"):
        run(Distilled(0.01))
    assert run(Distilled(0), overwrite=True).status == "completed"
