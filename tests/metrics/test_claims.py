"""A claim's verdict depends on whether its paired confidence interval lies on one side of the threshold."""

from __future__ import annotations

from typing import Any

import pytest

from fedsim.analysis.cards.claims import check_paper_claim, check_rounds_to_target_claim
from fedsim.analysis.results.decisions import Paired
from fedsim.analysis.results.paired_statistics import RoundsToTarget
from fedsim.scenario.paper_claim import ROUNDS_TO_TARGET, Claim

BASE = [0.50, 0.60, 0.70]
BETTER = [0.60, 0.71, 0.80]
"""Differences 0.10, 0.11, 0.10: the mean is 0.1033, half the 95 % interval 4.303 x 0.00577 / sqrt 3 = 0.0143."""


def claim(**given: Any) -> Claim:
    return Claim(**{"says": "so", "of": "a", **given})


@pytest.mark.parametrize(
    ("given", "verdict"),
    [
        ({"above": "b"}, "holds"),
        ({"below": "b"}, "fails"),
        ({"above": "b", "by": 0.05}, "holds"),
        ({"above": "b", "by": 0.1}, "undecided"),
        ({"above": "b", "by": 0.2}, "fails"),
        ({"below": "b", "by": -0.2}, "holds"),  # not worse by more than 0.2
        ({"within": "b", "by": 0.2}, "holds"),
        ({"within": "b", "by": 0.05}, "fails"),
        ({"within": "b", "by": 0.11}, "undecided"),
        ({"above": "b", "times": 2.0}, "fails"),
        ({"above": "b", "times": 0.5}, "holds"),
        ({"above": 0.2}, "holds"),
        ({"below": 0.2}, "fails"),
        ({"above": 0.7}, "undecided"),
    ],
)
def test_the_verdict_follows_from_the_side_of_the_interval(given: dict[str, Any], verdict: str) -> None:
    assert check_paper_claim(claim(**given), BETTER, BASE).verdict == verdict


def test_one_seed_leaves_a_claim_undecided() -> None:
    result = check_paper_claim(claim(above="b"), [0.99], [0.01])
    assert (result.verdict, result.difference.count, bool(result.note)) == ("undecided", 1, True)
    unmeasured = check_paper_claim(claim(above="b"), [float("nan")] * 3, BASE)
    assert (unmeasured.verdict, unmeasured.difference.count) == ("undecided", 0)
    assert unmeasured.note not in ("", result.note)


def test_a_lost_seed_leaves_a_claim_undecided() -> None:
    result = check_paper_claim(claim(above="b"), [*BETTER, float("nan")], [*BASE, 0.1])
    assert (result.verdict, result.difference.count, "seed" in result.note) == ("undecided", 3, True)


def test_rounds_to_target_are_paired_if_all_runs_reach_it() -> None:
    fast, slow = ([RoundsToTarget(n) for n in rounds] for rounds in ((50, 60, 50), (90, 101, 90)))
    faster = claim(metric=ROUNDS_TO_TARGET, below="b")
    assert check_rounds_to_target_claim(faster, fast, slow).verdict == "holds"
    assert check_rounds_to_target_claim(faster, slow, fast).verdict == "fails"
    assert check_rounds_to_target_claim(faster, fast[:1], slow[:1]).verdict == "undecided"
    seldom = [RoundsToTarget(50, evaluation_interval=50)] * 3  # evaluated in rounds 50 and 100
    assert (
        check_rounds_to_target_claim(claim(metric=ROUNDS_TO_TARGET, within="b", by=1), seldom, seldom).verdict
        == "undecided"
    )


def test_a_run_that_misses_the_target_leaves_a_claim_undecided_as_it_does_a_table() -> None:
    runs = {"a": [RoundsToTarget(50)] * 4, "b": [RoundsToTarget(100, censored=True)] * 4}
    reached = {label: dict(enumerate(own)) for label, own in runs.items()}
    values = {label: {seed: run.round for seed, run in own.items()} for label, own in reached.items()}
    result = check_rounds_to_target_claim(claim(metric=ROUNDS_TO_TARGET, below="b"), runs["a"], runs["b"])
    assert result.verdict == Paired(values, "b", better="lower", reached=reached).decisions["a"].outcome == "undecided"
    assert result.note.endswith("p = 0.029")  # 2 of 70 splits
    assert result.as_json()["seeds"] == 4


@pytest.mark.parametrize(
    ("given", "key"),
    [
        ({}, "of"),
        ({"above": "b", "below": "b"}, "below"),
        ({"within": "b"}, "by"),
        ({"above": 0.5, "times": 2.0}, "times"),
        ({"above": "a"}, "above"),
        ({"metric": ROUNDS_TO_TARGET, "below": 10.0, "at": 5}, "at"),
        ({"metric": "accuracy", "above": "b"}, "metric"),
    ],
)
def test_invalid_claim_is_rejected_at_its_key(given: dict[str, Any], key: str) -> None:
    assert [found for found, _ in claim(**given).find_problems()] == [key]


@pytest.mark.parametrize("shift", [-0.1, 0.0, 0.01, 0.1])
@pytest.mark.parametrize("noise", [[0.0] * 3, [0.01, 0.0, -0.01], [0.01, 0.0, float("nan")]])
def test_a_claim_has_the_verdict_of_a_table(shift, noise):
    values = [base + shift + own for base, own in zip(BASE, noise, strict=True)]
    paired = Paired({"a": dict(enumerate(values)), "b": dict(enumerate(BASE))}, "b", better="higher")
    verdict = {"better": "holds", "worse": "fails", "undecided": "undecided"}[paired.decisions["a"].outcome]
    assert check_paper_claim(claim(above="b"), values, BASE).verdict == verdict


def test_a_value_that_is_the_same_on_all_seeds_is_exact_against_a_number():
    assert check_paper_claim(claim(below=0.5), [0.1] * 3).verdict == "holds"
    assert check_paper_claim(claim(within=0.1, by=0), [0.1] * 3).verdict == "holds"
