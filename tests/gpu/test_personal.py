"""Personalization on the GPU: the clients' models agree with the CPU, and their states stay on the device."""

import numpy as np
import pytest

from tests.clients.fakes import full_except
from tests.gpu.test_residency import last_round
from tests.personal.scenarios import METHODS, NORMALIZED, digits, read_client_models, ref, run_file

CASES = {
    **{method: digits(method) for method in METHODS},
    "adaptive apfl": digits({"method": "apfl", "adaptive": True}, {"lane": 1}),
    "ditto with buffers": digits({"method": "ditto", "private": ["head"]}, model=NORMALIZED),
    "fedper with fedhyper": digits("fedper", strategy={"name": "fedavg", "correction": {"name": "fedhyper"}}),
    "fedper with scaffold": digits("fedper", strategy={"name": "scaffold"}),
    "fedper with fisher": digits("fedper", strategy={"name": "fisher"}),
    "local as a reference": digits({"method": "local", "reference": True}),
    "custom": digits(ref("Average")),
}


@pytest.mark.parametrize("name", full_except(CASES, "fedper with scaffold", "custom"))
def test_the_gpu_agrees_with_the_cpu(name, tmp_path):
    scenario = CASES[name]
    if "dropout" in scenario["model"]:  # The two devices draw different random numbers.
        scenario = scenario | {"model": scenario["model"] | {"dropout": 0.0}}
    gpu, cpu = (read_client_models(run_file(tmp_path, scenario, engine__device=one)) for one in ("cuda", "cpu"))
    np.testing.assert_allclose(gpu, cpu, atol=1e-4)


@pytest.mark.simulated
@pytest.mark.parametrize("method", full_except(["ditto", "lg", "apfl", "pfedme"], "ditto"))
def test_no_state_of_a_client_is_transferred(method):
    source = digits(method, participation={"kind": "full"}, model={"name": "mlp", "hidden": [200]})
    few, many = (last_round(source, data__clients=count, engine__nodes=1) for count in (2, 10))
    model_bytes = 4 * (65 * 200 + 201 * 10)
    assert many["down_bytes"] - few["down_bytes"] < model_bytes
    assert many["up_bytes"] - few["up_bytes"] < model_bytes
