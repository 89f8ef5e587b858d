"""`server.average_rounds` returns the average of a plain loop, and changes no bit of training."""

import json
import tracemalloc

import numpy as np
import pytest
from torch import nn

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError, StepResult
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.scenario import from_dict
from fedsim.server.model_average import move_average
from fedsim.strategies.fedavg import FedAvg
from tests.engine.matrix import full_except

# With W = 2, round 1 copies, the rate falls until round 5, and then it is 1/W.
AVERAGE = {"server__average_rounds": 2}
BASE = {
    "name": "average",
    "rounds": 7,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.3},
    "participation": {"kind": "schedule", "cohorts": [[0, 1], [2], [], [1, 3], [0], [2, 3], []]},
    "evaluate": {"every": 1},
    "engine": {"kind": "serial", "nodes": 2},
}
RANDOM = {"participation": {"kind": "bernoulli", "probabilities": 0.6}}


class Normed(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Flatten(), nn.Linear(64, 4), nn.BatchNorm1d(4), nn.Linear(4, 10))


def adapt(method):
    return {"model": {"name": Normed, "lora": {"rank": 2, "targets": ["1"], "method": method}}}


CASES = {
    "fedavg": {},
    "buffers": {"model": {"name": Normed}},
    "buffered": RANDOM | {"server": {"kind": "buffered", "buffer": 2}},
    "privacy": RANDOM | {"privacy": {"kind": "local", "clip": 1.0, "noise": 0.5, "delta": 1e-3}},
    "probe": RANDOM | {"strategy": {"name": "fedvarp"}, "probe": {"every": 3, "draws": 4}},
    "selector": {"participation": {"kind": "full", "select": {"how": "power_of_choice", "size": 1, "candidates": 3}}},
    "scaffold": {"strategy": {"name": "scaffold"}},
    "fedacg": {"strategy": {"name": "fedacg"}},
    "median": {"strategy": {"name": "median"}},
    "stock": {"strategy": {"name": "stock", "flower": "FedAdam"}, "engine": {"kind": "serial", "nodes": 4}},
    "fedbabu": {"personal": {"method": "fedbabu"}, "model": {"name": Normed}},
    "ditto": {"personal": {"method": "ditto"}},
    **{method: adapt(method) for method in ("ffa", "fedit", "rolora")},
    "top_3": {"task": {"metrics": ["top_3"]}},
    "quadratic": {
        "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0], [7.0]]},
        "model": {"name": "point", "init": [4.0]},
    },
}


def average_plainly(models, window):
    m = None
    for t, x in enumerate(models, 1):
        a = max(1 / window, 4 / (t + 3))
        m = x.copy() if a == 1 else m + a * (x - m)
    return m


def read_model(run):
    with np.load(run.folder / "params.npz") as arrays:
        return dict(arrays)


def read_curves(run):
    rounds = run.rounds.sort_values("round").groupby("metric", observed=True)
    return {name: rows["value"].tolist() for name, rows in rounds if not name.endswith("_s")}


@pytest.fixture(scope="module")
def serial(tmp_path_factory):
    return fedsim.run(BASE, out=tmp_path_factory.mktemp("average") / "run", **AVERAGE)


@pytest.mark.parametrize("case", full_except(CASES, "buffers", "buffered", "privacy", "top_3"))
@pytest.mark.slow
def test_average_equals_a_plain_loop_over_the_models_of_a_run_without_it(case, tmp_path, monkeypatch):
    scenario = BASE | CASES[case]
    averaged = fedsim.run(scenario, out=tmp_path / "averaged", **AVERAGE)
    models = []
    monkeypatch.setattr(
        ServerLoop, "save_checkpoint_if_due", lambda loop, _: models.append(loop.collect_final_models())
    )
    plain = fedsim.run(scenario, out=tmp_path / "plain")
    for name, array in read_model(averaged).items():
        history = [arrays[name] for arrays, _ in models]
        assert np.array_equal(array, average_plainly(history, 2) if array.dtype.kind == "f" else history[-1]), name
    curves = read_curves(averaged)
    assert curves["test_loss"] != curves["latest_test_loss"]
    for name, values in read_curves(plain).items():
        is_score = name.startswith("test_") or name == "distance"
        np.testing.assert_array_equal(curves[f"latest_{name}" if is_score else name], values, name)
    assert ("dp_epsilon" in curves) == (case == "privacy")


def test_one_round_gives_the_latest_model(tmp_path):
    plain = fedsim.run(BASE, out=tmp_path / "plain")
    one = fedsim.run(BASE, out=tmp_path / "one", server__average_rounds=1)
    assert one.summary["params_sha256"] == plain.summary["params_sha256"]
    assert read_curves(plain).items() <= read_curves(one).items()
    assert "latest_" not in (plain.folder / "rounds.csv").read_text()


def test_hosts_give_the_same_bits(serial, two_hosts, tmp_path):
    run = fedsim.run(BASE | {"engine": two_hosts | {"nodes": 2}}, out=tmp_path / "run", **AVERAGE)
    assert run.summary["params_sha256"] == serial.summary["params_sha256"]
    assert read_curves(run) == read_curves(serial)


