"""A branch equals the run that had its settings in each round, and stands alone."""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import EnvironmentInfo, NoCheckpointError, ScenarioError
from fedsim.participation import schedule_hash
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.schedule import CohortListReplayProcess
from fedsim.store.run_folders import read_run_record
from fedsim.study.inspection.verify import verify
from tests.combinations.cases import Result, change
from tests.research.conftest import BASE, snapshot
from tests.selection.conftest import PLUGINS, SelectedRun

MAIN = ("fedavg", "fedvarp", "fedstale", "fedau", "gossip")
CENTERS = np.array([[0.0, 1.0], [4.0, -2.0], [-1.0, 3.0], [2.0, 2.0]])
FIRST = {"client.lr": 0.1, "client.local_steps": 2, "participation.probabilities": [0.9, 0.6, 0.4, 0.2]}
QUADRATIC = {
    "name": "plain",
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": CENTERS.tolist()},
    "model": {"name": "point", "init": [1.0, -1.0]},
    "participation": {"kind": "bernoulli"},
    "engine": {"kind": "serial"},
    "checkpoint": {"every": 6},
}
RATE = {"client.lr": 0.03}
STEPS = {"client.local_steps": 5}
PROBABILITIES = {"participation.probabilities": [0.3, 0.5, 0.9, 0.7]}
EVERYONE = {"participation": {"kind": "full"}}
BUFFERED = {"server": {"kind": "buffered", "buffer": 2}, "strategy.name": "fedbuff"}
PRIVATE = {"privacy": {"kind": "local", "clip": 1.0, "noise": 1.0, "delta": 1e-5}}
FEEDBACK = {"uplink": {"codec": "topk", "k": 0.5, "feedback": "ef21"}}
ONE_CHARGE = {"participation.select": {"how": f"{PLUGINS}:OneChargeAlways", "size": 2}}
OTHER_STATES = {
    "buffered": BUFFERED,
    "private": PRIVATE,
    "feedback": FEEDBACK,
    "selector": ONE_CHARGE,
    "scaffold": {"strategy.name": "scaffold"},
    "clusters": {"strategy": {"name": "ifca", "clusters": 2}},
    "personal": {"personal.method": "ditto", "evaluate.clients": "all"},
    "probe": {"probe.every": 2},
}


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def full(*values, **options):
    return pytest.param(*values, marks=(pytest.mark.slow, pytest.mark.full), **options)


def branch(parent, keys, **options):
    return fedsim.branch(parent.folder, **{key.replace(".", "__"): value for key, value in keys.items()}, **options)


def draw_cohort(settings, round):
    probabilities = tuple(settings["participation.probabilities"])
    return Bernoulli(probabilities=probabilities).process(EnvironmentInfo(0, 4)).cohort(round)


def train_plainly(name, settings_by_round):
    """Return the model of a strategy, from the equations of its paper."""
    x, stored, stored_rate = np.array([1.0, -1.0]), np.zeros((4, 2)), np.ones((4, 1))
    peers, intervals, waited = np.tile(x, (4, 1)), [[] for _ in range(4)], np.zeros(4)
    for round, settings in enumerate(settings_by_round, 1):
        rate, cohort = settings["client.lr"], draw_cohort(settings, round)
        progress = 1 - (1 - rate) ** settings["client.local_steps"]
        delta, count = progress * (CENTERS - x), max(len(cohort), 1)
        weights = np.array([[np.mean(own or [1])] for own in intervals])
        rescaled = stored * rate / stored_rate
        if name == "fedavg":
            x = x + settings.get("strategy.server_lr", 1) * delta[cohort].sum(0) / count
        elif name == "fedvarp":
            x = x + rescaled.mean(0) + (delta - rescaled)[cohort].sum(0) / count
        elif name == "fedstale":
            beta = settings.get("strategy.beta", 0.5)
            if settings.get("strategy.probabilities") != "estimated":
                weights = 1 / np.array(settings["participation.probabilities"])[:, None]
            x = x + beta * rescaled.mean(0) + (weights * (delta - beta * rescaled))[cohort].sum(0) / 4
        elif name == "fedau":
            x = x + (weights * delta)[cohort].sum(0) / 4
        else:
            peers[cohort] = (peers + progress * (CENTERS - peers))[cohort].sum(0) / count
            x = peers.mean(0)
        stored[cohort], stored_rate[cohort] = delta[cohort], rate
        waited += 1
        for client in {*cohort, *np.flatnonzero(waited >= settings.get("strategy.cutoff", 50))}:
            intervals[client].append(waited[client])
            waited[client] = 0
    return x


