"""On a GPU, `flatten_parameters()` moves an RNN's weights to new memory. No method may learn something else for it."""

import numpy as np
import pytest
import torch

from tests.clients.fakes import full_except
from tests.gpu.scenarios import own, parameters, ref, run, scenario

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

STRATEGIES = ("fedntd", "moon", "fedsam", "scaffold", "fedprox", "qfedavg", "fisher", "gossip")
PERSONAL = ("apfl", "ditto", "pfedme", "per_fedavg", "fedrep")
CASES = {
    **{name: {"strategy": name} for name in STRATEGIES},
    **{name: {"personal": name, "evaluate": {"clients": "all"}} for name in PERSONAL},
    "moon with sam": {"strategy": "moon", "client__sam_rho": 0.05, "client__momentum": 0.5},
    "custom training": {"client__work": ref("Proximal")},
    "zeroth order": {"client__work": "zeroth_order", "client__local_steps": 1},
    "fine-tuning": {"evaluate": {"clients": "all", "personal_epochs": 1}},
    "dp-sgd": {"privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 0.1}},
}


@pytest.mark.parametrize("case", full_except(CASES, "moon"))
def test_flattening_changes_no_result(case):
    random = np.random.default_rng(0)
    np.savez("rows.npz", x=random.normal(size=(30, 64)).astype(np.float32), y=np.arange(30) % 10)
    data = {"dataset": "npz", "path": "rows.npz", "clients": 2}
    source = scenario({"lr": 0.5, "local_steps": 3}, data=data, rounds=2, participation="full")
    moved, kept = (run(source | {"model": own("Lstm", flatten=flag)}, **CASES[case]) for flag in (True, False))
    np.testing.assert_allclose(parameters(moved), parameters(kept), rtol=0, atol=1e-6)
    assert moved["final"] == pytest.approx(kept["final"], rel=1e-5, nan_ok=True)


def test_autograd_does_not_notice_the_move():
    lstm = torch.nn.LSTM(2, 2).cuda()
    weight = lstm.weight_hh_l0
    memory, version = weight.data, weight._version
    lstm.flatten_parameters()
    assert weight.data_ptr() != memory.data_ptr()
    assert weight._version == version
