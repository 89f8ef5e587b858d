"""Standardizing a table leaves its one-hot columns at 0 and 1."""

import numpy as np
import pandas as pd
import pytest
import torch

import fedsim
from fedsim.scenario import from_dict, scenario_hash


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    draw = np.random.default_rng(0)
    columns = {"size": draw.normal(50, 9, 400), "color": draw.choice(["blue", "red"], 400, p=[0.97, 0.03])}
    frame = pd.DataFrame(columns | {"site": draw.choice([*"ab"], 400), "y": draw.integers(2, size=400)})
    frame.to_csv("t.csv", index=False)
    return frame


def describe(**keys):
    data = {"dataset": "table", "path": "t.csv", "label": "y", "client": "site", "features": ["size", "color"]}
    return {"name": "t", "rounds": 1, "data": data | keys, "model": "linear", "engine": {"kind": "serial"}}


@pytest.mark.parametrize("divisor", [None, 4])
@pytest.mark.parametrize("how", ["channel", "client"])
def test_only_numbers_are_standardized_in_training_and_in_predictions(table, how, divisor):
    scenario = describe(normalise=how, divide_by=divisor)
    data = from_dict(scenario).load_data()
    x = data.select_examples(data.order).x
    assert (x[:, 0].mean(), x[:, 0].std()) == pytest.approx((0, 1), abs=1e-4)
    assert {*x[:, 1:].ravel(), *data.test.x[:, 1:].ravel()} == {0, 1}

    run = fedsim.run(scenario, out="run")
    rows = pd.DataFrame({"size": 50.0, "color": ["blue", "red"], "site": "a"})
    probabilities = run.predict(rows).filter(like="prob").to_numpy()
    (weight,) = (one for one in run.load_model().parameters() if one.ndim == 2)
    logits = torch.tensor(probabilities).log()
    change = (weight[1] - weight[0]).detach()
    odds = logits[:, 1] - logits[:, 0]
    assert float(odds[1] - odds[0]) == pytest.approx(float(change[2] - change[1]), abs=1e-4)


@pytest.mark.usefixtures("table")
def test_a_key_scales_the_categories_too_and_is_another_experiment():
    plain, scaled = (from_dict(describe(normalise="channel", scale_categories=one)) for one in (False, True))
    assert scaled.load_data().test.x[:, 2].max() > 4
    assert scenario_hash(plain) != scenario_hash(scaled)