def assert_equals_plain_loop(run, name, settings_by_round):
    with np.load(run.folder / "params.npz") as arrays:
        (model,) = (array for key, array in arrays.items() if key != "nodes")
    np.testing.assert_allclose(model, train_plainly(name, settings_by_round), rtol=0, atol=1e-5)
    assert np.abs(model - train_plainly(name, settings_by_round[:1] * len(settings_by_round))).max() > 1e-3
    cohorts = tuple(draw_cohort(settings, round) for round, settings in enumerate(settings_by_round, 1))
    assert run.summary["schedule_hash"] == schedule_hash(CohortListReplayProcess(4, cohorts), len(cohorts))


@pytest.mark.parametrize(
    "keys",
    [
        *(
            pytest.param({"strategy.name": name}, id=name, marks=() if name == "fedstale" else pytest.mark.slow)
            for name in MAIN
        ),
        *(full({"strategy.name": name, "checkpoint": None}, id=f"{name} replayed") for name in MAIN),
        *(full(keys, id=name) for name, keys in OTHER_STATES.items()),
    ],
)
def test_more_rounds_give_the_bits_of_the_uninterrupted_run(keys, train):
    whole, child = train(keys | {"rounds": 8}), branch(train(keys), {"rounds": 8})
    assert Result(child).find_differences(Result(whole)) == []
    for key in ("params_sha256", "schedule_hash", "sampling_variance"):
        assert child.summary[key] == whole.summary[key]
    pd.testing.assert_frame_equal(child.clients, whole.clients)
    pd.testing.assert_frame_equal(child.rounds, fedsim.load(child.store, runs=[child.id]))


@pytest.mark.parametrize(
    ("name", "options", "keys"),
    [
        *(slow(name, {}, keys) for name in MAIN for keys in (RATE, PROBABILITIES)),
        ("fedstale", {}, {"strategy.beta": 0.9}),
        slow("fedavg", {}, STEPS | {"strategy.server_lr": 0.5}),
        slow("fedau", {}, {"strategy.cutoff": 1}),
        slow("fedstale", {"strategy.probabilities": "estimated"}, {"strategy.cutoff": 2}),
    ],
)
def test_a_change_equals_a_plain_loop(name, options, keys, train):
    plain = {"strategy.preset": "plain", "strategy.topology.kind": "complete", "strategy.mean_of": "all"}
    first = FIRST | options | (plain if name == "gossip" else {})
    child = branch(train(first | {"strategy.name": name}, QUADRATIC), keys | {"rounds": 12})
    assert_equals_plain_loop(child, name, [first] * 6 + [first | keys] * 6)


def test_a_branch_of_a_branch_resumes_and_verifies_alone(train):
    parent = train(FIRST | {"strategy.name": "fedvarp"}, QUADRATIC)
    before = snapshot(parent.folder)
    child = branch(parent, RATE | PROBABILITIES | {"rounds": 7, "checkpoint": None})
    last = branch(child, {"client.lr": 0.2, "rounds": 10, "checkpoint": {"every": 1, "keep": 1}}, out="last")
    assert snapshot(parent.folder) == before
    assert len({parent.id, child.id, last.id}) == 3
    assert last.summary["parent"] == {"run": child.id, "round": 7, "folder": str(child.folder)}
    shutil.rmtree("runs")
    resumed = fedsim.resume(last.folder.rename("moved"), rounds=12)
    second = FIRST | RATE | PROBABILITIES
    assert_equals_plain_loop(resumed, "fedvarp", [FIRST] * 6 + [second] + [second | {"client.lr": 0.2}] * 5)
    assert set(resumed.rounds["round"]) == set(range(13))
    result = verify("moved", rounds=100)
    assert (result.first.round, result.last.round, result.differences) == (7, 12, ())
    shutil.rmtree("moved/checkpoints")
    with pytest.raises(NoCheckpointError):
        fedsim.resume("moved", rounds=14)


