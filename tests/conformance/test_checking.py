"""`fedsim check`: correct components pass, and each seeded fault fails the check that it violates."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fedsim.cli import main
from fedsim.conformance import CORRECTION_CLAIM_CHECKS, PARTICIPATION_CHECKS, RULE_CHECKS
from fedsim.core import Rule
from fedsim.participation import Participation
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.full import Full
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.outage import Outage
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.processes.walk import Walk
from fedsim.plugins.reference import load_plugin_from_reference
from fedsim.strategies import get_catalog
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedstale import FedStale
from fedsim.strategies.fedvarp import FedVARP
from fedsim.study.inspection.plugin_checks.conformance import check, describe_check
from tests.strategies.cases import mark_full_except

pytestmark = pytest.mark.slow

CODE = '''
import itertools
from dataclasses import dataclass

import numpy as np
import torch
from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import FedAvg as FlowerFedAvg

from fedsim import LocalTrainingResult
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import LinearSum, Rule
from fedsim.strategies.corrections.scaffold import Scaffold
from fedsim.strategies.fedavg import FedAvg

COUNT = itertools.count(1)


@dataclass(frozen=True, kw_only=True)
class Fading(Rule):
    """Average, with steps that fade."""

    fade: float = 0.01

    def start(self, params, population):
        return population

    def ask(self, state, cohort):
        return {"update": LinearSum(state.weights[cohort.clients])}

    def step(self, state, cohort, sums):
        if not len(cohort):
            return state, None
        return state, sums["update"] / state.weights[cohort.clients].sum() / (1 + self.fade * cohort.round)


@dataclass(frozen=True, kw_only=True)
class Mutates(Fading):
    """Modifies its state in place."""

    def start(self, params, population):
        return {"rounds": np.zeros(1), "weights": population.weights}

    def ask(self, state, cohort):
        return {"update": LinearSum(state["weights"][cohort.clients])}

    def step(self, state, cohort, sums):
        state["rounds"] += 1
        return state, sums["update"]


@dataclass(frozen=True, kw_only=True)
class DividesInAsk(Fading):
    """Divides its coefficients by the number of selected clients."""

    def ask(self, state, cohort):
        return {"update": LinearSum(np.full(len(cohort), 1 / max(1, len(cohort))))}

    def step(self, state, cohort, sums):
        return state, sums["update"] if len(cohort) else None


@dataclass(frozen=True, kw_only=True)
class Grows(Fading):
    """Gives its state another key in every round."""

    def start(self, params, population):
        return {"weights": population.weights}

    def ask(self, state, cohort):
        return {"update": LinearSum(state["weights"][cohort.clients])}

    def step(self, state, cohort, sums):
        return {**state, f"round {cohort.round}": np.ones(1)}, sums["update"]


@dataclass(frozen=True, kw_only=True)
class Draws(Fading):
    """Adds a different offset in every call."""

    def step(self, state, cohort, sums):
        return state, sums["update"] + next(COUNT) * 1e-3


@dataclass(frozen=True, kw_only=True)
class Squares(Fading):
    """Claims to be linear, but squares the update."""

    def step(self, state, cohort, sums):
        return state, np.sign(sums["update"]) * sums["update"] ** 2


@dataclass(frozen=True, kw_only=True)
class ClaimsUnbiased(Fading):
    """Claims to be unbiased, but averages over the participants."""

    def is_unbiased(self):
        return True


@dataclass(frozen=True, kw_only=True)
class Nan(Fading):
    """Divides by zero in an empty round."""

    def step(self, state, cohort, sums):
        with np.errstate(invalid="ignore"):
            return state, sums["update"] / np.float64(len(cohort))


@dataclass(frozen=True, kw_only=True)
class DecaysToZero(Fading):
    """Decays towards zero, by the parameters that it began with."""

    def start(self, params, population):
        return {"weights": population.weights, "x": params.astype(np.float64)}

    def ask(self, state, cohort):
        return {"update": LinearSum(state["weights"][cohort.clients])}

    def step(self, state, cohort, sums):
        return state, sums["update"] - 0.1 * state["x"]


@dataclass(frozen=True, kw_only=True)
class FavorsFirst(Fading):
    """Gives client 0 twice the weight."""

    def ask(self, state, cohort):
        return {"update": LinearSum(state.weights[cohort.clients] * (1.0 + (cohort.clients == 0)))}


class NeverApplied(Scaffold):
    """Stores control variates, but never adds them to a gradient."""

    def before_training(self, lane):
        return TrainingAdjustments()


class CouplesClients(Scaffold):
    """Makes each client's gradient shift depend on the other clients in its batch."""

    def before_training(self, lane):
        shift = lane.shared["c"] - lane.stored["control"]
        return TrainingAdjustments(shift=shift - shift.mean(axis=0))


