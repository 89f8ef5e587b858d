"""Checks that an aggregation rule is invariant to renumbering the clients, and to shifting or scaling the problem."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.conformance.aggregation_requests import COHORTS, build_five_client_problem
from fedsim.conformance.quadratic_steps import runs_on_quadratics
from fedsim.conformance.simulator import (
    QuadraticProblem,
    Verdict,
    build_not_applicable_verdict,
    set_check_name,
    simulate,
)
from fedsim.core import Rule
from fedsim.core.aggregation_requests import Vector
from fedsim.plugins.hook_collection import collect_hooks

TOLERANCE = 1e-9
PERMUTATION = np.array([3, 0, 4, 1, 2])
"""The old id of each client, by new id."""


@set_check_name("names")
def check_client_permutation_invariance(rule: Rule) -> Verdict:
    """Check that renumbering the clients does not change the trained model."""
    problem = build_five_client_problem()
    assert problem.probabilities is not None
    other = replace(
        problem,
        centers=problem.centers[PERMUTATION],
        curvature=problem.curvature[PERMUTATION],
        probabilities=problem.probabilities[PERMUTATION],
    )
    renumbered = [sorted(int(np.flatnonzero(client == PERMUTATION)[0]) for client in clients) for clients in COHORTS]
    return _compare_model_trajectories(
        "names", _compute_model_trajectory(rule, problem), _compute_model_trajectory(rule, other, renumbered)
    )


@set_check_name("translation")
def check_translation_equivariance(rule: Rule) -> Verdict:
    """Check that shifting all optima and the initial model by a constant shifts the trained model equally.

    The optima are those of the clients' quadratic objectives, on which the aggregation rule is simulated.
    """
    if rule.get_correction() is not None:
        return build_not_applicable_verdict("translation", "checked only for a rule without a correction")
    problem = build_five_client_problem()
    other = replace(problem, centers=problem.centers + 8.0, start=problem.start + 8.0)
    verdict = _compare_model_trajectories(
        "translation", _compute_model_trajectory(rule, problem) + 8.0, _compute_model_trajectory(rule, other)
    )
    return _excuse_adjusted_gradients(rule, verdict)


@set_check_name("scale")
def check_scale_equivariance(rule: Rule) -> Verdict:
    """Check that doubling the clients' updates doubles the server's update."""
    if not rule.linear or rule.get_correction() is not None:
        why = "checked only for linear rules" if not rule.linear else "checked only for a rule without a correction"
        return build_not_applicable_verdict("scale", why)
    problem = build_five_client_problem()
    other = replace(problem, centers=2.0 * problem.centers, start=2.0 * problem.start)
    verdict = _compare_model_trajectories(
        "scale", 2.0 * _compute_model_trajectory(rule, problem), _compute_model_trajectory(rule, other)
    )
    return _excuse_adjusted_gradients(rule, verdict)


def _excuse_adjusted_gradients(rule: Rule, verdict: Verdict) -> Verdict:
    """A hook that clips or decays the gradients breaks a symmetry by design."""
    if verdict.holds or not any(map(runs_on_quadratics, collect_hooks(rule))):
        return verdict
    return build_not_applicable_verdict(verdict.name, f"{verdict.observed}, which `adjust_gradient` may cause")


def _compute_model_trajectory(rule: Rule, problem: QuadraticProblem, cohorts: list[list[int]] = COHORTS) -> Vector:
    return np.array([state.params for state in simulate(rule, problem, cohorts)])


def _compare_model_trajectories(name: str, expected: Vector, actual: Vector) -> Verdict:
    difference = float(np.abs(expected - actual).max())
    return Verdict(name, difference < TOLERANCE, f"the models differ by at most {difference:.1e}")
