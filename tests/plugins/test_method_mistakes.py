"""The usual mistakes in a new method, and `fedsim check` on hooks and on rules that run the model."""

import inspect
from dataclasses import dataclass

import numpy as np
import pytest
import torch

import fedsim
from fedsim.api import read
from fedsim.core import (
    ClientHooks,
    ClientInstructions,
    Correction,
    Dot,
    FedsimError,
    LinearSum,
    Rule,
    ScenarioError,
    TrainingAdjustments,
)
from fedsim.plugins.errors import PluginError
from fedsim.strategies.fedvarp import FedVARP
from fedsim.study.inspection.plugin_checks.conformance import check
from tests.combinations.features import plugin

BASE = {
    "name": "s",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 4},
    "model": "linear",
    "client": {"local_steps": 1},
    "engine": "serial",
}

pytestmark = pytest.mark.slow


def named(target):
    return {"name": f"{__name__}:{target.__name__}"}


def with_hook(hook):
    return BASE | {"client": {"local_steps": 1, "hooks": [hook]}}


@dataclass(frozen=True, kw_only=True)
class Mean(Rule):
    def start(self, params, population):
        return ()

    def ask(self, state, cohort):
        return {"total": LinearSum(np.ones(len(cohort)))}

    def step(self, state, cohort, sums):
        return state, sums["total"] / len(cohort) if len(cohort) else None


class SumsLogits(Mean):
    """The upload is longer than the model."""

    def declare_uploads(self, setup):
        return {"logits": (100, 10)}

    def after_training(self, inputs, trained):
        return {"logits": np.ones((len(inputs.clients), 100, 10))}

    def ask(self, state, cohort):
        return super().ask(state, cohort) | {"logits": LinearSum(np.ones(len(cohort)), of="logits")}


class LearnsFromLogits(SumsLogits):
    linear = False

    def ask(self, state, cohort):
        return {"logits": LinearSum(np.ones(len(cohort)), of="logits")}

    def step(self, state, cohort, sums):
        return state, np.zeros(cohort.server.layout.size), {"logit": sums["logits"].mean()}


def test_a_linear_rule_that_sums_a_further_upload_is_told_what_to_set(tmp_path):
    with pytest.raises(PluginError, match="linear = False"):
        fedsim.run(BASE, strategy=SumsLogits(), out=tmp_path / "run")


def test_an_upload_may_be_longer_than_the_model(tmp_path):
    assert fedsim.run(BASE, strategy=LearnsFromLogits(), out=tmp_path / "run").final["logit"] == 4


INSTRUCTIONS = {
    "dict": {"prototypes": np.zeros(3)},
    "text": ClientInstructions({"prototypes": "a"}),
    "one row": ClientInstructions(per_client={"target": np.zeros((1, 3))}),
    "no rows": ClientInstructions(per_client={"target": 1.0}),
    "tensors": ClientInstructions({"prototypes": torch.ones(3, requires_grad=True), "count": 2}),
}


@dataclass(frozen=True, kw_only=True)
class Sends(Mean):
    what: str

    def build_instructions(self, state, cohort):
        return INSTRUCTIONS[self.what]


@dataclass(frozen=True, kw_only=True)
class SendsDict(Correction):
    def start(self, params, population):
        return ()

    def build_instructions(self, state, cohort):
        return {}

    def step(self, state, cohort, sums, update):
        return state, update


@pytest.mark.parametrize("what", [*INSTRUCTIONS][:-1])
def test_wrong_instructions_name_the_file(what, tmp_path):
    with pytest.raises(PluginError, match=r"test_method_mistakes.py:\d+: build_instructions"):
        fedsim.run(BASE, strategy=Sends(what=what), out=tmp_path / "run")


def test_wrong_instructions_of_a_correction_name_the_file(tmp_path):
    with pytest.raises(PluginError, match=r"test_method_mistakes.py:\d+: build_instructions"):
        fedsim.run(BASE, strategy={"name": "fedavg", "correction": named(SendsDict)}, out=tmp_path / "run")


def test_tensors_and_numbers_travel_down(tmp_path):
    rounds = fedsim.run(BASE, strategy=Sends(what="tensors"), out=tmp_path / "run").rounds
    assert rounds[rounds.metric == "bytes_down"].value.iloc[-1] == 4 * (650 + 3 + 1) * 4


ADJUSTMENTS = {
    "lr_factor": {"lr_factor": np.ones(2)},
    "decay": {"decay": "a"},
    "frozen index": {"frozen": frozenset({2})},
    "frozen name": {"frozen": ["weight"]},
}


@dataclass(frozen=True, kw_only=True)
class Adjusts(ClientHooks):
    what: str

    def before_training(self, inputs):
        return TrainingAdjustments(**ADJUSTMENTS[self.what])


