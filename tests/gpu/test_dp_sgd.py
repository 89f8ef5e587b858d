"""On a GPU, DP-SGD draws its noise on the device and does not wait between steps."""

import numpy as np
import pytest

from tests.gpu import simulated_cuda
from tests.gpu.scenarios import IMAGES, own, parameters, run, scenario

PRIVATE = {"kind": "dp_sgd", "clip": 0.5, "noise": 100.0}
ONE_ROUND = {"rounds": 1, "participation": "full", "data": {"dataset": "digits", "clients": 2}, "privacy": PRIVATE}
CASES = {
    "mlp": {},
    "lenet": {"model": {"name": "lenet"}, "data": IMAGES},
    "custom": {"model": own("tanh")},
    "dropout": {"model": own("dropout")},
    "moon": {"strategy": {"name": "moon"}},
}


@pytest.mark.simulated
@pytest.mark.parametrize(
    "case", [pytest.param(c, marks=[pytest.mark.full] * (c not in ("mlp", "custom"))) for c in CASES]
)
def test_further_steps_add_no_waits_and_upload_no_noise(case, data_files):
    def count(steps):
        simulated_cuda.reset()
        size = parameters(run(scenario({"local_steps": steps, "lr": 1e-4}, **ONE_ROUND | CASES[case]))).nbytes
        return simulated_cuda.counts(), size

    count(1)
    (few, size), (many, _) = count(1), count(3)
    assert many["waits"] == few["waits"]
    assert many["up_bytes"] - few["up_bytes"] < size


def test_the_noise_is_seeded_and_independent_between_steps_and_clients():
    noisy = scenario({"local_steps": 4}, **ONE_ROUND)
    first = parameters(run(noisy))
    np.testing.assert_array_equal(first, parameters(run(noisy)))
    noise = first - parameters(run(noisy | {"privacy": PRIVATE | {"noise": 0.0}}))
    assert noise.std() == pytest.approx(0.05 * 100 * 0.5 / 8 * (4 / 2) ** 0.5, rel=0.07)
