"""A Flower deployment that a release saved opens and continues."""

import json

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.metrics import METRICS
from tests.compat.freeze import RELEASES
from tests.compat.write_files import DEPLOYED, MORE_ROUNDS, ROUNDS, deploy_rule, is_since
from tests.flower.superlink import read_cohorts


@pytest.mark.parametrize("rule", DEPLOYED)
@pytest.mark.parametrize("release", sorted(path.name for path in RELEASES.iterdir() if is_since(path.name, "0.5")))
@pytest.mark.slow
def test_a_stored_deployment_continues_to_the_result_of_its_release(release, rule, unpack, monkeypatch):
    monkeypatch.setattr("fedsim.flower.rounds.CONNECTION_WAIT_S", 0.0)
    # Release 0.13 gave `cutoff` a default.
    if int(release.split(".")[1]) < 13:
        monkeypatch.setitem(DEPLOYED, "fedstale", DEPLOYED["fedstale"] | {"cutoff": None})
    project = unpack(release)
    folder, longer = project / "deployments" / rule, project / "longer-deployments" / rule
    assert fedsim.load("deployments/fedsim.db", runs=[rule])["round"].max() == ROUNDS

    model = deploy_rule(rule, MORE_ROUNDS, str(folder))

    with np.load(longer / "params.npz") as expected:
        assert np.array_equal(model, expected["x"])
    assert read_cohorts(folder) == read_cohorts(longer)
    expected, found = read_rounds_csv(longer), read_rounds_csv(folder)
    for column in expected.columns:
        if column == "sampling_variance":
            np.testing.assert_array_equal(found[column], expected[column].where(expected["round"] <= ROUNDS))
            assert json.loads((folder / "summary.json").read_text())[column]["unreliable"]
        elif column not in METRICS or METRICS[column].reproducible:
            np.testing.assert_allclose(found[column], expected[column], rtol=1e-12, err_msg=column)