@pytest.mark.parametrize("what", ADJUSTMENTS)
def test_wrong_adjustments_name_the_line(what, tmp_path):
    line = inspect.getsourcelines(Adjusts.before_training)[1]
    with pytest.raises(FedsimError, match=rf"mistakes.py:{line}: .*{what.split()[0]}") as caught:
        fedsim.run(with_hook(named(Adjusts) | {"what": what}), out=tmp_path / "run")
    assert "Traceback" not in str(caught.value)


class LacksStep(ClientHooks):
    def adjust_loss(self, loss):
        return loss


class LacksComma(ClientHooks):
    stored_vectors = "previous"

    def after_training(self, inputs, trained):
        return {"previous": trained.delta}


@pytest.mark.parametrize(("hook", "word"), [(LacksStep, "adjust_loss"), (LacksComma, "stored_vectors")])
def test_a_wrong_class_is_rejected_before_training(hook, word):
    with pytest.raises(ScenarioError, match=rf"client.hooks.0.name.*mistakes.py:\d+.*{word}"):
        read(with_hook(named(hook)), {})


class Misspelled(Mean):
    def before_uplaod(self, inputs, vectors):
        return vectors

    def adjust_logits(self, logits):
        return logits


def test_a_misspelled_method_causes_a_warning(caplog):
    read(BASE, {"strategy": named(Misspelled)})
    assert "before_uplaod" in caplog.text
    assert "adjust_logits" not in caplog.text


class Reshaping(FedVARP):
    def start(self, params, population):
        assert population.layout.size == params.size == 650
        return super().start(params, population)


class AsksForDots(Mean):
    def ask(self, state, cohort):
        return super().ask(state, cohort) | {"norms": Dot(np.ones(len(cohort)), "delta", "delta")}


def probed(*family):
    probe = {"every": 1, "draws": 2, "family": list(family)}
    return BASE | {"participation": {"kind": "bernoulli", "probabilities": 0.5}, "probe": probe}


def test_start_gets_the_model_in_the_probe_family(tmp_path):
    rounds = fedsim.run(probed(named(Reshaping), {"name": "fedvarp"}), out=tmp_path / "run").rounds
    variances = rounds[rounds.metric.str.startswith("probe_variance.")].groupby("metric").value.apply(tuple)
    variances = variances.drop("probe_variance.this")
    assert len(variances) == 2
    assert variances.iloc[0] == variances.iloc[1]


class KeepsMomentum(Mean):
    def start(self, params, population):
        return np.zeros(len(params))

    def step(self, state, cohort, sums):
        momentum = 0.5 * state + sums["total"]
        return momentum, momentum


def test_the_probe_tells_a_rule_with_momentum_what_to_set(tmp_path):
    with pytest.raises(PluginError, match="linear = False"):
        fedsim.run(probed({"name": "fedavg"}), strategy=KeepsMomentum(), out=tmp_path / "run")


def test_a_plugin_that_needs_dot_products_cannot_be_in_the_probe_family(tmp_path):
    with pytest.raises(ScenarioError, match=r"probe\.family"):
        fedsim.run(probed(named(AsksForDots)), out=tmp_path / "run")


def test_start_gets_the_model_when_effective_weights_are_predicted(tmp_path):
    from fedsim.core import Cohort
    from fedsim.engine.experiment import build_experiment
    from fedsim.engine.experiment.effective_weights import predict_effective_weights

    experiment = build_experiment(read(BASE, {"strategy": named(Reshaping)}))
    params, population, _ = experiment.prepare_trial_round()
    cohorts = [Cohort(1, np.array([0, 1])), Cohort(2, np.array([1]))]
    predicted = predict_effective_weights(experiment.rule, population, cohorts, params=params)
    assert predicted.tolist() == predict_effective_weights(FedVARP(), population, cohorts).tolist()


class MixesRows(ClientHooks):
    def before_upload(self, inputs, vectors):
        return {"delta": vectors["delta"] / np.linalg.norm(vectors["delta"])}


class HidesState(ClientHooks):
    calls = [0]  # noqa: RUF012

    def before_upload(self, inputs, vectors):
        self.calls[0] += 1
        return {"delta": vectors["delta"] / self.calls[0]}


@pytest.mark.parametrize(
    ("name", "kind", "failed"),
    [
        (plugin("pipeline.py:Smooth"), "client hook", ()),
        (named(MixesRows)["name"], "client hook", ("rows",)),
        pytest.param(named(HidesState)["name"], "client hook", ("engine", "rows"), marks=pytest.mark.full),
        (plugin("pipeline.py:success"), "evaluation hook", ()),
        (plugin("pipeline.py:Prototypes"), "rule", ()),
        pytest.param(plugin("pipeline.py:Trust"), "rule", (), marks=pytest.mark.full),
    ],
    ids=lambda value: str(value).rpartition(":")[2],
)
def test_check_trains_a_network(name, kind, failed):
    report = check(name)
    assert (report.kind, report.failed) == (kind, failed), report.rows
    assert {row.law: row.outcome for row in report.rows}["engine"] != "does not apply"
