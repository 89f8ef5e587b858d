"""A comparison notes when a variant starts from another model, and only then."""

import pytest

from fedsim.scenario import load
from fedsim.study.comparison.compare import _hash_sections_that_must_match

SCENARIO = """\
name: adapters
rounds: 1
data: {dataset: digits, clients: 2}
model: {name: "./net.py:Net", lora: {rank: 2, targets: all-linear}}
"""
NET = """\
import torch


class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Flatten(), torch.nn.Linear(64, 8), torch.nn.Linear(8, 10))
"""


@pytest.mark.parametrize(
    ("override", "is_same_model"), [("method=ffa", True), ("dropout=0.1", True), ("rank=4", False)]
)
def test_lora_training_options_do_not_count_as_other_initial_parameters(tmp_path, override, is_same_model):
    (tmp_path / "net.py").write_text(NET)
    (tmp_path / "scenario.yaml").write_text(SCENARIO)
    default, changed = (load(tmp_path / "scenario.yaml", overrides) for overrides in ([], [f"model.lora.{override}"]))
    assert (_hash_sections_that_must_match(default, ()) == _hash_sections_that_must_match(changed, ())) == is_same_model
