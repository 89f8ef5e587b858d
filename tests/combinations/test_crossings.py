"""Right results, or a warning, where two features meet."""

import logging
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.clients.feature_cache import FeatureCache
from fedsim.core import CapacityError, ClientHooks, ScenarioError
from fedsim.models.modules.frozen_backbone import find_frozen_backbone
from fedsim.models.pretrained.files import _allowing_unmatched_patterns
from fedsim.plugins.source_files import is_library_file
from fedsim.scenario import from_dict
from tests.plugins.test_client_examples import read_model
from tests.plugins.test_every_hook import BASE

pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path):
    def run(sections, **options):
        scenario = from_dict(BASE | {"participation": {"kind": "full"}} | sections)
        return fedsim.run(scenario, out=tmp_path / "run", overwrite=True, **options)

    return run


def place_clients(centers, lr=1.0):
    return {
        "data": {"dataset": "quadratic", "centers": centers},
        "model": {"name": "point", "init": [0.0] * len(centers[0])},
        "client": {"local_steps": 1, "lr": lr},
    }


@pytest.mark.parametrize("rule", [{"name": "median"}, {"name": "krum", "f": 0}, {"name": "trimmed_mean", "f": 0.45}])
def test_zero_rows_stall_a_rule_unless_it_leaves_them_out(run, caplog, rule):
    cohorts = {"kind": "schedule", "cohorts": [[], [1, 3, 5], [1, 3, 5]]}
    world = place_clients([[50.0 + i * i] for i in range(9)], 0.5) | {"rounds": 3, "participation": cohorts}
    moved = read_model(run(world | {"strategy": rule}))
    assert read_model(run(world | {"strategy": rule | {"over": "seen"}})) == moved != 0
    assert "strategy.over" not in caplog.text
    assert read_model(run(world | {"strategy": rule | {"over": "stored"}})) == 0
    assert caplog.text.count("strategy.over") == 1


def test_seen_rows_include_those_of_absent_clients(run):
    cohorts = {"kind": "schedule", "cohorts": [[0], [2]]}
    world = place_clients([[2.0], [100.0], [8.0]]) | {"rounds": 2, "participation": cohorts}
    assert read_model(run(world | {"strategy": {"name": "median", "over": "seen"}})) == 2 + (2 + 6) / 2


def test_a_client_takes_its_row_of_a_rules_state_to_its_cluster(run):
    path = Path(__file__).parents[2] / "examples" / "fedamp" / "fedamp.py"
    # Without mixing, each client continues its own model.
    rule = {"name": f"{path}:FedAMP", "alpha": 1e-12, "lam": 0}
    world = place_clients([[1.0, 2.0], [-9.0, 5.0], [1.0, 3.0]], 0.5) | {"rounds": 3}
    strategies = rule, {"name": "clustered", "clusters": 2, "after": 1, "inner": rule}
    alone, clustered = (run(world | {"strategy": one}).rounds.query("metric == 'train_loss'") for one in strategies)
    assert len(alone) == 3
    np.testing.assert_allclose(clustered["value"], alone["value"], rtol=1e-6)


def normed():
    return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3))


def read_variance(run):
    with np.load(run.folder / "params.npz") as arrays:
        return arrays["0.running_var"]


@pytest.mark.parametrize("strategy", [{"name": "fedavg"}, {"name": "stock", "flower": "FedMedian"}])
def test_poisoned_batches_stay_out_of_the_buffers(run, strategy):
    run = partial(run, strategy=strategy, engine__nodes=3)
    attacked = read_variance(run({"attack": {"kind": "backdoor", "clients": [1], "value": 50.0}}, model=normed))
    honest = read_variance(run({"participation": {"kind": "schedule", "cohorts": [[0, 2]]}}, model=normed))
    np.testing.assert_array_equal(attacked, honest)