@pytest.mark.slow
def test_hosts_continue_a_branch_as_the_serial_engine_does(train, two_hosts):
    parent, keys = train({"strategy.name": "fedvarp"}), RATE | {"rounds": 6}
    hosted = branch(parent, keys | {"engine": two_hosts | {"nodes": 3}})
    assert Result(hosted).find_differences(Result(branch(parent, keys))) == []


@pytest.mark.slow
@pytest.mark.full
def test_a_branch_resumes_from_a_bucket(train, tmp_path):
    url = f"memory://{tmp_path.name}"
    parent = train({"strategy.name": "fedvarp", "checkpoint.path": url, "checkpoint.keep": 1})
    child, whole = (branch(parent, RATE | {"rounds": rounds}) for rounds in (6, 8))
    shutil.rmtree(child.folder)
    resumed = fedsim.resume(f"{url}/{child.id}", rounds=8, out="fetched")
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]
    assert verify("fetched").first.round == 4


def test_the_command_replays_a_parent_without_a_checkpoint(train, capsys):
    parent = train({"strategy.name": "fedstale", "checkpoint": None, "rounds": 3})
    before = snapshot(parent.folder)
    command = ["branch", str(parent.folder), "--set", "rounds=4", "--set", "strategy.beta=1", "--out"]
    assert main([*command, "child"]) == 0
    printed = capsys.readouterr()
    assert "replay" in printed.err
    assert parent.id in printed.out
    assert printed.out.count("unreliable") == 2
    assert snapshot(parent.folder) == before
    assert verify("child").differences == ()
    assert main([*command, str(parent.folder), "--overwrite"]) == 2
    assert main(["run", "child/scenario.yaml"]) == 2
    (parent.folder / "summary.json").write_text(json.dumps({**parent.summary, "params_sha256": "0" * 64}))
    assert main([*command, "other"]) == NoCheckpointError.exit_code
    assert not Path("other").exists()


ORDINARY = {
    "seed": 1,
    "rounds": 4,
    "data.partition.alpha": 1.0,
    "model.hidden": [7],
    "strategy.name": "fedavg",
    "strategy.beta": "auto",
    "strategy.probabilities": "estimated",
    "memory.dtype": "int8",
    "engine.nodes": 2,
    "evaluate.held_out": 0.2,
    "evaluate.last_seen": True,
    "stop": {"max_bytes": 10**9},
    "branch": "mine",
}


@pytest.mark.parametrize(
    ("keys", "refused"),
    [
        ({"strategy.name": "fedstale", "evaluate.clients": "all"}, ORDINARY),
        slow(BUFFERED, RATE | STEPS | {"participation.probabilities": 0.5}),
        slow(PRIVATE, STEPS | {"participation.probabilities": 0.5, "privacy.noise": 2}),
        slow(FEEDBACK | {"client.carry_batches": True}, RATE | STEPS),
        slow({"participation.select": {"how": "oldest", "size": 2}}, {"participation.probabilities": 0.5}),
        slow(ONE_CHARGE, {"participation.select": None}),
        slow({"strategy.name": "gossip"}, {"strategy.spectral_window": 3}),
    ],
)
def test_a_change_that_the_state_cannot_follow_is_refused(keys, refused, train):
    parent = train(keys)
    before = snapshot(".")
    for key, value in refused.items():
        with pytest.raises(ScenarioError, match=rf"{key}[:,].* branch"):
            branch(parent, {"rounds": 8, key: value}, out="child")
    assert snapshot(".") == before


@dataclass(frozen=True, kw_only=True)
class KeepsInverses(fedsim.Rule):
    """FedStale with beta = 0, which copies 1/p_i and an option into its state."""

    offset: float = 0.0

    def start(self, params, population):
        return {"factors": population.weights / population.probabilities, "count": self.offset}

    def ask(self, state, cohort):
        return {"update": fedsim.LinearSum(state["factors"][cohort.clients])}

    def step(self, state, cohort, sums):
        return {**state, "count": state["count"] + 1}, sums["update"]


