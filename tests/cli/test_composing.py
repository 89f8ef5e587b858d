"""What the commands say about a composed scenario and its studies."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main
from fedsim.scenario import load
from fedsim.study.inspection import study_estimates
from fedsim.study.inspection.resource_estimates import TrialRunTimings

BASE = "name: x\nrounds: 2\ndata: {dataset: digits, clients: 4}\nmodel: linear\nengine: serial\n"
QUICKLY = ("--parallel", "1", "--out", "study")


@pytest.fixture
def call(tmp_path, monkeypatch, capsys, caplog):
    """Run a command on the base file with further lines, and return all that it says."""
    monkeypatch.chdir(tmp_path)
    Path("base.yaml").write_text(BASE)

    def run(command, lines, *options, code=0):
        Path("s.yaml").write_text(f"extends: base.yaml\n{lines}\n")
        assert main([command, "s.yaml", *options]) == code
        return "".join(capsys.readouterr()) + caplog.text

    return run


def test_show_gives_each_origin(call):
    text = call("validate", 'evaluate: {every: "${rounds}"}', "--set", "rounds=7", "--show")
    rows = {key: " ".join(rest) for key, *rest in map(str.split, text.splitlines())}
    assert rows["data.clients"] == "4 base.yaml:3"
    assert rows["client.lr"] == "0.1 default"
    assert rows["rounds"] == "7 --set"
    assert re.match(r"rounds: .* 2 .*--set rounds=7", rows["base.yaml:2:9:"])
    assert re.match(r"7 s.yaml:2.*\$\{rounds\}", rows["evaluate.every"])


@pytest.mark.parametrize(
    ("lines", "hint"),
    [
        ("tune: {budget: 8, grid: {client.lrr: [0.1, 1]}}", "tune.grid.client.lrr"),
        ("tune: {budget: 8, entries: {fedavgg: {client.lr: [0.2]}}}\ncompare: [fedavg]", "tune.entries.fedavgg"),
        ("tune: {budget: 8, grid: {client.lr: [-1, 1]}}", "client.lr=-1"),
        ("tune: {budget: 8, trials: {round: 1}}", "'rounds'"),
        ('compare: [fedavg, "fedstale:beta=0.3"]', "{name: fedstale, beta: 0.3}"),
        ("participation: {kind: groups, groups: [{name: phones, process: full}]}", "process"),
        ("client: {learning_rate: 0.1}", "'lr'"),
    ],
)
def test_validate_leads_to_the_remedy(call, lines, hint):
    text = call("validate", lines, code=2)
    assert text.startswith("s.yaml:2:")
    assert hint in text


@pytest.mark.parametrize(
    "keys", ["grid: {strategy.beta: [0.2, 0.8]}", "budget: 4, entries: {fedstale: {beta: [0.2, 0.8]}}"]
)
def test_tuning_may_be_meant_for_methods_from_the_command_line(call, keys):
    assert "--strategies" in call("validate", f"tune: {{{keys}}}")
    call("validate", f"tune: {{{keys}}}\ncompare: [fedavg]", code=2)
    call("validate", f"tune: {{{keys}}}", "--set", "tune.grid.strategy.server_lr=[-1]", code=2)


def test_validate_checks_tuning_without_the_data(call, monkeypatch):
    monkeypatch.delattr("fedsim.scenario.Scenario.load_data")
    call("validate", "tune: {budget: 8, metric: test_loss}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "lines", "options", "key"),
    [
        ("compare", "compare: [fedavg, fedvarp]\nseeds: 1", "--set strategy.server_lr=0.5", "strategy.server_lr"),
        (
            "compare",
            "strategy: {name: gossip, topology: complete}\nseeds: 1",
            "--strategies gossip:preset=plain",
            "strategy.topology",
        ),
        ("compare", "seeds: [1]", "--set seed=7", "seed"),
        ("sweep", "sweep: {seed: [1, 2]}", "--set seed=7", "seed"),
    ],
)
def test_study_warns_once_of_a_lost_value(call, quick_studies, command, lines, options, key):
    assert call(command, lines, *options.split(), *QUICKLY).count(f"{key}: warning") == 1


@pytest.mark.slow
def test_seeds_come_from_the_file_unless_given_and_change_no_run(call, quick_studies):
    call("compare", "seed: 3\nseeds: 2", *QUICKLY)
    files = sorted(Path("study").glob("*/scenario.yaml"))
    assert [load(file).seed for file in files] == [3, 4]
    call("compare", "seed: 3\nseeds: 9", "--seeds", "1", *QUICKLY)
    assert fedsim.compare(load("s.yaml", ["seeds=[4]"]), out="study", parallel=1).seeds == (4,)
    assert sorted(Path("study").glob("*/scenario.yaml")) == files


@pytest.mark.slow
def test_plan_counts_all_runs_of_each_study(call):
    comparison = "compare: [fedavg, mifa]\nseeds: 3\nacross: {rounds: [10, 20]}\ntune: {budget: 8, trials: {rounds: 5}}"
    text = call("plan", f"{comparison}\nsweep: {{seed: [1, 2, 3]}}", "--probe-rounds", "0")
    assert re.search(r"fedsim compare.* 44 runs.*\n +340 rounds", text)
    assert re.search(r"fedsim sweep.* 3 runs.*\n +6 rounds", text)


@pytest.mark.slow
@pytest.mark.parametrize("measured", [1, 24])
def test_plan_adds_up_the_times_of_unequal_runs(call, monkeypatch, measured):
    timings = TrialRunTimings(rounds=5, startup_s=9, round_s=1, fastest_s=1, slowest_s=1, evaluate_s=0, probe_s=0)
    monkeypatch.setattr("fedsim.study.inspection.resource_estimates.time_trial_rounds", lambda *_: timings)
    monkeypatch.setattr(study_estimates, "MAX_MEASURED", measured)
    assert " 36 s " in call("plan", "compare: [fedavg, {name: long, rounds: 10}]\nseeds: 3")
