"""Six methods give the client models of fluke-fl 0.8.1 on the same batches.

`python -m benchmarks.fluke_reference --write` runs fluke and writes fluke.npz.
"""

from pathlib import Path

import numpy as np
import pytest

from benchmarks.fluke_reference import METHODS, create_scenario
from tests.personal.scenarios import run_file


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.slow
def test_client_models_match_fluke(method, tmp_path):
    run = run_file(tmp_path, create_scenario(method))
    with np.load(Path(__file__).with_name("fluke.npz")) as stored:
        expected = {key.partition("/")[2]: stored[key] for key in stored if key.startswith(f"{method}/")}
    for client in range(4):
        model = run.client_params(client)
        assert model.keys() == expected.keys()
        for name, value in model.items():
            np.testing.assert_allclose(value, expected[name][client], rtol=0, atol=1e-5, err_msg=name)
