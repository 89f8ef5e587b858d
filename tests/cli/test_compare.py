"""`fedsim compare`: its output and its errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedsim.cli import main

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

SCENARIO = """\
name: noisy
seed: 3
rounds: 12
data: {dataset: quadratic, centers: [[0.0], [2.0], [6.0]], noise: 1.0}
model: {name: point, init: [4.0]}
client: {local_steps: 1, lr: 0.5}
participation: {kind: bernoulli, probabilities: 0.5}
evaluate: {every: 2}
compare: [{name: fedavg}, {name: mifa}]
"""


@pytest.fixture
def scenario(tmp_path: Path) -> str:
    path = tmp_path / "s.yaml"
    path.write_text(SCENARIO)
    return str(path)


def test_tables_show_means_paired_differences_and_rounds_to_target(
    scenario: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["compare", scenario, "--strategies", "fedavg,fedstale:beta=0.3,mifa", "--seeds", "3", "--details"]
    assert main([*command, "--out", str(tmp_path / "all"), "--target", "distance=0.5"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("seed 3  fedavg  completed  test loss ")
    assert len([line for line in lines if line.startswith("seed ")]) == 9
    table = lines.index("test loss (last round; lower is better)")
    assert " ".join(lines[table + 1].split()) == "mean difference to FedAvg (simultaneous) p p (Holm)"
    assert lines[table + 2].split()[0] == "FedAvg"
    assert lines[table + 2].endswith("baseline")
    assert lines[table + 3].startswith("  FedStale (β = 0.3)")
    assert any(line.startswith("rounds until distance to the optimum is at most 0.5") for line in lines)
    assert any(line.startswith("spread of client updates") for line in lines)


def test_compare_defaults_to_the_strategies_in_the_file(
    scenario: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["compare", scenario, "--seeds", "1", "--out", str(tmp_path / "all"), "--baseline", "mifa"]) == 0
    assert "difference to MIFA" in capsys.readouterr().out


def test_repeated_compare_reuses_finished_runs(
    scenario: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["compare", scenario, "--seeds", "3,5", "--out", str(tmp_path / "all")]
    assert main(command) == 0
    first = capsys.readouterr().out
    assert main(command) == 0
    again = capsys.readouterr().out
    assert again.replace(", 4 of them finished before", "") == first
    assert "finished before" in again
    assert main([*command, "--overwrite"]) == 0
    assert "finished before" not in capsys.readouterr().out


def test_the_exit_code_is_that_of_the_worst_run(
    scenario: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["compare", scenario, "--strategies", "mifa,fedavg:server_lr=1e30", "--seeds", "1", "--quiet"]
    assert main([*command, "--out", str(tmp_path / "all")]) == 6
    printed = capsys.readouterr()
    assert printed.err.startswith("FedAvg (")
    assert "1e+30), seed 3: diverged: " in printed.err
    assert "MIFA" in printed.out


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            ["--strategies", "fedavg,fedstale:beta=-2"],
            "--strategies:1:1: compare.1.beta: ",
        ),
        (["--strategies", "fedvrap"], "did you mean 'fedvarp'?"),
        (["--seeds", "0"], "--seeds: must be at least 1"),
        (["--seeds", "many"], "'many'"),
        (["--seeds", "1,1"], "--seeds: "),
        (["--target", "0.9"], "METRIC=VALUE"),
        (["--target", "distanc=1"], "did you mean 'distance'?"),
        (["--target", "params_norm=1"], "--target: params_norm cannot"),
        (
            ["--target", "dp_epsilon=1"],
            "`strategy.dp_delta`",
        ),
        (["--baseline", "fedau"], "--baseline: 'fedau' "),
        (["--set", "rounds=0"], "--set rounds=0: rounds: "),
    ],
)
def test_invalid_compare_option_is_rejected(
    scenario: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], options: list[str], message: str
) -> None:
    assert main(["compare", scenario, "--out", str(tmp_path / "all"), *options]) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "all").exists()
