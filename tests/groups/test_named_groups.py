"""The section `groups`: members, availability, identity, errors and results."""

import json
import pickle
import re
from dataclasses import replace

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.cli import main
from fedsim.core import EvaluationHook, ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.participation.schedules.file import write_schedule
from fedsim.scenario import dump, expand_sweep, from_dict, load, scenario_hash
from tests.personal.scenarios import read_metric, run_file

BASE = {
    "name": "fleet",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 10},
    "model": "linear",
    "client": {"local_steps": 3},
    "engine": "serial",
}
MARKOV = {"kind": "markov", "probabilities": 0.4}
FLEET = {
    "hospitals": {"size": 2, "participation": "full", "devices": {"steps_per_s": 200}},
    "phones": {"participation": MARKOV, "devices": {"steps_per_s": 5}, "client": {"local_steps": 2}},
}


def build(**sections):
    return build_experiment(from_dict(BASE | sections))


def list_cohorts(**sections):
    process = build(**sections).process
    return [process.cohort(round).tolist() for round in range(1, 13)]


@pytest.mark.parametrize("top", [{}, {"select": {"size": 3}, "modulate": {"kind": "sine", "period": 4}}])
def test_named_groups_equal_the_kind_groups(top):
    listed = {"kind": "groups", "groups": [{"size": 2, "process": "full"}, {"process": MARKOV}]}
    assert list_cohorts(groups=FLEET, participation=top) == list_cohorts(participation=listed | top)


def test_a_group_without_a_process_follows_the_top_level():
    top = {"kind": "bernoulli", "probabilities": np.linspace(0.1, 1, 10).tolist()}
    plain = list_cohorts(participation=top)
    assert list_cohorts(participation=top, groups={"a": {"size": 3}, "b": {}}) == plain
    groups = {
        "a": {"clients": [4], "participation": "full"},
        "b": {"clients": [9], "joins_at": 3, "leaves_at": 5},
        "c": {},
    }
    expected = [sorted({4, *cohort} - (set() if round in (3, 4) else {9})) for round, cohort in enumerate(plain, 1)]
    assert list_cohorts(participation=top, groups=groups) == expected


def test_sizes_shares_and_lists_mix_and_the_rest_comes_from_the_top():
    own = {"participation": {"kind": "bernoulli", "probabilities": [0.7, 0.1]}, "devices": {"steps_per_s": [7, 1]}}
    groups = {
        "a": {"size": 2},
        "b": {"clients": [7, 1], **own},
        "c": {},
        "d": {"share": 0.3, "client": {"local_epochs": 1}},
    }
    experiment = build(groups=groups, devices={"steps_per_s": 9}, participation=MARKOV)
    assert experiment.membership.labels.tolist() == [0, 1, 0, 2, 2, 2, 3, 1, 3, 3]
    assert experiment.clock.steps_per_s.tolist() == [9, 1, 9, 9, 9, 9, 9, 7, 9, 9]
    assert experiment.population.probabilities.tolist() == [0.4, 0.1, *[0.4] * 5, 0.7, 0.4, 0.4]
    assert experiment.population.steps.tolist() == [3, 3, 3, 3, 3, 3, 5, 3, 5, 5]


def replay(process, members):
    """Return the cohorts of a run in which only one group takes part."""
    return list_cohorts(groups={"a": {"clients": members, "participation": process}, "b": {"joins_at": 99}})


def write_matrix(clients, header="client,r1,r2\n"):
    return header + "".join(f"{k},{int(k < 4)},{int(k > 4)}\n" for k in clients)


TRACE = {"kind": "trace", "round_s": 1}
MATRIX = {"kind": "schedule"}


@pytest.mark.parametrize("members", [[2, 3, 4, 5], [5, 2, 4, 3]])
@pytest.mark.parametrize(
    ("process", "text"),
    [
        (TRACE, "client,start_s,end_s\n2,0,1\n3,0,1\n5,1,2\n9,0,2\n"),
        (MATRIX, write_matrix([5, 3, 2, 4])),
        (MATRIX, write_matrix([5, 3, 2, 4], "client,1,2\n")),
        (MATRIX, write_matrix([5, 3, 9, 2, 4])),
        (MATRIX, write_matrix(reversed(range(10)))),
        (MATRIX, "1,0\n" * 4 + "0,0\n" + "0,1\n" * 5),
    ],
)
def test_a_groups_file_refers_to_the_whole_run(process, text, members, tmp_path):
    (tmp_path / "f.csv").write_text(text)
    assert replay(process | {"file": tmp_path / "f.csv"}, members)[:3] == [[2, 3], [5], [2, 3]]


