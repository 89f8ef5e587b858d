"""The asynchronous strategies against APPFL's aggregators and the code of FedStaleAsync's authors."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

import fedsim

pytestmark = pytest.mark.slow

REFERENCES = json.loads(Path(__file__).with_name("references.json").read_text())


@pytest.mark.parametrize("case", REFERENCES["cases"].values(), ids=REFERENCES["cases"])
def test_models_match_reference_implementations(case, tmp_path):
    scenario = REFERENCES["scenario"] | {"server": case["server"], "strategy": case["strategy"]}
    run = fedsim.run(scenario, out=tmp_path / "run")
    np.testing.assert_allclose(run.rounds.query("metric == 'params_norm'")["value"], case["norms"], rtol=2e-6)
    with np.load(run.folder / "params.npz") as params:
        np.testing.assert_allclose(params[params.files[-1]], case["bias"], atol=1e-6)
