"""A model instance is refused if its copy would train differently."""

import pytest
import torch
from torch import nn

import fedsim
from fedsim.core import FedsimError


def tie(module):
    module[2].bias.data = module[3].bias.data


def add_hook(module):
    module[1].weight.register_hook(lambda gradient: 0.1 * gradient)


@pytest.mark.parametrize(
    ("change", "cause"), [(tie, "2.bias and 3.bias share memory"), (add_hook, "1.weight has a hook")]
)
def test_an_instance_that_cannot_be_copied_whole_is_refused(change, cause, tmp_path):
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.Linear(10, 10), nn.Linear(10, 10))
    change(module)
    scenario = {"name": "instance", "rounds": 1, "data": {"dataset": "digits", "clients": 2}}
    with pytest.raises(FedsimError, match=f"{cause}.*not an instance"):
        fedsim.run(scenario, model=module, out=tmp_path / "run")


def test_a_stored_model_opens_although_its_instance_has_a_gradient_hook(tmp_path):
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    scenario = {"name": "instance", "rounds": 1, "data": {"dataset": "digits", "clients": 2}}
    expected = fedsim.run(scenario, model=module, out=tmp_path / "run").load_model().state_dict()
    add_hook(module)
    found = fedsim.open_run(tmp_path / "run").load_model(model=module).state_dict()
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
