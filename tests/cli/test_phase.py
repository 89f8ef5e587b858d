"""`fedsim phase`: the strategy with the smallest error in each setting, and the runs that check the borders."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.analysis.phase.cells import PhaseCell, UpdateErrors, find_border_cells
from fedsim.analysis.phase.map import PhaseMap
from fedsim.cli import main
from fedsim.scenario import from_dict
from fedsim.study.phase import build_full_participation_scenario

CENTERS = np.random.default_rng(0).normal(size=(8, 30)).round(3).tolist()
WORLD: dict[str, Any] = {
    "name": "far and noisy",
    "seed": 1,
    "rounds": 40,
    "data": {"dataset": "quadratic", "centers": CENTERS, "noise": 0.0},
    "model": {"name": "point", "init": [0.0] * 30},
    "client": {"local_steps": 1, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
}
FAMILY = "fedstale:beta=0,0.5,1"
ZERO, HALF, ONE = (f"fedstale:beta={beta}" for beta in ("0", "0.5", "1"))


@pytest.fixture(scope="module")
def mapped(tmp_path_factory: pytest.TempPathFactory) -> PhaseMap:
    """Gradients that are all signal, and gradients that are nearly all noise."""
    axes: tuple[Any, Any] = {"participation.probabilities": [0.4, 0.7]}, {"data.noise": [0.0, 50.0]}
    out = tmp_path_factory.mktemp("phase") / "map"
    return fedsim.phase(WORLD, *axes, FAMILY, seeds=4, updates=1, out=out, parallel=1)


@pytest.mark.slow
def test_memories_win_where_updates_repeat_and_lose_where_they_are_noise(mapped: PhaseMap) -> None:
    winners = {(cell.x, cell.y): cell.winner for cell in mapped.cells}
    assert winners == {(0.4, 0.0): ONE, (0.7, 0.0): ONE, (0.4, 50.0): ZERO, (0.7, 50.0): ZERO}


@pytest.mark.slow
def test_the_error_of_pure_noise_is_that_of_the_formula(mapped: PhaseMap) -> None:
    # delta and h independent and of one length: ||delta - beta h||^2 is 1 + beta^2 times ||delta||^2
    noisy = mapped.table.query("strategy != @ZERO and `data.noise` == 50").groupby("strategy").times_least.mean()
    assert noisy[HALF] == pytest.approx(1.25, rel=0.1)
    assert noisy[ONE] == pytest.approx(2.0, rel=0.1)


def test_what_all_should_be_near_to_misses_nobody() -> None:
    world = {**WORLD, "on_client_error": "drop", "faults": {"crash": 0.5}, "devices": {"deadline_s": 9}}
    whole = build_full_participation_scenario(from_dict(world))
    assert (whole.participation.kind, whole.devices, whole.faults) == ("full", None, None)


@pytest.mark.slow
def test_real_runs_at_the_border_end_as_the_map_says(mapped: PhaseMap) -> None:
    assert [(trial.better, trial.other) for trial in mapped.trials] == [
        (ONE, ZERO),
        (ZERO, ONE),
        (ONE, ZERO),
        (ZERO, ONE),
    ]
    assert mapped.nearer.confirmed == mapped.nearer.trials == 4
    assert pd.read_csv(mapped.folder / "borders.csv")["confirmed"].all()


@pytest.mark.slow
def test_the_same_map_again_repeats_no_run(mapped: PhaseMap, capsys: pytest.CaptureFixture[str]) -> None:
    before = {path: path.stat().st_mtime_ns for path in mapped.folder.glob("*/summary.json")}
    axes: tuple[Any, Any] = {"participation.probabilities": [0.4, 0.7]}, {"data.noise": [0.0, 50.0]}
    again = fedsim.phase(WORLD, *axes, FAMILY, seeds=4, updates=1, out=mapped.folder, parallel=1, verbose=True)
    assert "16 runs, 16 finished before" in capsys.readouterr().out
    assert {path: path.stat().st_mtime_ns for path in mapped.folder.glob("*/summary.json")} == before
    assert again.table.equals(mapped.table)


def cell(column: int, row: int, **errors: list[float]) -> PhaseCell:
    """Return a world in which strategies err so, seed by seed."""
    zero = np.zeros(3)
    return PhaseCell(
        column, row, column, row, {name: UpdateErrors(np.array(value), zero) for name, value in errors.items()}, 1
    )


def test_no_winner_is_called_inside_the_intervals() -> None:
    assert cell(0, 0, a=[1.0, 2.0, 3.0], b=[1.5, 3.0, 4.5]).winner == "a"  # paired: always 1.5 times
    assert cell(0, 0, a=[1.0, 2.0, 3.0], b=[1.5, 1.9, 4.5]).winner is None
    assert cell(0, 0, a=[0.0, 0.0, 0.0], b=[1e-30, 1e-30, 1e-30]).winner is None  # rounding is no difference


def test_bias_counts_the_more_the_more_updates_are_added_up() -> None:
    errors = {"biased": UpdateErrors(np.full(2, 0.1), np.zeros(2)), "noisy": UpdateErrors(np.zeros(2), np.ones(2))}
    assert [PhaseCell(0, 0, 0, 0, errors, updates).winner for updates in (1, 100)] == ["biased", "noisy"]


def test_borders_are_where_neighbors_have_other_winners_and_pass_over_what_is_open() -> None:
    a, b, none = ({"a": [x, x, x], "b": [y, y, y]} for x, y in ((1.0, 2.0), (2.0, 1.0), (1.0, 1.0)))
    row = [cell(0, 0, **a), cell(1, 0, **none), cell(2, 0, **b), cell(3, 0, **b)]
    assert [(one.column, winner, other) for one, winner, other in find_border_cells(row)] == [
        (0, "a", "b"),
        (2, "b", "a"),
    ]


@pytest.mark.parametrize(
    ("options", "line"),
    [
        (["--x", "client.lr"], "--x: write KEY=a..b or KEY=a,b,c"),
        (["--x", "client.lr=0.1..x"], "--x client.lr: "),
        (["--x", "client.lr=0..1:log"], "--x client.lr: a logarithmic"),
        (["--x", "clinet.lr=0.1,0.2"], "--x: 'clinet.lr' cannot be an axis; did you mean 'client'?"),
        (["--x", "client.rate=0.1,0.2"], "--x client.rate=0.1: client.rate: "),
        (["--x", "participation.probabilities=0.5,1.5"], "--x participation.probabilities=1.5: "),
        (["--y", "client.lr=0.3,0.4"], "--y: client.lr "),
        (["--grid", "8"], "--grid: write it as COLUMNSxROWS"),
        (["--family", "fedavgg"], "--family: compare.0.name: "),
        (["--family", "fedexp,fedavg"], "--family: probe.family.0.name: fedexp is not linear"),
        (["--seeds", "1"], "--seeds: "),
    ],
)
def test_a_wrong_option_is_one_line_that_names_it(
    options: list[str], line: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "s.yaml"
    path.write_text(
        "name: s\nrounds: 2\ndata: {dataset: quadratic, centers: [[0.0], [2.0]]}\nmodel: {name: point, init: [1.0]}\n"
        "participation: {kind: bernoulli, probabilities: 0.5}\n"
    )
    given = {"--x": "client.lr=0.1,0.2", "--y": "data.noise=0,1"} | dict(zip(options[::2], options[1::2], strict=True))
    assert main(["phase", str(path), *(word for option in given.items() for word in option)]) == 2
    said = capsys.readouterr().err.strip().splitlines()
    assert len(said) == 1
    assert said[0].startswith(line)


@pytest.mark.slow
def test_the_key_and_not_the_ends_of_a_range_say_whether_its_values_are_whole(tmp_path: Path) -> None:
    axes = "client.local_steps=1..2", "data.noise=0..1"
    found = fedsim.phase(WORLD | {"rounds": 2}, *axes, FAMILY, grid="3x3", seeds=2, trials=0, out=tmp_path / "map")
    assert {(cell.x, cell.y) for cell in found.cells} == {(x, y) for x in (1, 2) for y in (0.0, 0.5, 1.0)}
