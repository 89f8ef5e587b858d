"""Checks that a rule is invariant to renumbering the clients, and to translating or scaling the problem."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.conformance.play import Problem, Verdict, not_applicable, play
from fedsim.conformance.sums import COHORTS, build_five_client_problem
from fedsim.core import Rule
from fedsim.core.sums import Vector

NEAR = 1e-9
RENAMED = np.array([3, 0, 4, 1, 2])
"""The old id of each client, by new id."""


def check_renumbering(rule: Rule) -> Verdict:
    """*names*: renumbering the clients does not change the model."""
    problem = build_five_client_problem()
    assert problem.probabilities is not None
    other = replace(
        problem,
        centers=problem.centers[RENAMED],
        curvature=problem.curvature[RENAMED],
        probabilities=problem.probabilities[RENAMED],
    )
    called = [sorted(int(np.flatnonzero(client == RENAMED)[0]) for client in clients) for clients in COHORTS]
    off = _compute_max_difference(_compute_trajectory(rule, problem, COHORTS), _compute_trajectory(rule, other, called))
    return Verdict("names", off < NEAR, f"the models differ by at most {off:.1e}")


def place_does_not_matter(rule: Rule) -> Verdict:
    """*translation*: shifting the problem by 8 shifts the model by 8, because a rule sees only differences."""
    if rule.corrected_by() is not None:
        return not_applicable("translation", "checked only for a rule without a correction")
    problem = build_five_client_problem()
    other = replace(problem, centers=problem.centers + 8.0, start=problem.start + 8.0)
    off = _compute_max_difference(
        _compute_trajectory(rule, problem, COHORTS) + 8.0, _compute_trajectory(rule, other, COHORTS)
    )
    return Verdict("translation", off < NEAR, f"the models differ by at most {off:.1e}")


def check_scaling(rule: Rule) -> Verdict:
    """*scale*: doubling the clients' updates doubles the server's update."""
    if not rule.linear or rule.corrected_by() is not None:
        why = "checked only for linear rules" if not rule.linear else "checked only for a rule without a correction"
        return not_applicable("scale", why)
    problem = build_five_client_problem()
    other = replace(problem, centers=2.0 * problem.centers, start=2.0 * problem.start)
    off = _compute_max_difference(
        2.0 * _compute_trajectory(rule, problem, COHORTS), _compute_trajectory(rule, other, COHORTS)
    )
    return Verdict("scale", off < NEAR, f"the models differ by at most {off:.1e}")


def _compute_trajectory(rule: Rule, problem: Problem, cohorts: list[list[int]]) -> Vector:
    return np.array([now.params for now in play(rule, problem, cohorts)])


def _compute_max_difference(one: Vector, other: Vector) -> float:
    return float(np.abs(one - other).max())
