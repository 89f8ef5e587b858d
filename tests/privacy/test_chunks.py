"""The memory of a DP-SGD step does not grow with the batch."""

import pytest

from benchmarks.dp_sgd import measure_peak_bytes, prepare_fedsim
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from tests.combinations.cases import change
from tests.privacy.conftest import DIGITS, NETS, private

WIDE = {"model": {"name": f"{NETS}:wide"}}
CASES = [
    WIDE,
    {"model": {"name": "cnn", "channels": [16, 32], "dense": [16]}},
    pytest.param(WIDE | {"client.objective": {"name": "fedntd"}}, marks=pytest.mark.full),
]


@pytest.mark.parametrize("keys", CASES, ids=["custom", "cnn", "loss hook"])
def test_a_large_batch_adds_little_more_than_its_inputs(keys):
    def measure(batch_size):
        client = {"client": {"local_steps": 1, "batch_size": batch_size}, "data.clients": 1, "participation": "full"}
        scenario = change(DIGITS, keys | client | private("dp_sgd"))
        return measure_peak_bytes(prepare_fedsim(build_experiment(from_dict(scenario))))

    assert measure(1000) < 1.3 * measure(100) + 2e6
