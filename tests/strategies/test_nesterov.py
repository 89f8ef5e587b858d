"""The server's momentum takes the steps of `torch.optim.SGD`."""

import numpy as np
import pytest
import torch

import fedsim
from fedsim.scenario import from_dict, scenario_hash

# One local step at the rate 0.1 on (x - 1)^2 / 2 gives the update -0.1 (x - 1).
SCENARIO = {
    "name": "toy",
    "rounds": 5,
    "engine": {"kind": "serial", "nodes": 1},
    "model": {"name": "point", "init": [5.0]},
    "data": {"dataset": "quadratic", "centers": [[1.0], [1.0]]},
    "client": {"lr": 0.1, "local_steps": 1},
}


@pytest.mark.parametrize("nesterov", [False, True])
def test_the_server_steps_as_pytorch_does(nesterov, tmp_path):
    x = torch.tensor([5.0], requires_grad=True)
    optimizer = torch.optim.SGD([x], lr=0.5, momentum=0.9, nesterov=nesterov)
    for _ in range(5):
        x.grad = 0.1 * (x.detach() - 1)
        optimizer.step()
    strategy = {"name": "fedavg", "server_lr": 0.5, "server_optimizer": {"kind": "momentum", "nesterov": nesterov}}
    run = fedsim.run(SCENARIO | {"strategy": strategy}, out=tmp_path / "run")
    (found,) = np.load(run.folder / "params.npz").values()
    assert found == pytest.approx(x.item(), abs=1e-5)


def test_only_nesterovs_form_changes_the_hash():
    plain, off, on = (
        scenario_hash(from_dict(SCENARIO | {"strategy": {"name": "fedavgm", "server_optimizer": options}}))
        for options in ({"momentum": 0.9}, {"nesterov": False}, {"nesterov": True})
    )
    assert plain == off != on
