"""A study is never scored on what chose its settings, and every entry point makes the same checks."""

import json
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict
from fedsim.study.cards.reproduce import plan_card, reproduce
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.score_choice import tune_for
from fedsim.study.tuning.tuning_options import read_tuning_request

pytestmark = pytest.mark.usefixtures("quick_studies")

X = np.random.default_rng(0).normal(size=(500, 4)).astype("float32")
Y = (X[:, 0] > 0).astype(int)
STUDY = {
    "name": "s",
    "rounds": 2,
    "model": "linear",
    "engine": {"kind": "serial", "nodes": 1},
    "compare": ["fedavg", "fedavgm"],
}
SITES = {"dataset": "npz", "path": "sites.npz", "partition": {"kind": "natural"}}
TUNE = {"grid": {"client.lr": [0.1, 0.3]}, "seeds": 1}
TUNED = STUDY | {"data": SITES, "evaluate": {"clients": "all", "held_out": 0.3}, "tune": TUNE}


def describe_card(metric):
    claim = {"says": "It learns.", "metric": metric, "of": "fedavg", "above": 0}
    sizes = {"seeds": 2, "hours": {"full": 0.01, "quick": 0.01}, "quick": {"rounds": 1}}
    return {"title": "A card", "source": {"paper": "A paper"}, "claims": [claim], **sizes}


@pytest.fixture(autouse=True)
def sites(in_empty_folder):
    np.savez("sites.npz", x=X[:400], y=Y[:400], client=np.arange(400) % 10, x_test=X[400:], y_test=Y[400:])


def plan(keys):
    scenario = from_dict(keys)
    return plan_comparison(scenario, (0, 1), None, None, read_tuning_request(scenario), loads_data=True)


def read_run(folder):
    """Return a run's training examples, the clients that it scores as held out, and those that took part."""
    clients = fedsim.open_run(folder).clients
    trained = set(np.concatenate([*np.load(folder / "examples.npz").values()]).tolist())
    return trained, set(clients.client[clients.held_out.astype(bool)]), set(clients.client[clients.participations > 0])


@pytest.mark.slow
def test_trials_meet_no_test_example_and_no_held_out_client(caplog):
    fedsim.compare(TUNED, "fedavg", 2, parallel=1, out="study")
    trials = [read_run(file.parent) for file in Path("study").glob("tuning/*/summary.json")]
    finals = [read_run(file.parent) for file in Path("study").glob("*/summary.json")]
    assert len(trials) == len(finals) == 2
    for trained, held_out, participants in finals:
        assert len(trained) == 7 * 32
        assert len(held_out) == 3
        assert not held_out & participants
        assert all(examples <= trained and not held_out & clients for examples, _, clients in trials)
    assert caplog.text.count("data.test_per_client: note") == caplog.text.count("data_seed: note") == 1


def test_all_entries_and_settings_hold_out_the_same_examples(caplog):
    alone = {"name": "alone", "personal": {"method": "local"}, "evaluate": {"clients": "all"}}
    runs = plan(STUDY | {"data": SITES, "compare": ["fedavg", alone], "across": {"rounds": [1, 2]}}).list_runs()
    assert {run.scenario.data.test_per_client for run in runs} == {0.2}
    assert caplog.text.count("data.test_per_client: note") == 1


def test_clients_that_cannot_hold_out_examples_are_refused():
    data = {"dataset": "npz", "path": "sites.npz", "clients": 100}
    with pytest.raises(ScenarioError, match="on_training_examples"):
        plan(STUDY | {"data": data, "evaluate": {"clients": "all"}})


@pytest.mark.parametrize("key", ["data_seed", "data.test_split_seed", "data.test_per_client", "evaluate.held_out"])
def test_trials_cannot_have_another_split(key):
    with pytest.raises(ScenarioError, match=r"tune\.trials"):
        plan(TUNED | {"tune": TUNE | {"trials": {key: 7 if "seed" in key else 0.1}}})


def test_held_out_clients_choose_no_settings():
    with pytest.raises(ScenarioError, match=r"tune\.metric"):
        plan(TUNED | {"tune": TUNE | {"metric": "client_accuracy_held_out"}})
    request = read_tuning_request(from_dict(TUNED))
    assert tune_for("client_accuracy_held_out", request).metric == "client_accuracy_mean"