def test_saved_schedules_device_files_and_graphs_refer_to_the_whole_run(tmp_path):
    write_schedule(tmp_path / "s.npz", build(participation=MARKOV).process, 12)
    devices = {k: {"active": [k], "inactive": [k + 0.5], "finish_time": 10} for k in range(10)}
    (tmp_path / "devices").write_bytes(pickle.dumps(devices))
    for process in (MATRIX | {"file": tmp_path / "s.npz"}, TRACE | {"file": tmp_path / "devices"}):
        expected = [sorted({7, 2, 3} & {*cohort}) for cohort in list_cohorts(participation=process)]
        assert replay(process, [7, 2, 3]) == expected
    (tmp_path / "edges.csv").write_text("2,7\n7,3\n3,9\n")
    from_file, inline = (
        replay({"kind": "walk", "topology": {"kind": "edges", **edges}}, [7, 2, 3])
        for edges in ({"path": tmp_path / "edges.csv"}, {"pairs": [[1, 0], [0, 2]]})
    )
    assert from_file == inline


@pytest.mark.parametrize(
    ("process", "text"), [(TRACE, "client,start_s,end_s\n0,0,1\n1,0,1\n2,0,1\n"), (MATRIX, write_matrix(range(3)))]
)
def test_only_the_kind_groups_numbers_a_file_locally(process, text, tmp_path):
    (tmp_path / "f.csv").write_text(text)
    process = process | {"file": tmp_path / "f.csv"}
    groups = [{"size": 7, "joins_at": 99, "process": "full"}, {"process": process}]
    assert list_cohorts(participation={"kind": "groups", "groups": groups})[0] == [7, 8, 9]
    with pytest.raises(ScenarioError, match=r"groups\.a\.participation\.file"):
        replay(process, [7, 8, 9])


@pytest.mark.parametrize(
    ("text", "option", "code", "hint"),
    [
        ("groups:\n  hospitals: {size: 1}\n  tablets:", "seed=1", 2, "`tablets: {}`"),
        ("groups: {hospitals: null}", "groups.phone=null", 0, "'phones'?"),
        ("", "groups.phone.client.local_steps=1", 2, "'phones'?"),
        ("", "groups.phone.participation.probabilities=1", 2, "'phones'?"),
        ("evaluate: {every: ${rounds}}", "seed=1", 2, '"${rounds}"'),
        ("", "evaluate={every: ${rounds}}", 2, '"${rounds}"'),
        ("", "extends=base.yaml", 2, "scenario file"),
        ("seeds: [1, 2]", "seed=7", 0, "seed: warning: 7"),
    ],
)
def test_validate_explains_a_slip_in_one_line(text, option, code, hint, tmp_path, capsys, caplog):
    (tmp_path / "base.yaml").write_text(yaml.safe_dump(BASE | {"groups": FLEET, "client": {}}))
    (tmp_path / "s.yaml").write_text(f"extends: base.yaml\n{text}\n")
    assert main(["validate", str(tmp_path / "s.yaml"), "--set", option]) == code
    (line,) = {*capsys.readouterr().err.splitlines(), *caplog.messages}
    assert hint in line


def test_the_order_counts_and_is_saved(tmp_path):
    scenario = from_dict(BASE | {"groups": FLEET})
    turned = replace(scenario, groups=dict(reversed(scenario.groups.items())))
    (tmp_path / "turned.yaml").write_text(dump(turned))
    assert scenario != turned == load(tmp_path / "turned.yaml")
    assert scenario_hash(scenario) != scenario_hash(turned)


def test_overrides_reach_a_group():
    scenario, key = BASE | {"groups": FLEET}, "groups.phones.participation.probabilities"
    expected = from_dict(scenario, [f"{key}=0.2"]).groups
    assert expected["phones"].participation.probabilities == 0.2
    assert expand_sweep(scenario | {"sweep": {key: [0.1, 0.2]}})[1].groups == expected
    assert from_dict(scenario | {"across": {key: [0.1, 0.2]}}).origin.settings[1].scenario.groups == expected
    assert list(from_dict(scenario, ["groups.hospitals=null"]).groups) == ["phones"]


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        (["participation={kind: groups, groups: [{process: full}]}"], "groups"),
        (["groups=[a]"], "groups"),
        (["groups.phones.size=3"], "groups"),
        (["groups.hospitals.size=10"], "groups.phones"),
        (["groups.hospitals.size=null"], "groups.phones"),
        (["groups.x={size: 1, clients: [3]}"], "groups.x.clients"),
        (["groups.x.clients=[3, 10]"], "groups.x.clients.1"),
        (["groups.x.clients=[3]", "groups.y.clients=[3]"], "groups.y.clients.0"),
        (["groups.a/b.size=1"], "groups.a/b"),
        (["groups.phones.leaves_at=1"], "groups.phones.leaves_at"),
        (["groups.phones.client.lr=1"], "groups.phones.client.lr"),
        (["groups.phones.devices.steps_per_s=[1, 2]"], "groups.phones.devices.steps_per_s"),
        (["groups.phones.participation.probabilities=[1, 1]"], "groups.phones.participation.probabilities"),
        (["groups.x.size=1", "participation={kind: uniform, size: 11}"], "participation.size"),
        (
            ["client.work=zeroth_order", "groups.hospitals.client.local_epochs=1"],
            "groups.hospitals.client.local_epochs",
        ),
        (["groups.phones.joins_at=2", "strategy=fedstale"], "strategy.probabilities"),
        (["devices.late=partial"], "devices.late"),
    ],
)
def test_an_error_names_the_key_that_was_written(overrides, key):
    with pytest.raises(ScenarioError) as caught:
        from_dict(BASE | {"groups": FLEET}, overrides)
    assert [problem.key for problem in caught.value.problems] == [key]