@pytest.mark.full
@pytest.mark.ray
def test_flower_gives_the_same_bits(serial, tmp_path):
    run = fedsim.run(BASE | {"engine": {"kind": "flower", "nodes": 2}}, out=tmp_path / "run", **AVERAGE)
    assert run.summary["params_sha256"] == serial.summary["params_sha256"]


@pytest.mark.slow
def test_resume_extension_and_branch_continue_both_models(serial, tmp_path):
    def fail(round, metrics):
        assert round < 3

    folder = tmp_path / "run"
    with pytest.raises(fedsim.core.FedsimError):
        fedsim.run(BASE, out=folder, rounds=5, checkpoint__every=2, callbacks=fail, **AVERAGE)
    assert fedsim.resume(folder).summary["rounds"] == 5
    with pytest.raises(ScenarioError, match=r"server\.average_rounds"):
        fedsim.branch(folder, out=tmp_path / "other", rounds=7, server__average_rounds=3)
    for run in (fedsim.branch(folder, out=tmp_path / "branch", rounds=7), fedsim.resume(folder, rounds=7)):
        assert run.summary["params_sha256"] == serial.summary["params_sha256"]
        assert run.summary["final"] == serial.summary["final"]
    assert main(["verify", str(folder)]) == 0


class Reporting(FedAvg):
    def step(self, state, cohort, sums):
        return StepResult(*super().step(state, cohort, sums), {"latest_test_loss": 0.25})


def test_a_rule_may_use_the_new_names_in_a_run_without_an_average(tmp_path):
    run = fedsim.run(BASE, out=tmp_path / "run", rounds=1, strategy={"name": Reporting})
    assert run.summary["final"]["latest_test_loss"] == 0.25


def score(server, test):
    return {"first_weight": float(server.params[3])}


@pytest.mark.slow
def test_scores_hooks_and_saved_models_use_the_average(tmp_path):
    evaluate = {"every": 7, "clients": "all", "hooks": [{"name": score}]}
    scenario = BASE | {"evaluate": evaluate, "model": {"name": Normed}}
    run = fedsim.run(scenario, out=tmp_path / "run", **AVERAGE)
    saved = read_model(run)
    for name, tensor in run.load_model().state_dict().items():
        assert np.array_equal(tensor, saved[name])
        assert np.array_equal(run.client_params(0)[name], saved[name])
    again = fedsim.run(scenario, out=tmp_path / "again", rounds=1, model__init={"file": str(run.folder)})
    for name in ("test_loss", "client_accuracy_mean", "first_weight"):
        assert read_curves(again)[name][0] == run.summary["final"][name]


@pytest.mark.parametrize("metric", ["test_loss", "latest_test_loss"])
def test_early_stopping_follows_the_model_that_its_metric_names(serial, metric, tmp_path):
    losses = read_curves(serial)[metric]
    run = fedsim.run(BASE, out=tmp_path / "run", stop={"metric": metric, "target": min(losses[:4])}, **AVERAGE)
    assert run.summary["rounds"] == np.argmin(losses[:4]) > 0
    assert run.summary["final"][metric] == min(losses[:4])


@pytest.mark.slow
def test_scalars_rebuild_the_average(tmp_path):
    run = fedsim.run(BASE, out=tmp_path / "run", client__work="zeroth_order", client__lr=0.01, **AVERAGE)
    assert main(["verify", str(run.folder), "--replay-scalars"]) == 0


@pytest.mark.parametrize(
    "keys",
    [
        *({"strategy": name} for name in ("fedawe", "fedpbc", {"name": "ifca", "clusters": 2})),
        {"compare": ["fedavg", "fedawe"]},
        *({"personal": {"method": name}} for name in ("fedper", "fedbn", "local")),
        {"personal": {"method": "ditto", "private": ["*.bias"]}},
        *map(adapt, ("flexlora", "flora", "fedex", "fedsa")),
        *({"server": {"average_rounds": value}} for value in (0, 2.5, True)),
    ],
)
def test_runs_without_a_meaningful_average_are_refused(keys):
    with pytest.raises(ScenarioError, match=r"server\.average_rounds"):
        from_dict(BASE | {"server": {"average_rounds": 2}} | keys)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_comparison_says_that_gossip_keeps_its_own_mean(serial, tmp_path, capsys):
    file = tmp_path / "average.yaml"
    file.write_text(json.dumps(BASE | {"server": {"average_rounds": 2}, "compare": ["fedavg", "gossip"], "seeds": 1}))
    assert main(["compare", str(file), "--out", str(tmp_path / "study"), "--parallel", "1", "--details"]) == 0
    assert "own mean" in " ".join(capsys.readouterr().out.split())
    gossip = fedsim.run(BASE, out=tmp_path / "gossip", strategy="gossip")
    summaries = "".join(file.read_text() for file in (tmp_path / "study").rglob("summary.json"))
    assert serial.summary["params_sha256"] in summaries
    assert gossip.summary["params_sha256"] in summaries


def test_moving_a_large_average_allocates_no_further_model():
    first, model = np.random.default_rng(0).random((2, 4_000_001), np.float32)
    average = first.copy()
    tracemalloc.start()
    try:
        move_average(average, model, 2, 100)
        assert tracemalloc.get_traced_memory()[1] < model.nbytes / 2
    finally:
        tracemalloc.stop()
    assert np.array_equal(average, average_plainly([first, model], 100))
