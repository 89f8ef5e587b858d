"""`fedsim phase`: the strategy with the smallest error in each setting, and the runs that check the borders."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.analysis.phase.cells import PhaseDiagramCell, UpdateBiasAndVariance, find_cells_where_winner_changes
from fedsim.analysis.phase.files import render_phase_map
from fedsim.analysis.phase.map import PhaseMap
from fedsim.cli import main
from fedsim.scenario import from_dict
from fedsim.study.phase import build_full_participation_scenario

CENTERS = np.random.default_rng(0).normal(size=(8, 30)).round(3).tolist()
SCENARIO: dict[str, Any] = {
    "name": "far and noisy",
    "seed": 1,
    "rounds": 20,
    "data": {"dataset": "quadratic", "centers": CENTERS, "noise": 0.0},
    "model": {"name": "point", "init": [0.0] * 30},
    "client": {"local_steps": 1, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
}
FAMILY = "fedstale:beta=0,0.5,1"
ZERO, HALF, ONE = (f"fedstale:beta={beta}" for beta in ("0", "0.5", "1"))


@pytest.fixture(scope="module")
def phase_map(tmp_path_factory: pytest.TempPathFactory) -> PhaseMap:
    """A phase map whose rows have gradients without noise and gradients that are almost only noise."""
    axes: tuple[Any, Any] = {"participation.probabilities": [0.4, 0.7]}, {"data.noise": [0.0, 50.0]}
    out = tmp_path_factory.mktemp("phase") / "map"
    with pytest.MonkeyPatch.context() as patch:  # One test draws the map; the command would draw it four times.
        patch.setattr("fedsim.analysis.phase.files.render_phase_map", lambda *_: b"")
        return fedsim.phase(SCENARIO, *axes, FAMILY, seeds=4, updates=1, probes=3, out=out, parallel=1)


@pytest.mark.slow
@pytest.mark.full
def test_map_with_winners_and_border_trials_is_drawn(phase_map: PhaseMap) -> None:
    assert render_phase_map(phase_map, "png").startswith(b"\x89PNG")


@pytest.mark.slow
def test_stored_updates_win_without_noise_and_lose_with_noise(phase_map: PhaseMap) -> None:
    winners = {(cell.x, cell.y): cell.winner for cell in phase_map.cells}
    assert winners == {(0.4, 0.0): ONE, (0.7, 0.0): ONE, (0.4, 50.0): ZERO, (0.7, 50.0): ZERO}


@pytest.mark.slow
def test_error_under_pure_noise_matches_the_formula(phase_map: PhaseMap) -> None:
    # delta and h are independent and equally long, so ||delta - beta h||^2 = (1 + beta^2) ||delta||^2.
    noisy = phase_map.table.query("strategy != @ZERO and `data.noise` == 50").groupby("strategy").times_least.mean()
    assert noisy[HALF] == pytest.approx(1.25, rel=0.1)
    assert noisy[ONE] == pytest.approx(2.0, rel=0.1)


def test_reference_scenario_has_full_participation_and_no_failures() -> None:
    settings = {**SCENARIO, "on_client_error": "drop", "faults": {"crash": 0.5}, "devices": {"deadline_s": 9}}
    whole = build_full_participation_scenario(from_dict(settings))
    assert (whole.participation.kind, whole.devices, whole.faults) == ("full", None, None)


@pytest.mark.slow
def test_border_trials_confirm_the_predicted_winners(phase_map: PhaseMap) -> None:
    assert [(trial.predicted_winner, trial.neighbor_winner) for trial in phase_map.trials] == [
        (ONE, ZERO),
        (ZERO, ONE),
        (ONE, ZERO),
        (ZERO, ONE),
    ]
    assert (
        phase_map.predictions_confirmed_by_distance.confirmed == phase_map.predictions_confirmed_by_distance.trials == 4
    )
    assert pd.read_csv(phase_map.folder / "borders.csv")["confirmed"].all()


@pytest.fixture
def no_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.analysis.phase.files.render_phase_map", lambda *_: b"")


@pytest.mark.slow
@pytest.mark.usefixtures("no_plots")
def test_repeated_phase_map_reuses_finished_runs(phase_map: PhaseMap, capsys: pytest.CaptureFixture[str]) -> None:
    before = {path: path.stat().st_mtime_ns for path in phase_map.folder.glob("*/summary.json")}
    axes: tuple[Any, Any] = {"participation.probabilities": [0.4, 0.7]}, {"data.noise": [0.0, 50.0]}
    again = fedsim.phase(
        SCENARIO, *axes, FAMILY, seeds=4, updates=1, probes=3, out=phase_map.folder, parallel=1, verbose=True
    )
    assert "16 runs, 16 finished before" in capsys.readouterr().out
    assert {path: path.stat().st_mtime_ns for path in phase_map.folder.glob("*/summary.json")} == before
    assert again.table.equals(phase_map.table)


def cell(column: int, row: int, **errors: list[float]) -> PhaseDiagramCell:
    """Return a grid cell in which each strategy has the given error for each seed."""
    zero = np.zeros(3)
    return PhaseDiagramCell(
        column,
        row,
        column,
        row,
        {name: UpdateBiasAndVariance(np.array(value), zero) for name, value in errors.items()},
        1,
    )


def test_winner_needs_a_significant_difference() -> None:
    assert cell(0, 0, a=[1.0, 2.0, 3.0], b=[1.5, 3.0, 4.5]).winner == "a"  # paired: always 1.5 times
    assert cell(0, 0, a=[1.0, 2.0, 3.0], b=[1.5, 1.9, 4.5]).winner is None
    assert cell(0, 0, a=[0.0, 0.0, 0.0], b=[1e-30, 1e-30, 1e-30]).winner is None  # rounding is no difference


def test_bias_matters_more_when_more_updates_are_averaged() -> None:
    errors = {
        "biased": UpdateBiasAndVariance(np.full(2, 0.1), np.zeros(2)),
        "noisy": UpdateBiasAndVariance(np.zeros(2), np.ones(2)),
    }
    assert [PhaseDiagramCell(0, 0, 0, 0, errors, updates).winner for updates in (1, 100)] == ["biased", "noisy"]


def test_border_cells_skip_cells_without_a_winner() -> None:
    a, b, none = ({"a": [x, x, x], "b": [y, y, y]} for x, y in ((1.0, 2.0), (2.0, 1.0), (1.0, 1.0)))
    row = [cell(0, 0, **a), cell(1, 0, **none), cell(2, 0, **b), cell(3, 0, **b)]
    assert [(one.column, winner, other) for one, winner, other in find_cells_where_winner_changes(row)] == [
        (0, "a", "b"),
        (2, "b", "a"),
    ]


@pytest.mark.parametrize(
    ("options", "line"),
    [
        (["--x", "client.lr"], "--x: "),
        (["--x", "client.lr=0.1..x"], "--x client.lr: "),
        (["--x", "client.lr=0..1:log"], "--x client.lr: a logarithmic"),
        (["--x", "clinet.lr=0.1,0.2"], "--x: 'clinet.lr' cannot be an axis; did you mean 'client'?"),
        (["--x", "client.rate=0.1,0.2"], "--x client.rate=0.1: client.rate: "),
        (["--x", "participation.probabilities=0.5,1.5"], "--x participation.probabilities=1.5: "),
        (["--y", "client.lr=0.3,0.4"], "--y: client.lr "),
        (["--grid", "8"], "--grid: "),
        (["--family", "fedavgg"], "--family: compare.0.name: "),
        (["--family", "fedexp,fedavg"], "--family: probe.family.0.name: fedexp is not linear"),
        (["--seeds", "1"], "--seeds: "),
    ],
)
def test_invalid_phase_option_gives_one_line_that_names_it(
    options: list[str], line: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "s.yaml"
    path.write_text(
        "name: s\nrounds: 2\ndata: {dataset: quadratic, centers: [[0.0], [2.0]]}\nmodel: {name: point, init: [1.0]}\n"
        "participation: {kind: bernoulli, probabilities: 0.5}\n"
    )
    given = {"--x": "client.lr=0.1,0.2", "--y": "data.noise=0,1"} | dict(zip(options[::2], options[1::2], strict=True))
    assert main(["phase", str(path), *(word for option in given.items() for word in option)]) == 2
    lines = capsys.readouterr().err.strip().splitlines()
    assert len(lines) == 1
    assert lines[0].startswith(line)


@pytest.mark.slow
@pytest.mark.usefixtures("no_plots")
def test_range_is_fractional_only_if_its_key_accepts_fractions(tmp_path: Path) -> None:
    axes = "client.local_steps=1..2", "data.noise=0..1"
    found = fedsim.phase(
        SCENARIO | {"rounds": 2}, *axes, ONE, grid="3x3", seeds=2, probes=1, trials=0, out=tmp_path / "map"
    )
    assert {(cell.x, cell.y) for cell in found.cells} == {(x, y) for x in (1, 2) for y in (0.0, 0.5, 1.0)}
