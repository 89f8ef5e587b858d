"""FedHyper's client learning rate: its updates, its recipients and unsupported combinations."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core import Cohort, Population, ScenarioError
from fedsim.core.client_hooks import AdaptiveLrSettings
from fedsim.engine.run.run import resume
from fedsim.optimizers.adaptive_lr import AdaptiveLrScheduler
from fedsim.scenario import from_dict
from fedsim.strategies.corrections.fedhyper import ClientLrState, FedHyper

from .cases import mark_full_except
from .through_yaml import ONE, run_trajectory

POPULATION, COHORT = Population(np.ones(1, np.int64), np.ones(1)), Cohort(1, np.array([0]))


def factor_after(*updates: list[float], bound: float = 3.0) -> float:
    """Return the learning rate factor that the server sends after some updates."""
    rule = FedHyper(bound=bound)
    state = rule.start(np.zeros(2, np.float32), POPULATION)
    for update in updates:
        state, same = rule.step(state, COHORT, {}, np.array(update))
        assert same is not None
        assert same.tolist() == update
    return rule.build_instructions(state, COHORT).lr_factor


def test_first_and_orthogonal_updates_keep_the_rate() -> None:
    assert factor_after() == factor_after([5.0, 0.0]) == factor_after([5.0, 0.0], [0.0, -7.0]) == 1.0


def test_agreeing_updates_raise_the_rate_and_opposing_ones_lower_it() -> None:
    assert factor_after([1.0, 1.0], [0.5, 0.25]) == 1.75
    assert factor_after([9.0, 0.0], [9.0, 0.0]) == 3.0
    assert factor_after([9.0, 0.0], [-9.0, 0.0]) == 1 / 3
    assert factor_after([9.0, 0.0], [9.0, 0.0], bound=10.0) == 10.0
    assert factor_after([9.0, 0.0], [9.0, 0.0], bound=1.0) == 1.0


def test_round_without_an_update_keeps_the_state() -> None:
    rule, state = FedHyper(), ClientLrState(1.5, np.ones(2))
    assert rule.step(state, Cohort(2, np.zeros(0, np.int64)), {}, None) == (state, None)
    assert rule.step(state, COHORT, {}, None) == (state, None)


def test_the_rate_that_a_client_receives_changes_from_the_third_round_on(tmp_path: Path) -> None:
    strategy = "strategy: {name: fedavg, correction: {name: fedhyper, bound: 3}}"
    w, b, last, wanted = 1.0, 1.0, 0.0, []
    for _ in range(5):
        update = -0.1 * b * w
        w, b, last = w + update, b + update * last, update
        wanted.append(w)
    seen = run_trajectory(ONE + strategy, 5, tmp_path)
    assert seen == pytest.approx(wanted, rel=2e-7)
    # without it: 0.9, 0.81, 0.729; the third step is 1.009 times as long
    assert 0.81 - seen[2] == pytest.approx(0.081 * 1.009, abs=1e-7)


def steps(form: str, epsilon: float, rounds: int, bound: float = 3.0) -> list[float]:
    """Compute the trajectory on w^2/2 from 1 with a plain loop, in rounds of three steps at a rate of 0.1."""
    w, b, last, before, found = 1.0, 1.0, 0.0, 0.0, []
    for _ in range(rounds):
        start, rate, old = w, b, None
        for _ in range(3):
            g = w
            if old is not None and form != "sl":
                rate = float(np.clip(rate + g * old * (1 - epsilon * np.sign(g * last)), 1 / bound, bound))
            w, old = w - 0.1 * rate * g, g
        before, last = last, w - start
        b = b if form == "cl" else float(np.clip(b + last * before, 1 / bound, bound))
        found.append(w)
    return found


@pytest.mark.parametrize(("form", "epsilon"), [("cl", 0.2), ("cl", 0.0), ("both", 0.5)])
def test_the_rate_of_each_step_follows_the_clients_gradients(form: str, epsilon: float, tmp_path: Path) -> None:
    text = f"strategy: {{name: fedavg, correction: {{name: fedhyper, form: {form}, epsilon: {epsilon}}}}}"
    seen = run_trajectory(ONE.replace("local_steps: 1", "local_steps: 3") + text, 3, tmp_path)
    assert seen == pytest.approx(steps(form, epsilon, 3), rel=1e-6)
    # by hand: steps of .1, .19 and .25561, as 1 + 1 (.9) = 1.9 and 1.9 + .9 (.729) = 2.5561
    assert seen[0] == pytest.approx(0.9 * 0.81 * 0.74439, rel=1e-6)


@pytest.mark.parametrize(("center", "lr"), [(4.0, 0.1), (40.0, 0.002), (4.0, 0.7)])
@pytest.mark.slow
def test_the_authors_rule_matches_a_torch_loop(center: float, lr: float, tmp_path: Path) -> None:
    """The cases reach the growth limit of 1.1, stay below it, and reach the lower bound of 0.1."""
    x, update, wanted = 1.0, 0.0, []
    for _ in range(3):
        ends = []
        for target, curvature in ((0.0, 1.0), (center, 3.0)):
            w = torch.tensor(x, dtype=torch.float64, requires_grad=True)
            optimizer, factor, previous = torch.optim.SGD([w], lr=lr, momentum=0.5), 1.0, update
            for number in range(6):
                start, w.grad = w.item(), curvature * (w.detach() - target)
                optimizer.param_groups[0]["lr"] = lr * factor
                optimizer.step()
                if number:
                    step = w.item() - start
                    growth = min(1.1, 1 + step * previous + 0.1 * step * update / 2)
                    factor, previous = min(10.0, max(0.1, factor * growth)), step
            ends.append(w.item())
        x, update = sum(ends) / 2, sum(ends) / 2 - x
        wanted.append(x)
    text = f"""
