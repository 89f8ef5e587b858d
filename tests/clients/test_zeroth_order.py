"""Zeroth-order training: the gradient estimates, the message sizes and their replay."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.clients.works.zeroth_order import ZerothOrderWork
from fedsim.core import ScenarioError
from fedsim.core.run_files import SCALARS
from fedsim.engine.experiment.build_from_scenario import build_experiment
from fedsim.scenario import from_dict
from fedsim.study.inspection.plugin_checks.conformance import check
from fedsim.study.inspection.zeroth_order_replay import replay
from tests.clients.fakes import full_except
from tests.models.own import Normalised

SIZE, LR = 6, 0.5
CENTER = np.array([1.0, -2.0, 0.5, 0.0, 3.0, -1.0])
SCENARIO: dict[str, Any] = {
    "name": "one byte",
    "seed": 5,
    "rounds": 6,
    "data": {"dataset": "synthetic", "clients": 9},
    "model": {"name": "linear"},
    "client": {"work": "zeroth_order", "samples": 8, "epsilon": 0.001, "lr": 0.01, "batch_size": 8},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "engine": {"kind": "serial", "nodes": 3},
}


class Quadratic:
    """One batch, on which the loss is 3/2 |w - c|^2."""

    lr = LR

    def __iter__(self) -> Any:
        return iter([(None, None)])

    def loss_at(self, params: Any, x: Any, y: Any) -> float:
        return float(1.5 * ((params.astype(np.float64) - CENTER) ** 2).sum())


@pytest.mark.slow
def test_the_gradient_estimate_is_unbiased_and_has_the_known_variance() -> None:
    runs, gradient = 20_000, -3 * CENTER
    work, start = ZerothOrderWork(runs, 1e-3), np.zeros(SIZE, np.float32)
    sent = work.train(None, Quadratic(), start, 1, np.random.default_rng(0), None).scalars
    generator, norm = np.random.default_rng(0), np.linalg.norm(gradient)
    estimates = np.stack([g * generator.standard_normal(SIZE, np.float32) for g in sent]).astype(np.float64)
    assert np.linalg.norm(estimates.mean(axis=0) - gradient) < 3 * norm * np.sqrt((SIZE + 1) / runs)
    assert (estimates**2).sum(axis=1).mean() / norm**2 == pytest.approx(SIZE + 2, rel=0.05)  # its deviation is 0.12


def test_the_update_averages_over_the_directions() -> None:
    work, start = ZerothOrderWork(50, 1e-3), np.zeros(SIZE, np.float32)
    sent = work.train(None, Quadratic(), start, 1, np.random.default_rng(3), None).scalars
    z = np.random.default_rng(3).standard_normal((50, SIZE), np.float32)
    np.testing.assert_allclose(sent, z @ (-3 * CENTER), rtol=1e-2, atol=1e-2)
    delta = work.restore(sent, start, LR, np.random.default_rng(3))
    np.testing.assert_allclose(delta, -LR / 50 * sent @ z, rtol=1e-4)


def sent(run: fedsim.Run) -> list[float]:
    return [float(one) for one in run.rounds.query("metric == 'bytes_up'").sort_values("round")["value"]]


def read_cohort_sizes(run: fedsim.Run) -> np.ndarray:
    found: np.ndarray = run.rounds.query("metric == 'cohort_size'").sort_values("round")["value"].to_numpy()
    return found


@pytest.mark.parametrize(("uplink", "each"), [(None, 4), ({"codec": "log"}, 1)])
@pytest.mark.slow
def test_uplink_bytes_do_not_depend_on_the_model_size(uplink: Any, each: int, tmp_path: Path) -> None:
    for model in ({"name": "linear"}, {"name": "mlp", "hidden": [16]}):
        run = fedsim.run({**SCENARIO, "model": model, "uplink": uplink, "rounds": 2}, out=tmp_path / model["name"])
        assert sent(run) == (8 * each * read_cohort_sizes(run)).tolist()


def fail_if_called(*given: Any) -> None:
    raise AssertionError("a replay must not train")


CASES: dict[str, dict[str, Any]] = {
    "log": {"uplink": {"codec": "log"}},
    "memories, a server's momentum, more batches": {
        "strategy": {"name": "fedstale", "server_optimizer": {"kind": "momentum"}},
        "client": {**SCENARIO["client"], "local_steps": 2, "lr_decay": 0.9, "clip_update": 0.1},
        "memory": {"dtype": "int8"},
    },
}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("case", full_except(CASES.values(), CASES["log"]), ids=CASES)
def test_scalars_are_identical_after_resume_and_on_workers_and_can_be_replayed(
    case: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = fedsim.run({**SCENARIO, **case}, out=tmp_path / "whole")
    broken = {**SCENARIO, **case, "checkpoint": {"every": 2}}
    fedsim.run({**broken, "rounds": 3}, out=tmp_path / "part")
    resumed = fedsim.resume(tmp_path / "part", rounds=6)
    hosts = fedsim.run(
        {**SCENARIO, **case, "engine": {"kind": "processes", "nodes": 3, "hosts": 2}}, out=tmp_path / "b"
    )
    scalars = (whole.folder / SCALARS).read_text()
    for other in (resumed, hosts):
        assert other.summary["params_sha256"] == whole.summary["params_sha256"]
        assert (other.folder / SCALARS).read_text() == scalars
    monkeypatch.setattr(ZerothOrderWork, "train", fail_if_called)
    assert replay(whole.folder).differences == ()


def test_replay_detects_an_altered_scalar(tmp_path: Path) -> None:
    run = fedsim.run({**SCENARIO, "rounds": 2}, out=tmp_path / "run")
    file = run.folder / SCALARS
    head, first, *rest = file.read_text().splitlines()
    numbers = first.split(",")[2].split()
    altered = first.replace(numbers[0], str(float(numbers[0]) + 1))
    file.write_text("\n".join([head, altered, *rest, ""]))
    found = replay(run.folder)
    (difference,) = found.differences
    assert difference.startswith("params_sha256")
    assert all(part in str(found) for part in (str(len(rest) + 1), "scalars.csv"))


@pytest.mark.ray
@pytest.mark.full
@pytest.mark.parametrize("kind", ["ray", "flower"])
def test_other_engines_have_the_same_scalars(kind: str, tmp_path: Path) -> None:
    serial = fedsim.run({**SCENARIO, "rounds": 3}, out=tmp_path / "serial")
    other = fedsim.run({**SCENARIO, "rounds": 3, "engine": {"kind": kind, "nodes": 3}}, out=tmp_path / kind)
    assert other.summary["params_sha256"] == serial.summary["params_sha256"]
    assert (other.folder / SCALARS).read_text() == (serial.folder / SCALARS).read_text()


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"client": {"samples": 3}}, "client.samples: "),
        ({"client": {**SCENARIO["client"], "momentum": 0.9}}, "client.momentum: "),
        ({"client": {**SCENARIO["client"], "local_epochs": 1}}, "client.local_epochs: zeroth_order"),
        ({"client": {**SCENARIO["client"], "epsilon": 0}}, "client.epsilon: "),
        (
            {"client": {**SCENARIO["client"], "schedule": {"kind": "inverse_sqrt", "by": "step"}}},
            "client.schedule.by: ",
        ),
        ({"uplink": {"codec": "sign", "feedback": "ef14"}}, "uplink.feedback: "),
        ({"strategy": {"name": "fisher"}}, "client.work: zeroth_order "),
        ({"strategy": {"name": "scaffold"}}, "strategy"),
        ({"strategy": {"name": "gossip"}}, "client.work: "),
    ],
)
def test_incompatible_options_are_rejected(changes: dict[str, Any], text: str) -> None:
    with pytest.raises(ScenarioError) as caught:
        from_dict({**SCENARIO, **changes})
    assert text in str(caught.value)


def test_a_model_with_changing_buffers_is_rejected_before_the_run() -> None:
    scenario = from_dict(SCENARIO)
    with pytest.raises(ScenarioError, match=r"client\.work: .*model\.buffers: frozen"):
        build_experiment(replace(scenario, model=Normalised()))
    build_experiment(replace(scenario, model=Normalised(buffers="frozen")))


@pytest.mark.slow
def test_zeroth_order_passes_the_conformance_checks() -> None:
    found = check("zeroth_order")
    assert (found.kind, found.failed) == ("local work", ())


def test_runs_whose_clients_send_vectors_have_no_replay(tmp_path: Path) -> None:
    run = fedsim.run({**SCENARIO, "client": {"local_steps": 1}, "rounds": 1}, out=tmp_path / "run")
    with pytest.raises(ScenarioError, match="--replay-scalars"):
        replay(run.folder)