@pytest.mark.slow
@pytest.mark.full
def test_settings_in_the_state_of_a_custom_rule_follow_or_are_refused(train):
    parent, first = train(FIRST | {"strategy": KeepsInverses()}, QUADRATIC), FIRST | {"strategy.beta": 0}
    child = branch(parent, PROBABILITIES | {"rounds": 12})
    assert_equals_plain_loop(child, "fedstale", [first] * 6 + [first | PROBABILITIES] * 6)
    with pytest.raises(ScenarioError, match=r"strategy\.offset"):
        branch(parent, {"strategy.offset": 1, "rounds": 12})


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fedavg", "gossip"])
def test_a_branch_adds_a_selector_and_scores(name, train):
    parent = train(EVERYONE | {"strategy.name": name})
    child = branch(parent, ONE_CHARGE | {"rounds": 6, "evaluate.clients": "all"})
    assert SelectedRun(child).cohorts == [[*range(10)]] * 4 + [[0, 1], [2, 3]]
    assert child.clients.rounds_absent.tolist() == [1, 1, 0, 0, *[2] * 6]
    assert verify(child.folder).differences == ()


@pytest.mark.slow
def test_bias_and_variance_are_those_of_the_branch_or_marked(train):
    parent = train({"strategy.name": "fedau", "probe": {"every": 4, "family": ["fedavg"]}})
    child = branch(parent, {"participation.probabilities": 1.0, "rounds": 6})
    assert "unreliable" not in parent.summary["sampling_variance"]
    assert "unreliable" in child.summary["sampling_variance"]
    assert parent.summary["probe"]
    assert not child.summary["probe"]
    longer = Result(fedsim.resume(child.folder, rounds=8))
    assert longer.read("sampling_variance")[8] == 0 < longer.read("sampling_variance")[4]
    assert longer.read("probe_variance.this")[8] < 1e-12 < longer.read("probe_variance.this")[4]


@pytest.mark.slow
def test_the_variance_estimate_forgets_the_parents_cohorts(train):
    selected = {"kind": "bernoulli", "probabilities": [0.5, 0.6] * 5, "select": {"size": 4}}
    parent = train({"strategy.name": "fedau", "participation": selected})
    child = branch(parent, {"participation.probabilities": 1.0, "participation.select.size": 10, "rounds": 6})
    variance = Result(child).read("sampling_variance")
    assert variance[5] == variance[6] == 0 < variance[4]


@pytest.mark.slow
def test_studies_and_tables_keep_a_branch_apart(train, quick_studies):
    scenario = change(BASE, RATE | {"rounds": 6})
    fedsim.compare(scenario, ["fedavg"], seeds=1, parallel=1, out="study")
    (folder,) = (path.parent for path in Path("study").glob("*/rounds.csv"))
    ordinary = fedsim.open_run(folder).summary
    child = branch(train({}), RATE | {"rounds": 6, "name": ordinary["name"]}, out=folder, overwrite=True)
    assert child.summary["scenario_hash"] != ordinary["scenario_hash"]
    again = fedsim.compare(scenario, ["fedavg"], seeds=1, parallel=1, out="study")
    assert again.table.test_loss.item() == ordinary["final"]["test_loss"] != child.final["test_loss"]

    runs = [branch(train({"seed": seed}), RATE | {"rounds": 6}) for seed in (1, 2)] + [train(RATE | {"rounds": 6})]
    assert main(["table", *(str(run.folder) for run in runs), "--out", "table.csv"]) == 0
    cells = pd.read_csv("table.csv").iloc[0].tolist()
    assert pytest.approx(np.mean([run.final["test_accuracy"] for run in runs[:2]])) in cells
    assert pytest.approx(runs[2].final["test_accuracy"]) in cells


def test_influence_follows_the_steps_of_each_stored_update(train):
    groups = {"short": {"size": 1, "client": {"local_steps": 1}}, "rest": {}}
    parent = train(FIRST | {"strategy.name": "mifa", "groups": groups}, QUADRATIC)
    child = branch(parent, {"groups.short.client.local_steps": 2, "rounds": 12})
    cohorts = read_run_record(child.folder).vectors
    stored, total = np.zeros(4), np.zeros(4)
    for round in range(1, 13):
        cohort = cohorts[round]["participants"]
        stored[cohort] = np.array([1 if round <= 6 else 2, 2, 2, 2])[cohort]
        total += stored
    np.testing.assert_allclose(child.clients.influence, total / total.sum())


def test_a_branch_that_would_stop_at_once_is_refused(train):
    parent = train(FIRST | {"stop.max_bytes": 1}, QUADRATIC)
    with pytest.raises(ScenarioError, match=r"^stop:"):
        branch(parent, RATE, out="child")
    assert not Path("child").exists()
    assert branch(parent, RATE | {"stop": None}).summary["rounds"] == 6
