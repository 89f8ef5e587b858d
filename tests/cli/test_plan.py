"""`fedsim plan`: the origin of each value, the estimates of cohorts, memory and time, and capacity errors."""

from pathlib import Path

import pytest

from fedsim.cli import main
from fedsim.core import CapacityError
from fedsim.scenario import load
from fedsim.study.inspection import resource_estimates as planning
from fedsim.study.inspection.resource_estimates import estimate_run_resources

BASE = """
rounds: 200
client: {local_steps: 1, lr: 0.1}
"""
TOY = """
extends: base.yaml
name: planned
data: {dataset: quadratic, centers: [[0.0, 1.0], [2.0, 0.0], [6.0, 1.0], [1.0, 1.0]]}
model: {name: point, init: [4.0, 0.0]}
participation: {kind: bernoulli, probabilities: 0.5}
strategy: {name: mifa}
evaluate: {every: 10}
"""


@pytest.fixture
def scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "base.yaml").write_text(BASE)
    path = tmp_path / "s.yaml"
    path.write_text(TOY)
    return path


def line(text: str, key: str) -> list[str]:
    return next(row.split() for row in text.splitlines() if row.split()[:1] == [key])


def test_every_value_is_shown_with_its_source(scenario: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", str(scenario), "--probe-rounds", "0", "--set", "seed=7"]) == 0
    out = capsys.readouterr().out
    assert line(out, "seed") == ["seed", "7", "--set"]
    assert line(out, "rounds") == ["rounds", "200", f"{scenario.parent}/base.yaml:2"]
    assert line(out, "strategy.name") == ["strategy.name", "mifa", f"{scenario}:7"]
    assert line(out, "client.batch_size") == ["client.batch_size", "32", "default"]
    assert "time    not estimated: no rounds were run" in out


def test_plan_leaves_no_files(scenario: Path) -> None:
    before = sorted(scenario.parent.iterdir())
    assert main(["plan", str(scenario)]) == 0
    assert sorted(scenario.parent.iterdir()) == before


def test_cohort_sizes_follow_the_participation_process(scenario: Path) -> None:
    found = estimate_run_resources(load(scenario), probe_rounds=0).cohorts
    assert found.expected == 2.0
    assert found.empty_probability == pytest.approx(1 / 16)
    assert found.is_exact
    assert (found.smallest, found.largest, found.sampled_rounds) == (0, 4, 200)


def test_cohort_sizes_of_a_fixed_schedule_are_counted(scenario: Path) -> None:
    loaded = load(scenario, ["participation={kind: schedule, cohorts: [[0, 1, 2], [], [3], []]}"])
    found = estimate_run_resources(loaded, probe_rounds=0).cohorts
    assert (found.expected, found.empty_probability, found.is_exact) == (1.0, 0.5, False)


def test_memory_is_itemized_by_use(scenario: Path) -> None:
    found = estimate_run_resources(load(scenario, ["checkpoint={every: 5, keep: 2}"]), probe_rounds=0)
    needs = {need.name: need for need in found.requirements}
    assert needs["server state"].nbytes == 2 * 8 + 4  # H in float64, and one flag per client
    assert needs["stored client state"].nbytes == 4 * 2 * 4  # four clients, two float32
    assert needs["aggregated updates"].nbytes == 2 * 8 * 2 * 4  # fresh and stale sums of four nodes
    assert needs["checkpoints"].nbytes == 3 * (8 + 32)
    assert found.get_required_bytes("disk") > 0


def test_stored_updates_on_disk_count_as_disk_space(scenario: Path) -> None:
    ram, disk = (
        estimate_run_resources(load(scenario, [f"memory.tier={tier}"]), probe_rounds=0) for tier in ("ram", "disk")
    )
    assert (
        ram.get_required_bytes("ram") - disk.get_required_bytes("ram")
        == disk.get_required_bytes("disk") - ram.get_required_bytes("disk")
        == 32
    )


def test_trial_rounds_estimate_the_total_time(scenario: Path) -> None:
    found = estimate_run_resources(load(scenario), probe_rounds=4)
    assert found.timings is not None
    assert found.total_s is not None
    assert found.timings.rounds == 4
    assert 0 < found.timings.fastest_s <= found.timings.slowest_s
    assert found.num_evaluations == 21
    assert found.total_s >= found.timings.startup_s + 200 * found.timings.round_s


def test_run_that_does_not_fit_is_rejected_without_trial_rounds(
    scenario: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(planning, "read_free_ram", lambda: 100)
    monkeypatch.setattr(planning, "time_trial_rounds", lambda *_: pytest.fail("it was probed"))
    assert main(["plan", str(scenario)]) == CapacityError.exit_code == 4
    captured = capsys.readouterr()
    assert "of 0.1 kB free" in captured.out
    assert "ram: 0.2 kB needed, 0.1 kB free" in captured.err
    assert "aggregated updates: 0.1 kB" in captured.err
    assert "`memory: {tier: disk}`" in captured.err


def test_plan_rejects_an_invalid_scenario(scenario: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", str(scenario), "--set", "strategy.name=fedstall"]) == 2
    assert "did you mean 'fedstale'" in capsys.readouterr().err.lower().replace("fedstale?", "'fedstale'?")


def test_the_timed_rounds_do_not_warn_of_clients_that_come_later(scenario, caplog):
    Path("log.csv").write_text("client,start_s,end_s\n0,0,200\n1,100,200\n2,100,200\n3,100,200\n")
    keys = ["participation={kind: trace, file: log.csv, round_s: 1}", "strategy=fedavg"]
    assert estimate_run_resources(load(scenario, keys)).timings
    assert "never train" not in caplog.text
