"""Runs of release 0.11 whose outputs are not logits predict rightly."""

import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from tests.compat.write_files import MORE_ROUNDS
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

LINKS = {
    "probabilities": lambda output: torch.cat([1 - output, output], 1),
    "log-probabilities": torch.exp,
    "counts": torch.exp,
    "pytorch-loss": lambda output: output.softmax(1),
}


@pytest.mark.parametrize("name", full_except(LINKS, "counts"))
def test_a_stored_run_predicts_on_the_scale_of_its_loss(name, unpack):
    unpack("0.11")
    table = pd.read_csv("data/patients.csv")
    x = torch.tensor(table[["a", "b"]].to_numpy(), dtype=torch.float32)
    for resumes in (False, True):
        run = fedsim.resume(f"runs/{name}", rounds=MORE_ROUNDS) if resumes else fedsim.open_run(f"runs/{name}")
        found = run.predict(table).filter(like="prediction" if name == "counts" else "probability")
        np.testing.assert_allclose(found, LINKS[name](run.load_model()(x)).detach(), atol=1e-5)