def test_optimal_sampling_leaves_the_estimated_probabilities_as_they_are_under_a_deadline(run):
    world = place_clients([[1.0], [9.0], [9.0]], 1e-3) | {
        "rounds": 30,
        "strategy": {"name": "fedavg", "normalise": "inverse_probability", "probabilities": "estimated", "cutoff": 2},
        "devices": {"steps_per_s": [1, 1, 10], "jitter": 0.5, "deadline_s": 1.0},
    }
    # The rounds in which the cutoff closes an interval show whom the estimate counted as absent.
    plain = run(world).rounds.query("metric == 'num_cutoffs'")["value"].tolist()
    drawn = run(world, participation__select={"how": "optimal", "size": 1}).rounds
    assert drawn.query("metric == 'num_cutoffs'")["value"].tolist() == plain
    assert sum(plain) > 3


def classifier(log: bool = False):
    return nn.Sequential(nn.Linear(4, 3), nn.LogSoftmax(1) if log else nn.Tanh())


def test_fedrs_refuses_log_probabilities(run):
    run({"strategy": {"name": "fedrs"}}, model={"name": classifier, "log": False})
    with pytest.raises(ScenarioError, match="log_softmax"):
        run({"strategy": {"name": "fedrs"}}, model={"name": classifier, "log": True})


def test_a_share_of_no_example_is_refused(run):
    with pytest.raises(ScenarioError, match=r"attack\.poison"):
        run({"attack": {"kind": "backdoor", "clients": [1], "poison": 0.01}})


class PerExample(ClientHooks):
    def adjust_gradient(self, step, gradient):
        return step.per_example_gradients().mean(0)


@pytest.mark.parametrize("options", [{"client__hooks": [{"name": PerExample}]}, {"model": classifier}])
def test_vmap_without_memory_is_a_capacity_error(run, monkeypatch, options):
    def fail(*args, **kwargs):
        raise RuntimeError("DefaultCPUAllocator: can't allocate memory")

    monkeypatch.setattr("torch._functorch.vmap._flat_vmap", fail)
    with pytest.raises(CapacityError):
        run({"client": {"local_steps": 1}}, **options)


class Constrained(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Linear(4, 64).requires_grad_(False)
        self.hidden = nn.Linear(64, 1)
        self.head = nn.Linear(1, 3)

    def forward(self, x):
        x = self.backbone(x)
        with torch.no_grad():
            self.hidden.weight.clamp_(-0.25, 0.25)
        return self.head(self.hidden(x))


def test_a_failed_trial_of_the_feature_cache_prints_nothing(capsys):
    assert find_frozen_backbone(Constrained(), torch.arange(16.0).view(4, 4)) is None
    assert capsys.readouterr().err == ""


def test_cached_features_share_one_block():
    cache = FeatureCache(nn.Identity(), 0)
    entries = [(torch.full((k, 3), k / 7), torch.arange(k)) for k in range(1, 9)]
    for key, entry in enumerate(entries):
        cache.get(key, lambda entry=entry: entry)
    stored = [cache.get(key, tuple) for key in range(8)]
    torch.testing.assert_close(stored, entries, rtol=0, atol=0)
    assert len({tensor.untyped_storage().data_ptr() for entry in stored for tensor in entry}) == 1


def test_a_package_outside_site_packages_is_not_searched_as_user_code(tmp_path):
    for name in ("torch", "mine", "torch-2.16.0.dist-info"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").touch()
    assert is_library_file(str(tmp_path / "torch" / "nn" / "module.py"))
    assert not is_library_file(str(tmp_path / "mine" / "net.py"))


def test_only_the_hubs_warning_about_patterns_is_hidden():
    logger = logging.getLogger("huggingface_hub._snapshot_download")
    with _allowing_unmatched_patterns():
        assert not logger.filter(logging.makeLogRecord({"msg": "No files matched allow_patterns=['a/*']."}))
        assert logger.filter(logging.makeLogRecord({"msg": "Couldn't access the Hub"}))