def test_a_setting_that_every_group_replaces_is_reported(tmp_path, capsys):
    scenario = BASE | {"groups": {"phones": FLEET["phones"]}, "participation": MARKOV, "devices": {"steps_per_s": 1}}
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(scenario))
    assert main(["validate", str(tmp_path / "s.yaml")]) == 0
    output = "".join(capsys.readouterr())
    assert all(key in output for key in ("participation.kind", "client.local_steps", "devices.steps_per_s"))


def test_groups_with_their_own_availability_end_amplification():
    privacy = {"kind": "central", "clip": 1, "noise": 1, "delta": 1e-5}
    sections = {"privacy": privacy, "participation": {"kind": "uniform", "size": 2}}
    for own, is_amplified in ((None, True), ("full", False)):
        ledger = build(**sections, groups={"a": {"size": 2, "participation": own}, "b": {}}).privacy_ledger
        assert ledger.description["amplified"] == is_amplified


SCORED = BASE | {
    "rounds": 2,
    "participation": {"kind": "schedule", "cohorts": [[0, 1, 2, 7], [7, 8]]},
    "groups": {"a": {"clients": [7, 0]}, "b": {}},
    "evaluate": {"clients": "all", "on_training_examples": True},
}


def test_results_for_each_group(tmp_path):
    run, data = run_file(tmp_path, SCORED), from_dict(SCORED).load_data()
    final = run.summary["final"]
    assert (final["group_participation.a"], final["group_participation.b"]) == (3 / 4, 3 / 16)
    assert (final["group_weight.a"], final["group_weight.b"]) == pytest.approx((0.5, 0.5))
    assert run.summary["groups"]["a"] == {"clients": 2, "target_weight": 0.2}
    with np.load(run.folder / "params.npz") as model:
        bias, weight = (model[name] for name in sorted(model))
    accuracies = []
    for client, count in enumerate(data.num_examples):
        rows = data.rows(np.array([client]), np.arange(count)[None])
        accuracies.append(np.mean((rows.x[0].reshape(count, -1) @ weight.T + bias).argmax(1) == rows.y[0]))
    assert final["group_accuracy.a"] == pytest.approx(np.mean(np.take(accuracies, [0, 7])))
    assert final["group_accuracy.b"] == pytest.approx(np.mean(np.delete(accuracies, [0, 7])))


def test_other_task_metrics_and_personal_models_are_scored_by_group(tmp_path):
    sections = {"task": {"metrics": ["top_3"]}, "personal": "ditto", "stop": {"metric": "group_top_3.a", "patience": 1}}
    assert {"group_top_3.b", "group_personal_top_3.a"} <= run_file(tmp_path, SCORED | sections).summary["final"].keys()
    with pytest.raises(ScenarioError, match=r"stop\.metric"):
        build(**SCORED, stop={"metric": "group_accuracy.c", "patience": 1})


@pytest.mark.slow
def test_a_comparison_shows_each_group(tmp_path, capsys, quick_studies):
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(SCORED | {"compare": ["fedavg", "centralized"], "seeds": 1}))
    assert main(["compare", str(tmp_path / "s.yaml"), "--parallel", "1", "--out", str(tmp_path / "study")]) == 0
    assert re.search(r"FedAvg +a .* 0\.750 +0\.500", capsys.readouterr().out)


class OwnMetric(EvaluationHook):
    def evaluate(self, server, test):
        return {"group_accuracy": 7.0}


def test_a_users_metric_keeps_the_bare_name(tmp_path):
    run = fedsim.run(
        SCORED | {"evaluate": {"clients": "all", "on_training_examples": True, "hooks": [OwnMetric()]}},
        out=tmp_path / "run",
    )
    assert read_metric(run, "group_accuracy")[-1] == 7.0
    assert run.summary["final"]["group_accuracy.a"] <= 1


@pytest.mark.full
@pytest.mark.parametrize("server", ["rounds", "buffered"])
def test_the_picture_of_availability_shows_the_groups(server, tmp_path, capsys):
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(BASE | {"groups": FLEET, "server": server}))
    assert main(["participation", str(tmp_path / "s.yaml"), "--out", str(tmp_path)]) == 0
    assert "hospitals" in capsys.readouterr().out
    assert json.loads((tmp_path / "participation.json").read_text())["groups"]["phones"]["clients"] == 8
    assert (tmp_path / "groups.png").exists()