@dataclass(frozen=True, kw_only=True)
class Uncorrected(FedAvg):
    def get_correction(self):
        return NeverApplied()


@dataclass(frozen=True, kw_only=True)
class Coupled(FedAvg):
    def get_correction(self):
        return CouplesClients()


class Independent:
    """Each client takes part independently."""

    def __init__(self, world, p: float = 0.5, reported: float = 0.5):
        self.world, self.p, self.reported = world, p, reported

    def cohort(self, round):
        return np.flatnonzero(np.random.default_rng([self.world.seed, round]).random(self.world.num_clients) < self.p)

    @property
    def probabilities(self):
        return np.full(self.world.num_clients, self.reported)


class Unseeded(Independent):
    def cohort(self, round):
        return np.flatnonzero(np.random.default_rng().random(self.world.num_clients) < self.p)


class Sequence(Independent):
    def __init__(self, world):
        super().__init__(world)
        self.rng = np.random.default_rng(world.seed)

    def cohort(self, round):
        return np.flatnonzero(self.rng.random(self.world.num_clients) < self.p)


class Outside(Independent):
    def cohort(self, round):
        return [self.world.num_clients]


class Local:
    """SGD that counts."""

    def train(self, module, batches, start, round, rng, state):
        optimizer = torch.optim.SGD(module.parameters(), lr=batches.lr)
        for x, y in batches:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(module(x), y).backward()
            optimizer.step()
        return LocalTrainingResult(module, {}, {"times": (state or {"times": 0})["times"] + 1})


class UnseededWork:
    def train(self, module, batches, start, round, rng, state):
        return LocalTrainingResult(np.random.default_rng().normal(size=len(start)))


class CountingWork:
    def train(self, module, batches, start, round, rng, state):
        return LocalTrainingResult(np.full(len(start), next(COUNT), np.float32))


class ServerNoise(FlowerFedAvg):
    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        if arrays is None:
            return None, metrics
        noise = next(COUNT)
        return ArrayRecord({k: Array((v.numpy() + noise).astype(np.float32)) for k, v in arrays.items()}), metrics
