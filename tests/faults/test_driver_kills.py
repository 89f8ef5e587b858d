"""A run survives SIGKILL in every phase of a round and of a checkpoint, and again during its recovery."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.engine.run.run import Run
from fedsim.run_folder.formats.summary import read_summary
from tests.buffered.test_reproducibility import ASYNCHRONOUS, CASES, read_results
from tests.faults.helpers import assert_as_undisturbed, build_scenario, undisturbed
from tests.faults.victim import run_with_kills

pytestmark = pytest.mark.faults

PHASES = ("choose", "send", "collect", "step", "record", "save")
WRITING = ("checkpoint.open", "checkpoint.nodes", "checkpoint.manifest", "checkpoint.rename", "checkpoint.prune")
QUICK = (("gossip", "checkpoint.nodes"),)
"""The other cases are marked `full`. The test with a kill in every round also covers each point once."""


def killed(scenario: dict[str, Any], folder: Path, kills: list[tuple[str, int]]) -> Run:
    """Run a scenario, kill it at the given points, and resume it to its end."""
    run_with_kills(scenario, folder, kills)
    summary = read_summary(folder)
    return Run(summary["run"], folder, summary["store"], summary)


@pytest.mark.parametrize(
    ("strategy", "point"),
    [
        pytest.param(*case, marks=() if case in QUICK else pytest.mark.full)
        for case in (
            *(("fedstale", point) for point in (*PHASES, *WRITING)),
            *(("gossip", point) for point in ("collect", "record", "checkpoint.nodes", "checkpoint.rename")),
        )
    ],
)
def test_run_killed_twice_resumes_with_identical_results(strategy: str, point: str, tmp_path: Path) -> None:
    kills = [(point, 6), (point, 6 if point in PHASES else 9)]
    run = killed(build_scenario(strategy), tmp_path / "run", kills)
    assert_as_undisturbed(run, undisturbed(strategy))


def test_buffered_run_killed_with_jobs_in_flight_resumes_identically(tmp_path: Path) -> None:
    scenario = ASYNCHRONOUS | CASES["ca2fl"] | {"checkpoint": {"every": 3}}
    resumed = killed(scenario, tmp_path / "killed", [("step", 8)])
    assert read_results(resumed) == read_results(fedsim.run(scenario, out=tmp_path / "whole"))


def test_run_killed_before_first_checkpoint_restarts(tmp_path: Path) -> None:
    run = killed(
        build_scenario("fedstale"), tmp_path / "run", [(point, 1 + place % 3) for place, point in enumerate(PHASES)]
    )
    assert_as_undisturbed(run, undisturbed("fedstale"))


def test_run_killed_in_every_round_gives_identical_results(tmp_path: Path) -> None:
    scenario = build_scenario("fedstale", checkpoint={"every": 1, "keep": 1})
    kills = [((*PHASES, *WRITING)[round % 11], round) for round in range(1, 13)]
    run = killed(scenario, tmp_path / "run", kills)
    assert_as_undisturbed(run, undisturbed("fedstale"))
