"""Client drift corrections: the papers' recurrences, their fixed points, and the detection of wrong variants."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.conformance import (
    RULE_CHECKS,
    QuadraticProblem,
    check_first_round_uncorrected,
    check_reaches_optimum,
    check_running_means,
    simulate,
)
from fedsim.conformance.simulator import draw_bernoulli_cohorts, draw_single_client_cohorts
from fedsim.core import Cohort, Correction, Rule, ScenarioError
from fedsim.core.aggregation_requests import LinearSum, Sums, Vector
from fedsim.core.client_hooks import ClientHookInputs, TrainedClients, TrainingAdjustments
from fedsim.scenario import from_dict
from fedsim.strategies import corrections
from fedsim.strategies.corrections.amplified_scaffold import AmplifiedScaffold
from fedsim.strategies.corrections.fedadmm import FedADMM
from fedsim.strategies.corrections.feddyn import FedDyn
from fedsim.strategies.corrections.mime_lite import MimeLite
from fedsim.strategies.corrections.scaffnew import Scaffnew
from fedsim.strategies.corrections.scaffold import Scaffold, ScaffoldState
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.mifa import MIFA

from .cases import mark_full_except
from .through_yaml import TWO, run_trajectory

LAWS = (check_first_round_uncorrected, check_running_means)


def from_text(text: str, rounds: int) -> Any:
    return yaml.safe_load(f"{text}\nrounds: {rounds}\n")


SERIAL = {"kind": "serial"}
COHORTS = [[0], [1], [0, 1], [0], [0, 1]]
TRACES: dict[str, list[float]] = {
    "{name: fedavg}": [0.81, 2.4369, 2.603985, 2.10922785, 2.3909981],
    "{name: scaffold}": [0.81, 2.35615, 2.59727625, 2.80163859, 2.87871285],
    "{name: fedavg, correction: {name: scaffold}}": [0.81, 2.35615, 2.59727625, 2.80163859, 2.87871285],
    "{name: feddyn, alpha: 1.0}": [0.73, 2.9944, 3.41416, 3.23499664, 3.25547318],
    "{name: amplified_scaffold}": [0.81, 2.35615, 2.59727625, 2.80163859, 2.87871285],
    "{name: amplified_scaffold, period: 2, factor: 2}": [0.81, 3.8738, 3.5833925, 3.65735085, 3.42114018],
    # by a script of ten lines each, from the papers' algorithms
    "{name: fedavg, correction: {name: mime-lite}}": [0.9801, 1.14084609, 1.35938852, 1.53045779, 1.74139337],
    "{name: fedavg, correction: {name: fedadmm}}": [0.64, 3.5056, 4.855456, 5.33625472, 5.28484672],
}
"""The scalar model after each round: f_i = k_i/2 (w - c_i)^2, k = (1, 3), c = (0, 4), two steps of 0.1 from 1."""


@pytest.mark.parametrize("strategy", TRACES)
@pytest.mark.slow
def test_trajectory_matches_a_hand_calculation(strategy: str, tmp_path: Path) -> None:
    seen = run_trajectory(f"{TWO}strategy: {strategy}\n", 5, tmp_path)
    # FedADMM's clients remember models, so that float32 rounds once more
    assert seen == pytest.approx(TRACES[strategy], rel=2e-7 if "fedadmm" in strategy else 1e-7)


SCAFFNEW_SEED = 20
"""A seed with which Scaffnew communicates in rounds 2, 4 and 5."""


def test_scaffnew_communicates_only_in_the_drawn_rounds(tmp_path: Path) -> None:
    world = TWO.replace("local_steps: 2", "local_steps: 1").partition("participation:")[0]
    text = (
        f"{world}participation: {{kind: full}}\nseed: {SCAFFNEW_SEED}\nstrategy: {{name: scaffnew, probability: 0.5}}\n"
    )
    assert run_trajectory(text, 5, tmp_path) == pytest.approx([1.4, 1.67, 1.936, 2.1485, 2.3188], rel=1e-7)
    sent = fedsim.load(tmp_path / "run").query("metric == 'bytes_up'")["value"]
    assert (sent > 0).tolist() == [False, True, False, True, True]


def test_scaffnew_with_ef21_sends_its_first_update_uncompressed(tmp_path: Path) -> None:
    world = {
        "name": "coins",
        "seed": SCAFFNEW_SEED,
        "rounds": 2,
        "data": {"dataset": "quadratic", "centers": [[0.0, 3.0], [4.0, 1.0]]},
        "model": {"name": "point", "init": [1.0, 1.0]},
        "client": {"local_steps": 1},
        "strategy": {"name": "scaffnew", "probability": 0.5},
    }
    found = []
    for uplink in (None, {"codec": "topk", "k": 1, "feedback": "ef21"}):
        metrics = fedsim.run(world, uplink=uplink, out=tmp_path / str(len(found))).rounds
        found.append(metrics.query("metric in ('update_variance', 'bytes_up')")["value"].tolist())
    assert found[0] == found[1]


def test_control_variates_match_a_hand_calculation() -> None:
    *_, last = simulate(FedAvg(correction=Scaffold()), QuadraticProblem(), COHORTS)
    assert last.correction_state.mean[0] == pytest.approx(-0.38537134, abs=1e-8)
    assert last.memories["control"].ravel().tolist() == pytest.approx([2.84979552, -3.62053819], abs=1e-8)


# --- convergence ---------------------------------------------------------------------------------------------------

EXACT: dict[str, Rule] = {
    "scaffold": FedAvg(correction=Scaffold()),
    "feddyn": FedAvg(correction=FedDyn()),
    "amplified": FedAvg(correction=AmplifiedScaffold(period=3, factor=1.2)),
    "mifa-scaffold": MIFA(correction=Scaffold()),
    "fedstale-scaffold": FedStale(correction=Scaffold()),
}


@pytest.mark.slow
@pytest.mark.parametrize("rule", mark_full_except(EXACT, "scaffold", "feddyn", "amplified"))
def test_optimum_is_reached_under_partial_participation(rule: Rule) -> None:
    assert check_reaches_optimum(rule).holds


@pytest.mark.slow
def test_fedavg_misses_the_optimum_even_with_full_participation() -> None:
    *_, last = simulate(FedAvg(), QuadraticProblem(), [[0, 1]] * 500)
    assert float(last.params[0]) == pytest.approx(2.914285714, abs=1e-9)
    assert not check_reaches_optimum(FedAvg()).holds


@pytest.mark.slow
def test_scaffnew_and_fedadmm_reach_the_optimum_in_their_papers_settings() -> None:
    *_, met = simulate(FedAvg(correction=Scaffnew()), QuadraticProblem(steps=1), [[0, 1]] * 1500)
    *_, whole = simulate(FedAvg(correction=FedADMM()), QuadraticProblem(), [[0, 1]] * 1500)
    # eta = |S| / N keeps the model at the mean of what all clients have sent
    *_, part = simulate(
        FedAvg(correction=FedADMM(), server_lr=0.5), QuadraticProblem(), draw_single_client_cohorts(1500, 2, 7)
    )
    assert [float(last.params[0]) for last in (met, whole, part)] == pytest.approx([3.0] * 3, abs=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    "world", ["{kind: bernoulli, probabilities: 0.5}", pytest.param("{kind: uniform, size: 1}", marks=pytest.mark.full)]
)
def test_a_run_of_scaffold_ends_at_the_optimum_and_one_of_fedavg_does_not(world: str, tmp_path: Path) -> None:
    text = TWO.partition("participation:")[0] + f"participation: {world}\nseed: 5\n"
    ends = {}
    for name in ("scaffold", "fedavg"):
        run = fedsim.run(from_text(f"{text}strategy: {{name: {name}}}", 150), out=tmp_path / name)
        with np.load(run.folder / "params.npz") as params:
            ends[name] = float(params["point"].item())
    assert ends["scaffold"] == pytest.approx(3.0, abs=1e-6)
    assert abs(ends["fedavg"] - 3.0) > 0.05


@pytest.mark.parametrize(("strategy", "nesterov"), [("scaffold", False), ("amplified_scaffold", True)])
@pytest.mark.slow
def test_control_variates_reach_the_optimum_with_momentum(strategy: str, nesterov: bool, tmp_path: Path) -> None:
    client = {"local_steps": 5, "lr": 0.02, "momentum": 0.9, "nesterov": nesterov}
    more = {"client": client, "participation": {"kind": "full"}, "strategy": {"name": strategy}, "engine": SERIAL}
    with np.load(fedsim.run(from_text(TWO, 80) | more, out=tmp_path / "run").folder / "params.npz") as params:
        assert float(params["point"].item()) == pytest.approx(3.0, abs=1e-4)


# --- three wrong SCAFFOLDs that are in public libraries ------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class AddsControls(Scaffold):
    """The server adds c_i in place of its change."""

    def ask(self, state: ScaffoldState, cohort: Cohort) -> dict[str, LinearSum]:
        return {"gain": LinearSum(state.population.weights[cohort.clients], of="control")}


@dataclass(frozen=True, kw_only=True)
class DividesByCohort(Scaffold):
    """The server divides by |S|, and not by N."""

    def step(self, state: ScaffoldState, cohort: Cohort, sums: Sums, update: Vector | None) -> Any:
        share = len(state.population.weights) / max(1, len(cohort))
        return super().step(state, cohort, {"gain": share * sums["gain"]}, update)


@dataclass(frozen=True, kw_only=True)
class NeverApplied(Scaffold):
    """Stores control variates, but never adds them to a gradient."""

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        return TrainingAdjustments()


FAULTS: dict[str, tuple[Correction, set[str]]] = {
    "adds c_i": (AddsControls(), {"exactness", "means"}),
    "divides by |S|": (DividesByCohort(), {"exactness", "means"}),
    "never applied": (NeverApplied(), {"exactness"}),
}


@pytest.mark.parametrize("fault", mark_full_except(list(FAULTS), "adds c_i"))
@pytest.mark.slow
def test_wrong_scaffold_fails_the_expected_checks(fault: str) -> None:
    correction, broken = FAULTS[fault]
    verdicts = [law(FedAvg(correction=correction)) for law in (*LAWS, check_reaches_optimum)]
    assert {verdict.name for verdict in verdicts if not verdict.holds} == broken


@pytest.mark.full
def test_wrong_divisor_is_found_by_the_mean_check_although_it_converges() -> None:
    rule = FedAvg(correction=DividesByCohort())
    *_, last = simulate(rule, QuadraticProblem(), draw_single_client_cohorts(1500, 2, 7))
    assert float(last.params[0]) == pytest.approx(3.0, abs=1e-9)
    assert not check_running_means(rule).holds
    *_, last = simulate(rule, QuadraticProblem(), draw_bernoulli_cohorts(1500, 2, 0.5, 7))
    assert abs(float(last.params[0]) - 3.0) > 1e-3


# --- conformance checks --------------------------------------------------------------------------------------------

CORRECTIONS = {name: kind() for name, kind in corrections.get_catalog().items()}
COMPOSED: dict[str, Rule] = {
    f"{rule.name}-{name}": type(rule)(correction=correction)
    for rule in (FedAvg(), FedAU(), FedStale(), MIFA())
    for name, correction in CORRECTIONS.items()
}


@pytest.mark.parametrize("rule", mark_full_except(COMPOSED, *(f"fedstale-{name}" for name in CORRECTIONS)))
@pytest.mark.slow
def test_rule_with_correction_passes_the_conformance_checks(rule: Rule) -> None:
    assert [verdict for law in RULE_CHECKS if not (verdict := law(rule)).holds] == []
    assert [verdict for law in LAWS if not (verdict := law(rule)).holds] == []


ZERO_STRENGTH: dict[str, Correction] = {
    "scaffold": Scaffold(strength=0.0),
    "feddyn": FedDyn(alpha=0.0),
    "mime-lite": MimeLite(beta=0.0),
}


@pytest.mark.parametrize("correction", ZERO_STRENGTH)
@pytest.mark.parametrize("rule", [FedAvg(), FedAU(), FedStale(), MIFA()], ids=lambda rule: rule.name)
def test_correction_of_zero_strength_changes_nothing(rule: Rule, correction: str) -> None:
    alone, with_it = (
        list(simulate(one, QuadraticProblem(), [*COHORTS, [], *COHORTS]))
        for one in (rule, type(rule)(correction=ZERO_STRENGTH[correction]))
    )
    assert [now.params.tobytes() for now in alone] == [now.params.tobytes() for now in with_it]


@pytest.mark.parametrize("rule", [MIFA(correction=FedDyn()), FedAvg(correction=FedDyn())], ids=["mifa", "fedavg"])
def test_feddyn_changes_nothing_in_an_empty_round(rule: Rule) -> None:
    *_, before, after = simulate(rule, QuadraticProblem(), [[0], [1], [0, 1], []])
    assert after.params.tobytes() == before.params.tobytes()
    assert after.correction_state.h.tobytes() == before.correction_state.h.tobytes()
    assert after.memories["gradient"].tobytes() == before.memories["gradient"].tobytes()


ZEROS = {name: np.zeros(1) for name in ("moved", "augmented", "gain")}


@pytest.mark.parametrize("correction", [FedDyn(), FedADMM(), AmplifiedScaffold(factor=2.0)], ids=lambda one: one.name)
def test_correction_does_not_move_the_model_while_the_rule_waits(correction: Correction) -> None:
    rule = MIFA(init="wait", correction=correction, server_weight_decay=0.1)
    assert len({now.params.tobytes() for now in simulate(rule, QuadraticProblem(), [[0], [0], []])}) == 1
    last = [*simulate(rule, QuadraticProblem(), [[0], [0], []])][-1]
    _, update = correction.step(last.correction_state, Cohort(4, np.array([0])), ZEROS, None)
    assert update is None
    assert len({now.params.tobytes() for now in simulate(rule, QuadraticProblem(), [[0], [1]])}) == 2


def test_control_variate_is_unchanged_while_its_client_is_absent() -> None:
    moments = list(simulate(FedAvg(correction=Scaffold()), QuadraticProblem(), [[0], [1], [1], [], [1], [0]]))
    kept = {now.memories["control"][0].tobytes() for now in moments[1:6]}
    assert len(kept) == 1
    assert moments[6].memories["control"][0].tobytes() not in kept


def test_amplified_scaffold_recomputes_its_mean_at_any_point_of_a_period() -> None:
    correction = AmplifiedScaffold(period=4)
    for now in simulate(FedAvg(correction=correction), QuadraticProblem(), [*COHORTS, *COHORTS]):
        anew = correction.update_after_reclustering(
            now.correction_state, lambda name, weights, now=now: weights @ now.memories[name]
        )
        assert anew.mean == pytest.approx(now.correction_state.mean, abs=1e-12)


def test_scaffold_keeps_its_control_where_no_step_was_taken() -> None:
    lane = ClientHookInputs(
        3, np.zeros(1), {"control": np.array([[2.0], [2.0]])}, np.ones(2, bool), {"c": np.ones(1)}, {}, 0.1
    )
    trained = TrainedClients(np.array([[-0.5], [0.0]]), np.array([5, 0]), np.array([0.5, 0.0]))
    assert Scaffold().after_training(lane, trained)["control"].ravel().tolist() == [2.0, 2.0]


# --- invalid settings ----------------------------------------------------------------------------------------------


def list_errors(**changed: Any) -> list[str]:
    world = from_text(TWO, 3) | changed
    with pytest.raises(ScenarioError) as caught:
        from_dict(world)
    return str(caught.value).splitlines()


def test_scaffnew_reports_all_unmet_requirements_at_once() -> None:
    lines = list_errors(strategy={"name": "scaffnew"})
    assert any("client.local_steps" in line for line in lines)
    assert any("participation.kind" in line for line in lines)


ALL = {"participation": {"kind": "full"}, "client": {"local_steps": 1, "lr": 0.1}}
PARTLY: dict[str, dict[str, Any]] = {
    "participation.select": {"participation": {"kind": "full", "select": {"size": 1}}},
    "participation.modulate": {
        "participation": {"kind": "full", "modulate": {"kind": "sine", "period": 4, "amplitude": 0.5}}
    },
    "devices.deadline_s": {"devices": {"deadline_s": 1.0}},
    "devices.invite": {"devices": {"invite": 1.5}},
    "on_client_error": {"on_client_error": "drop", "faults": {"crash": 0.1}},
    "strategy.server_lr": {"strategy": {"name": "scaffnew", "server_lr": 0.5}},
    "strategy.server_optimizer": {"strategy": {"name": "scaffnew", "server_optimizer": {"kind": "adam"}}},
    "strategy.correction": {"strategy": {"name": "fedexp", "correction": {"name": "scaffnew"}}},
}


@pytest.mark.parametrize("key", PARTLY)
def test_scaffnew_rejects_partial_participation_and_other_server_steps(key: str) -> None:
    (line,) = list_errors(**{**ALL, "strategy": {"name": "scaffnew"}, **PARTLY[key]})
    assert f" {key}: " in line


@pytest.mark.parametrize("rule", ["fedstale", "fedar", "fednova", "mimic", "fedau", "mifa"])
def test_scaffnew_accepts_rules_that_average_under_full_participation(rule: str) -> None:
    from_dict(from_text(TWO, 3) | ALL | {"strategy": {"name": rule, "correction": {"name": "scaffnew"}}})


@pytest.mark.parametrize("rule", ["fedstale", "mifa"])
@pytest.mark.slow
def test_scaffnew_with_stored_updates_equals_scaffnew(rule: str, tmp_path: Path) -> None:
    def train(name: str) -> float:
        scenario = from_text(TWO, 12) | ALL | {"strategy": {"name": name, "correction": {"name": "scaffnew"}}}
        return fedsim.run(scenario, out=tmp_path / name).final["test_loss"]

    assert train(rule) == pytest.approx(train("fedavg"), rel=1e-6)


def test_invalid_correction_is_reported_with_its_key() -> None:
    (line,) = list_errors(strategy={"name": "fedavg", "correction": {"name": "scafold"}})
    assert "strategy.correction.name" in line
    assert "did you mean 'scaffold'?" in line
    (line,) = list_errors(strategy={"name": "fedavg", "correction": {"name": "feddyn", "alpha": -1}})
    assert "strategy.correction.alpha" in line


def test_second_correction_is_rejected() -> None:
    (line,) = list_errors(strategy={"name": "scaffold", "correction": {"name": "feddyn"}})
    assert "strategy.correction: " in line


OWN = '''
from dataclasses import dataclass
from typing import Annotated, ClassVar

from annotated_types import Ge

from fedsim.core import Correction
from fedsim.core.client_hooks import TrainingAdjustments


@dataclass(frozen=True, kw_only=True)
class Pulled(Correction):
    """Add a share of what the client's last update was."""

    stored_vectors: ClassVar[tuple[str, ...]] = ("last",)
    share: Annotated[float, Ge(0)] = 0.1

    def before_training(self, lane):
        return TrainingAdjustments(shift=-self.share * lane.stored["last"])

    def after_training(self, lane, trained):
        return {"last": trained.delta}

    def start(self, params, population):
        return None

    def step(self, state, cohort, sums, update):
        return state, update
'''


def test_custom_correction_matches_a_reference_loop(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(OWN)
    text = f"{TWO}strategy: {{name: fedavg, correction: {{name: './mine.py:Pulled', share: 0.5}}}}\n"
    seen = run_trajectory(text, 4, tmp_path)
    x, ends = 1.0, {0: 0.0, 1: 0.0}
    for clients, there in zip(COHORTS, seen, strict=False):
        deltas = {}
        for client in clients:
            w = x
            for _ in range(2):
                w -= 0.1 * ((1.0, 3.0)[client] * (w - (0.0, 4.0)[client]) - 0.5 * ends[client])
            deltas[client] = w - x
        ends |= deltas
        x += sum(deltas.values()) / len(deltas)
        assert there == pytest.approx(x, rel=1e-6)


@pytest.mark.parametrize("name", ["scaffold", "mime-lite"])
def test_corrections_for_sgd_reject_other_optimizers(name: str) -> None:
    strategy = {"name": "fedavg", "correction": {"name": name}}
    (line,) = list_errors(strategy=strategy, client={"local_steps": 2, "lr": 0.1, "optimizer": "adam"})
    assert f"client.optimizer: {name}" in line
