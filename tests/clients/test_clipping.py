"""Update clipping bounds each client's contribution and changes nothing else."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.clients.client_evaluation import build_fine_tuning_config
from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.data import QuadraticData
from fedsim.engine.run.run import resume
from fedsim.models.point import Point
from fedsim.privacy.clipping import clip_update_norms
from fedsim.scenario import from_dict, scenario_hash
from tests.clients.fakes import collect, ragged
from tests.models.own import Normalised

SCENARIO: dict[str, Any] = {
    "name": "clipped",
    "seed": 3,
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 8, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [8]},
    "client": {"local_steps": 3, "batch_size": 16, "lr": 0.2},
    "participation": {"kind": "bernoulli", "probabilities": {"law": "uniform", "low": 0.4, "high": 0.9}},
    "checkpoint": {"every": 2},
}
CLIPPED = {**SCENARIO, "client": {**SCENARIO["client"], "clip_update": 0.05}}


def sha(run: Any) -> str:
    return str(run.summary["params_sha256"])


def test_clipping_bounds_long_updates_and_leaves_short_ones_unchanged() -> None:
    rng = np.random.default_rng(0)
    rows = (rng.normal(size=(400, 37)) * rng.lognormal(sigma=3, size=(400, 1))).astype(np.float32)
    before = rows.copy()
    clip_update_norms(rows, 0.7)
    was, now = (np.linalg.norm(one.astype(np.float64), axis=1) for one in (before, rows))
    assert 0 < (was <= 0.7).sum() < 400
    np.testing.assert_array_equal(rows[was <= 0.7], before[was <= 0.7])
    assert (now <= 0.7).all()
    np.testing.assert_allclose(now[was > 0.7], 0.7, rtol=1e-6)
    np.testing.assert_allclose(rows, before * np.minimum(1, 0.7 / was)[:, None], rtol=1e-6)


def test_clipping_leaves_nonfinite_updates_unchanged() -> None:
    rows = np.array([[np.nan, 9.0], [np.inf, 1.0], [6.0, 8.0]], np.float32)
    clip_update_norms(rows, 1.0)
    np.testing.assert_array_equal(rows[:2], np.array([[np.nan, 9.0], [np.inf, 1.0]], np.float32))
    np.testing.assert_allclose(rows[2], [0.6, 0.8], rtol=1e-6)


def test_the_whole_update_is_clipped_not_each_step() -> None:
    # after two steps of rate 1/2 from 0 a client is 3/4 of the way to its center: (2.25, 3) and (-.3, 0)
    data = QuadraticData(np.array([[3.0, 4.0], [-0.4, 0.0]]), np.array([1.0, 1.0]), 0.0)
    work = LocalTrainingConfig(lr=0.5, local_steps=2, clip_update=2.5)
    deltas = collect(Trainer(Point(init=(0.0, 0.0)), work, data, seed=1), np.arange(2)).deltas
    np.testing.assert_allclose(deltas, [[1.5, 2.0], [-0.3, 0.0]], rtol=1e-6)


def test_one_client_moves_the_sum_by_no_more_than_the_bound() -> None:
    """With and without client 1, whose center may be anywhere; the others send the same bits."""
    for far in (0.5, 30.0, 1e6):
        data = QuadraticData(np.array([[3.0, 4.0], [far, -far], [0.1, 0.2]]), np.ones(3), 0.0)
        trainer = Trainer(
            Point(init=(0.0, 0.0)), LocalTrainingConfig(lr=0.5, local_steps=2, clip_update=1.0), data, seed=1
        )
        whole = collect(trainer, np.arange(3)).deltas.copy()
        others = collect(trainer, np.array([0, 2])).deltas
        np.testing.assert_array_equal(whole[[0, 2]], others)
        moved = whole.sum(axis=0, dtype=np.float64) - others.sum(axis=0, dtype=np.float64)
        assert np.linalg.norm(moved) <= 1.0 + 1e-12


def test_only_a_tight_bound_changes_the_result(tmp_path: Path) -> None:
    loose = {**SCENARIO, "client": {**SCENARIO["client"], "clip_update": 1e6}}
    free, wide, tight = (
        fedsim.run(one, out=tmp_path / name) for name, one in (("free", SCENARIO), ("wide", loose), ("tight", CLIPPED))
    )
    assert sha(free) == sha(wide) != sha(tight)


def test_joined_lanes_are_clipped_like_separate_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shared = fedsim.run(CLIPPED, out=tmp_path / "shared")
    monkeypatch.setattr("fedsim.clients.kernels.native.kernel.NativeKernel.gains_from_joining", lambda kernel: False)
    assert sha(fedsim.run(CLIPPED, out=tmp_path / "alone")) == sha(shared)


def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path: Path) -> None:
    fedsim.run(CLIPPED, out=tmp_path / "parts", rounds=2)
    whole = fedsim.run(CLIPPED, out=tmp_path / "whole")
    assert sha(resume(tmp_path / "parts", rounds=4)) == sha(whole)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
def test_worker_processes_equal_the_serial_engine(tmp_path: Path) -> None:
    hosts = {**CLIPPED, "engine": {"kind": "processes", "hosts": 2}}
    assert sha(fedsim.run(hosts, out=tmp_path / "hosts")) == sha(fedsim.run(CLIPPED, out=tmp_path / "serial"))


def test_fine_tuning_for_evaluation_is_not_clipped() -> None:
    assert build_fine_tuning_config(LocalTrainingConfig(clip_update=1.0), 2, 0.1).clip_update is None


def test_default_of_clipping_keeps_the_hash() -> None:
    null = {**SCENARIO, "client": {**SCENARIO["client"], "clip_update": None}}
    assert scenario_hash(from_dict(null)) == scenario_hash(from_dict(SCENARIO)) != scenario_hash(from_dict(CLIPPED))


def test_clipping_rejects_only_buffers_that_are_sent() -> None:
    def trainer(buffers: Any) -> Trainer:
        return Trainer(Normalised(buffers=buffers), LocalTrainingConfig(clip_update=1.0), ragged((4, 4)), seed=1)

    with pytest.raises(ScenarioError, match=r"client\.clip_update: .*buffers"):
        trainer("average")
    assert trainer("local").layout.buffers.local
    assert trainer("frozen").layout.buffers.size == 0