@pytest.mark.parametrize(("metric", "data_seed"), [("test_accuracy", None), ("client_accuracy_mean", 0)])
def test_only_a_card_on_the_common_test_set_keeps_its_splits(metric, data_seed):
    runs = plan_card(from_dict(TUNED | {"card": describe_card(metric)})).list_runs()
    assert {run.scenario.data_seed for run in runs} == {data_seed}


@pytest.mark.slow
def test_the_test_labels_do_not_steer_a_search():
    search = {"search": "random", "trials": 3, "metric": "test_loss", "client.lr": {"low": 0.001, "high": 1}}
    np.savez("wrong.npz", **dict(np.load("sites.npz")) | {"y_test": 1 - Y[400:]})
    losses = []
    for name in ("sites", "wrong"):
        scenario = STUDY | {"data": SITES | {"path": f"{name}.npz"}, "compare": None, "sweep": search}
        losses.append(fedsim.sweep(scenario, parallel=1, out=name).table.test_loss.tolist())
    assert losses[0] == losses[1]


def start(command, scenario, *, in_terminal, options=()):
    """Return the exit code of an entry point."""
    sections = {"sweep": {"sweep": {"seed": [0, 1]}}, "reproduce": {"card": describe_card("test_accuracy")}}
    Path("s.yaml").write_text(json.dumps(scenario | {"seeds": None} | sections.get(command, {})))
    keys = {} if command in ("run", "validate") else {"parallel": 1}
    if command in ("compare", "explain"):
        keys["seeds"] = 2
    if in_terminal:
        return main([command, "s.yaml", *options, *(f"--{key}={value}" for key, value in keys.items())])
    try:
        (reproduce if command == "reproduce" else getattr(fedsim, command))("s.yaml", **keys)
    except ScenarioError as error:
        sys.stderr.write(str(error))
        return error.exit_code
    return 0


STUDIES = ["compare", "sweep", "explain", "reproduce"]
ENTRY_POINTS = [("validate", True), *((name, terminal) for name in ("run", *STUDIES) for terminal in (True, False))]
TABLE = {"dataset": "table", "path": "rows.csv", "label": "y", "clients": 2}


@pytest.mark.parametrize(("command", "in_terminal"), ENTRY_POINTS)
def test_every_entry_point_refuses_before_it_trains(command, in_terminal, capsys):
    dates = pd.date_range("2020", periods=500)
    pd.DataFrame({"a": X[:, 0], "y": Y, "date": dates, "born": dates[::-1]}).to_csv("rows.csv", index=False)
    assert start(command, STUDY | {"data": TABLE}, in_terminal=in_terminal) == 2
    assert "".join(capsys.readouterr()).count("data.time:") == 2  # The key, and the advice.
    assert not Path("runs").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("command", "in_terminal"), ENTRY_POINTS)
def test_every_entry_point_says_each_thing_once(command, in_terminal, capsys, caplog):
    pd.DataFrame({"id": range(500), "a": X[:, 0], "y": Y, "remark": "none given"}).to_csv("rows.csv", index=False)
    scenario = STUDY | {"data": TABLE, "compare": ["fedavg"], "evaluate": {"clients": "all"}}
    assert start(command, scenario | {"participation": {"kind": "uniform", "size": 1}}, in_terminal=in_terminal) == 0
    said = capsys.readouterr().err + caplog.text
    assert [said.count(text) for text in ("'id'", "remark", "holds out a fifth")] == [1, 1, 1]


@pytest.mark.slow
def test_quiet_hides_the_warnings_about_the_scenario(capsys, caplog):
    pd.DataFrame({"a": X[:, 0], "y": Y, "remark": "none given"}).to_csv("rows.csv", index=False)
    assert start("sweep", STUDY | {"data": TABLE}, in_terminal=True, options=["--quiet"]) == 0
    assert "remark" not in capsys.readouterr().err + caplog.text


def test_validate_checks_the_entries_of_a_comparison():
    pd.DataFrame({"a": X[:, 0], "y": np.where(Y, "legit", "fraud")}).to_csv("rows.csv", index=False)
    entries = ["fedavg", {"name": "weighted", "task": {"loss": {"kind": "bce", "pos_weight": 2}}}]
    assert start("validate", STUDY | {"data": TABLE}, in_terminal=True) == 0
    assert start("validate", STUDY | {"data": TABLE, "compare": entries}, in_terminal=True) == 2