name: two
data: {{dataset: quadratic, centers: [[0.0], [{center}]], curvature: [1.0, 3.0]}}
model: {{name: point, init: [1.0]}}
client: {{local_steps: 6, lr: {lr}, momentum: 0.5}}
strategy: {{name: fedavg, correction: {{name: fedhyper, form: cl, step_rule: authors}}}}"""
    assert run_trajectory(text, 3, tmp_path) == pytest.approx(wanted, rel=1e-5)


def test_per_step_rate_follows_gradient_agreement_within_the_bounds() -> None:
    def rates(*gradients: list[float], last: Any = None) -> list[float]:
        pacing = AdaptiveLrScheduler(AdaptiveLrSettings(3.0, 0.2, last), 1.0)
        return [float(pacing.compute_lr_multipliers([torch.tensor([one])])) for one in gradients]

    assert rates([5.0, 0.0], [0.0, 7.0]) == [1.0, 1.0]
    assert rates([1.0, 0.0], [0.5, 0.0]) == [1.0, 1.5]
    assert rates([5.0, 0.0], [5.0, 0.0], [-5.0, 0.0]) == [1.0, 3.0, pytest.approx(1 / 3)]
    assert rates([1.0, 0.0], [0.5, 0.0], last=np.array([-1.0, 0.0])) == pytest.approx([1.0, 1.6])  # they agree
    assert rates([1.0, 0.0], [0.5, 0.0], last=np.array([1.0, 0.0])) == pytest.approx([1.0, 1.4])


def test_last_update_is_sent_only_if_the_step_rule_uses_it() -> None:
    state = ClientLrState(1.0, np.ones(2))
    for form, epsilon, wanted in (("sl", None, []), ("cl", 0.0, []), ("cl", None, ["last"]), ("both", 0.1, ["last"])):
        assert [*FedHyper(form=form, epsilon=epsilon).build_instructions(state, COHORT).shared] == wanted


@pytest.mark.slow
@pytest.mark.parametrize(
    "optimizer",
    mark_full_except(
        {"sgd": {}, "adam": {"optimizer": "adam"}, "momentum": {"momentum": 0.5, "weight_decay": 0.01}}, "momentum"
    ),
)
@pytest.mark.parametrize("step_rule", ["additive", "authors"])
def test_kernels_agree_on_the_rate_of_each_step(step_rule: str, optimizer: dict[str, Any], tmp_path: Path) -> None:
    """Compare clients that train one at a time with a batch whose clients take different numbers of steps."""
    correction = {"name": "fedhyper", "form": "both", "step_rule": step_rule}
    both = {"strategy": {"name": "fedavg", "correction": correction}, "rounds": 3}
    both["data"] = {"dataset": "digits", "clients": 7, "partition": {"kind": "dirichlet", "alpha": 0.5}}
    models = []
    for lane in (1, 7):
        client = {"local_epochs": 1, "batch_size": 32, "lr": 0.02, "lane": lane, **optimizer}
        run = fedsim.run(SCENARIO | both | {"client": client}, out=tmp_path / str(lane))
        with np.load(run.folder / "params.npz") as params:
            models.append(np.concatenate([params[name].ravel() for name in params]))
    np.testing.assert_allclose(*models, atol=2e-5)


SCENARIO: dict[str, Any] = {
    "name": "fedhyper",
    "seed": 4,
    "rounds": 6,
    "data": {"dataset": "digits", "clients": 7},
    "model": {"name": "linear"},
    "client": {"local_steps": 3, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
    "strategy": {"name": "fedavg", "correction": {"name": "fedhyper", "form": "both"}},
    "evaluate": {"every": 6},
}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
def test_worker_processes_and_resuming_give_identical_results(tmp_path: Path) -> None:
    whole = fedsim.run(SCENARIO | {"engine": {"kind": "serial"}}, out=tmp_path / "whole")
    fedsim.run(SCENARIO | {"rounds": 3, "engine": {"kind": "serial"}}, out=tmp_path / "part")
    resumed = resume(tmp_path / "part", rounds=6)
    hosts = fedsim.run(SCENARIO | {"engine": {"kind": "processes", "hosts": 2}}, out=tmp_path / "hosts")
    plain = fedsim.run(SCENARIO | {"strategy": {"name": "fedavg"}}, out=tmp_path / "plain")
    key = "params_sha256"
    assert resumed.summary[key] == hosts.summary[key] == whole.summary[key] != plain.summary[key]


def test_rescaled_stored_updates_are_rejected() -> None:
    strategy = {"name": "mifa", "correction": {"name": "fedhyper"}}
    with pytest.raises(ScenarioError, match=r"memory\.of: "):
        from_dict(SCENARIO | {"strategy": strategy})
    from_dict(SCENARIO | {"strategy": strategy, "memory": {"of": "update"}})