'''


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("wrong")
    (made / "own.py").write_text(CODE)
    return made


CORRECT = (
    "./own.py:Fading:fade=0.05",
    "./own.py:Independent:p=0.3:reported=0.3",
    "./own.py:Local",
    "stock:flower=FedAdam",
    "fedstale:beta=0.3",
    "scaffold",
    "mime-lite",
    "bernoulli:probabilities=0.3",
)


@pytest.mark.parametrize(
    "plugin_ref", mark_full_except(CORRECT, CORRECT[0], "./own.py:Local", "stock:flower=FedAdam", "mime-lite")
)
def test_correct_component_passes_all_applicable_checks(plugin_ref: str, folder: Path) -> None:
    found = check(plugin_ref, str(folder))
    assert [row for row in found.rows if row.outcome == "fails"] == []
    assert sum(row.outcome == "holds" for row in found.rows) >= 5


FAULTS = {
    "Mutates": {"pure"},
    "DividesInAsk": {"who replies"},
    "Grows": {"fixed keys"},
    "Draws": {"repeatable"},
    "Squares": {"linear", "scale"},
    "ClaimsUnbiased": {"unbiased"},
    "Nan": {"empty rounds"},
    "DecaysToZero": {"translation"},
    "FavorsFirst": {"names"},
    "Uncorrected": {"exactness"},
    "Coupled": {"rows"},
    "Unseeded": {"repeatable"},
    "Sequence": {"order"},
    "Outside": {"repeatable"},
    "Independent:p=0.3:reported=0.4": {"probabilities"},
    "UnseededWork": {"seeded"},
    "CountingWork": {"seeded"},
    "ServerNoise": {"repeatable"},
}
"""The checks that each faulty component must fail. It may fail others too."""
RULE_FAULTS = list(FAULTS)[: list(FAULTS).index("Unseeded")]


@pytest.mark.parametrize(
    "fault",
    mark_full_except(
        list(FAULTS),
        "Nan",
        "Unseeded",
        "Sequence",
        "Independent:p=0.3:reported=0.4",
        "UnseededWork",
        "CountingWork",
        "ServerNoise",
    ),
)
def test_faulty_component_fails_the_expected_checks(fault: str, folder: Path) -> None:
    failed = set(check(f"./own.py:{fault}", str(folder)).failed)
    assert FAULTS[fault] <= failed, failed


@pytest.mark.parametrize("fault", RULE_FAULTS)
def test_each_rule_check_detects_its_fault(fault: str, folder: Path) -> None:
    rule = load_plugin_from_reference(f"./own.py:{fault}", str(folder), "").target()
    checks = {describe_check(law)[0]: law for law in (*RULE_CHECKS, *CORRECTION_CLAIM_CHECKS)}
    assert [name for name in FAULTS[fault] if checks[name](rule).holds] == []


PROCESSES = {
    "full": Full(),
    "uniform": Uniform(size=5),
    "bernoulli": Bernoulli(probabilities=0.3),
    "markov": Markov(probabilities=0.3, activation=0.2),
    "cyclic": Cyclic(probabilities=0.3, period=10),
    "outage": Outage(),
    "walk": Walk(),
}


@pytest.mark.parametrize("process", mark_full_except(PROCESSES, "bernoulli", "markov", "cyclic"))
@pytest.mark.quick
def test_built_in_processes_pass_the_checks(process: Participation) -> None:
    assert [verdict for law in PARTICIPATION_CHECKS if not (verdict := law(process.process)).holds] == []


FORMS: dict[str, Rule] = {name: kind() for name, kind in get_catalog().items() if issubclass(kind, Rule)} | {
    "fedavg-ip": FedAvg(normalise="inverse_probability"),
    "fedvarp-ip": FedVARP(normalise="inverse_probability"),
    "fedstale-auto": FedStale(beta="auto"),
    "krum": get_catalog()["krum"](f=1),
}
del FORMS["fltrust"]  # It trains the model on the server, so only `fedsim check` can test it, in a run.


@pytest.mark.parametrize("rule", FORMS.values(), ids=FORMS)
def test_built_in_rules_pass_the_checks(rule: Rule) -> None:
    assert [verdict for law in (*RULE_CHECKS, *CORRECTION_CLAIM_CHECKS[:-1]) if not (verdict := law(rule)).holds] == []


@pytest.mark.quick
def test_verdict_has_the_name_of_its_check() -> None:
    for law in (*RULE_CHECKS, *CORRECTION_CLAIM_CHECKS):
        assert law(FedAvg()).name == describe_check(law)[0]


def test_exit_code_reports_the_outcome(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(folder)
    assert main(["check", "./own.py:Independent", "--json"]) == 0
    reported = json.loads(capsys.readouterr().out)
    assert reported["kind"] == "process"
    assert {row["outcome"] for row in reported["rows"]} == {"holds"}
    assert main(["check", "./own.py:Unseeded"]) == 1
    assert "repeatable" in capsys.readouterr().out
    for wrong, text in {
        "./own.py:Fadin": "did you mean 'Fading'?",
        "scafold": "did you mean 'scaffold'?",
        "./own.py:Fading:fad=1": "did you mean 'fade'?",
        "./none.py:X": "none.py",
        "gossip": "no server model",
        "fedavg,fedau": "fedavg,fedau",
    }.items():
        assert main(["check", wrong]) == 2
        assert text in capsys.readouterr().err
