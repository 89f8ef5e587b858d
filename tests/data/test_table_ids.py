"""`data.ids`: how a table's IDs are numbered, and how models, predictions and later runs use the numbers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from torch import Tensor, nn

import fedsim
from fedsim.core import ScenarioError
from fedsim.data.intended_use import list_rows_of_clients
from fedsim.data.reading.table_encoding import EncodedTable, count_ids
from fedsim.engine.experiment.build_from_scenario import build_experiment
from fedsim.models.linear import Linear
from fedsim.models.modules.building import build_model
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.scenario import from_dict
from tests.engine.matrix import full_except

DATA = {"dataset": "table", "path": "rows.csv", "label": "minutes", "client": "site", "ids": ["item"]}
SCALED = {"normalise": "channel", "scale_label": True}
ITEMS = pd.DataFrame({"item": range(12), "size": 500})


@pytest.fixture(autouse=True)
def rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> pd.DataFrame:
    """Write a table in which twelve items, numbered by popularity, decide most of the label."""
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    item = np.minimum(rng.geometric(0.25, 800) - 1, 11)
    table = pd.DataFrame({"site": np.arange(800) % 4, "item": item, "size": rng.normal(500, 100, 800)})
    table["minutes"] = 100 + 10 * rng.normal(size=12)[item] + 0.05 * table["size"] + rng.normal(size=800)
    table.to_csv("rows.csv", index=False)
    return table


def describe(data: dict[str, Any] | None = None, **keys: Any) -> dict[str, Any]:
    client = {"lr": 0.3, "local_steps": 10}
    common = {"name": "ids", "rounds": 2, "model": {"name": "linear-regression"}, "client": client}
    return common | {"data": DATA | SCALED | (data or {})} | keys


def load(data: dict[str, Any] | None = None, **keys: Any) -> EncodedTable:
    loaded = from_dict(describe(data, **keys)).load_data()
    assert isinstance(loaded, EncodedTable)
    return loaded


def list_ids(run: fedsim.Run) -> list[str]:
    return list(json.loads((run.folder / "preprocessing.json").read_text())["features"][0]["categories"])


class Fixed(nn.Module):
    def __init__(self, rows: int = 12) -> None:
        super().__init__()
        self.item = nn.Embedding(rows, 1)
        self.size = nn.Linear(1, 1)

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.item(x[:, 0].long()) + self.size(x[:, 1:])
        return output


def build_sized(id_columns: dict[int, int]) -> nn.Module:
    assert id_columns == {0: 13}
    return Fixed(id_columns[0])


class Bucketed(Fixed):
    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.item(torch.bucketize(x[:, 0].contiguous(), torch.tensor([-0.5, 0.5, 1.5])))
        return output + self.size(x[:, 1:])


@pytest.mark.parametrize("scaling", [{}, {"normalise": None, "divide_by": 100}])
def test_a_scaled_column_that_reaches_an_embedding_is_refused(scaling: dict[str, Any]) -> None:
    key = "divide_by" if scaling else "normalise"
    with pytest.raises(ScenarioError, match=rf"data\.{key}: .*'item'.*data\.ids"):
        fedsim.run(describe({"ids": None} | scaling), model=Fixed, out="run")


def test_buckets_and_columns_that_given_statistics_leave_unchanged_may_reach_an_embedding() -> None:
    fedsim.run(describe({"ids": None}, rounds=1), model=Bucketed, out="buckets")
    statistics = {"mean": [0, 500], "std": [1, 100]}
    run = fedsim.run(describe({"ids": None, "normalise": statistics}, rounds=1), model=Fixed, out="run")
    assert run.predict(ITEMS).prediction.nunique() == 12


def test_an_embedding_without_a_row_for_each_id_is_refused() -> None:
    with pytest.raises(ScenarioError, match=r"model: .*id_columns"):
        fedsim.run(describe(), model=Fixed, out="run")


@pytest.mark.parametrize("model", ["linear-regression", {"name": "mlp", "hidden": [8]}, build_sized])
def test_models_learn_each_id_and_predict_raw_rows(model: Any, rows: pd.DataFrame) -> None:
    fedsim.run(describe(rounds=25), model=model, out="run")
    run = fedsim.open_run("run")
    assert run.final["test_r2"] > 0.9
    given = {"model": model} if callable(model) else {}
    assert np.corrcoef(run.predict("rows.csv", **given).prediction, rows["minutes"])[0, 1] > 0.95
    assert run.predict(ITEMS, **given).prediction.nunique() == 12
    unseen = run.predict(pd.DataFrame({"item": ["99", "new", "3.0", "3"], "size": 500}), **given).prediction
    assert unseen[0] == unseen[1] != unseen[2] == unseen[3]


@pytest.mark.parametrize(
    "scaling",
    [{"normalise": "client", "divide_by": 7}, {"normalise": {"mean": [500], "std": [100]}}, {"scale_label": False}],
)
def test_ids_are_never_scaled(scaling: dict[str, Any], rows: pd.DataFrame) -> None:
    data = load(scaling)
    x = data.select_examples(np.arange(len(rows))).x
    assert np.array_equal(x[:, 0], rows["item"] + 1)
    assert abs(x[:, 1].mean()) < 0.1
    run = fedsim.run(describe(scaling, client={"lr": 0.01}), out="run")
    # `predict` gives the model what training gave it.
    outputs = run.load_model()(torch.tensor(x[::4])).detach().numpy()[:, 0]
    assert np.corrcoef(run.predict(rows[::4]).prediction, outputs)[0, 1] == pytest.approx(1, abs=1e-6)


@pytest.mark.parametrize("keys", [{}, {"validation": 0.25}, {"evaluate": {"held_out": 0.25, "clients": "all"}}])
def test_only_the_rows_that_train_get_numbers(keys: dict[str, Any], rows: pd.DataFrame) -> None:
    rows.assign(item=np.arange(len(rows))).to_csv("rows.csv", index=False)
    data = load(**keys)
    is_held_out = draw_held_out_clients(keys.get("evaluate", {}).get("held_out"), 4, 0)
    trained = np.sort(list_rows_of_clients(data, ~is_held_out))
    assert data.encodings[0].categories == tuple(map(str, trained))
    assert np.array_equal(np.flatnonzero(data.x[:, 0]), trained)
    assert data.test is not None
    assert not data.test.x[:, 0].any()


def test_long_ids_stay_apart_and_take_one_input(rows: pd.DataFrame) -> None:
    long = rows.assign(item=rows["item"] + 10**18, color=np.where(rows["site"] % 2, "red", "blue"))
    long.to_csv("rows.csv", index=False)
    keys = {"features": ["color", "size"], "ids": ["it*", "site"], "normalise": None, "divide_by": 500}
    data = load(keys)
    assert data.input_shape == (5,)
    assert count_ids(data.encodings) == {3: 13, 4: 5}
    predicted = fedsim.run(describe(keys), out="run").predict(long.assign(size=500, site=0, color="red"))
    assert predicted.prediction.round(4).nunique() == 12


def test_a_test_file_may_write_ids_as_floats(rows: pd.DataFrame) -> None:
    rows.astype({"item": float}).to_csv("test.csv", index=False)
    data = load({"test_path": "test.csv"})
    assert data.test is not None
    assert np.array_equal(data.test.x[:, 0], rows["item"] + 1)


@pytest.mark.parametrize("window", [{}, {"window": 3, "time": "time"}])
@pytest.mark.parametrize("model", ["linear-regression", "mlp"])
def test_a_missing_id_is_zero(window: dict[str, Any], model: str, rows: pd.DataFrame) -> None:
    gaps = rows.assign(item=rows["item"].where(rows.index % 5 > 0), time=rows.index // 4)
    gaps.to_csv("rows.csv", index=False)
    keys = {"features": ["item", "size"], "missing": "impute"} | window
    with pytest.raises(ScenarioError, match=r"data\.missing"):
        load(keys | {"missing": "error"})
    data = load(keys)
    assert np.mean(data.x[:][..., 0] == 0) == pytest.approx(0.2, abs=0.01)
    run = fedsim.run(describe(keys, model=model, client={"lr": 0.05}), out="run")
    pd.testing.assert_frame_equal(run.predict(gaps), run.predict(gaps.fillna(99)))


def test_a_pattern_does_not_make_row_ids_features(rows: pd.DataFrame) -> None:
    rows.rename(columns={"item": "item_id"}).assign(row_id=rows.index).to_csv("rows.csv", index=False)
    assert load({"ids": "*_id"}).name_inputs() == ["item_id", "size"]
    assert load({"ids": "row_id"}).name_inputs() == ["size", "row_id"]


@pytest.mark.parametrize("columns", [1, 3])
def test_the_linear_model_is_that_on_one_hot_columns(columns: int) -> None:
    module: Any = build_model(Linear(numbered_inputs=((0, 5),)), (2, columns), 3)
    generator = torch.Generator().manual_seed(0)
    for weight in module.parameters():
        nn.init.normal_(weight, generator=generator)
    x = torch.randint(5, (7, 2, columns), generator=generator).float()
    one_hot = nn.functional.one_hot(x[..., 0].long(), 5).flatten(1).float()
    numbers = x[..., 1:].flatten(1) if columns > 1 else torch.zeros(7, 1)
    torch.testing.assert_close(module(x), one_hot @ module.ids["0"].weight + module.layers[0](numbers))


@pytest.mark.parametrize(
    ("data", "keys", "key"),
    [
        ({"ids": ["minutes"]}, {}, "data.ids"),
        ({"ids": ["itme"]}, {}, "data.ids"),
        ({"client": None, "clients": 2, "partition": {"kind": "feature_noise", "sd": 1}}, {}, "data.partition"),
        ({"window": 3}, {"model": "lstm"}, "model.name"),
        ({"ids": None}, {"model": {"name": "mlp", "embedding": 4}}, "model.embedding"),
    ],
)
def test_bad_settings_are_refused(data: dict[str, Any], keys: dict[str, Any], key: str) -> None:
    with pytest.raises(ScenarioError, match=rf"{key}: .*(ids|itme)"):
        load(data, **keys)


def test_a_warm_start_keeps_the_numbers_of_its_source(rows: pd.DataFrame) -> None:
    source = fedsim.run(describe({"normalise": None, "features": ["item"], "scale_label": False}), out="source")
    later = rows.assign(item=rows["item"].replace(0, 99), minutes=rows["minutes"] + 1)
    later.to_csv("later.csv", index=False)
    data = {"path": "later.csv", "normalise": None, "features": ["item"], "scale_label": False}
    model = {"name": "linear-regression", "init": {"file": "source"}}
    run = fedsim.run(describe(data, model=model, client={"lr": 1e-9}), out="later")
    assert list_ids(run) == list_ids(source)
    assert np.allclose(run.predict(ITEMS).prediction, source.predict(ITEMS).prediction)
    Path("source/preprocessing.json").unlink()
    with pytest.raises(ScenarioError, match=r"model\.init"):
        load(data, model=model)


def test_epsilon_does_not_cover_the_list_of_ids() -> None:
    privacy = {"kind": "dp_sgd", "clip": 1.0, "noise": 1.0, "delta": 1e-5}
    run = fedsim.run(describe({"normalise": None, "divide_by": 500}, privacy=privacy), out="run")
    assert "data.ids" in str(run.summary["privacy"])


@pytest.mark.parametrize(
    "keys",
    full_except(
        [
            {},
            {"strategy": "scaffold"},
            {"client": {"lr": 0.05, "momentum": 0.5}},
            {"personal": {"method": "fedper", "private": ["ids.*"]}, "evaluate": {"clients": "all"}},
            {"personal": {"method": "ditto"}, "evaluate": {"clients": "all"}},
        ],
        0,
    ),
)
def test_a_plain_loop_that_updates_single_rows_agrees_with_batched_training(keys: dict[str, Any]) -> None:
    runs = []
    for lane, kernel in ((1, "sequential"), (4, "vmap")):
        scenario = describe(model="mlp", **keys)
        scenario["client"] = scenario["client"] | {"lane": lane, "lr": 0.05}
        assert build_experiment(from_dict(scenario)).trainer.kernel_choice.kernel == kernel
        runs.append(fedsim.run(scenario, out=kernel))
    assert runs[0].final["test_loss"] == pytest.approx(runs[1].final["test_loss"], rel=1e-4)


@pytest.mark.slow
def test_engines_and_a_resumed_run_agree_bit_for_bit(two_hosts: dict[str, Any]) -> None:
    scenario = describe(model={"name": "mlp", "embedding": 20_000, "hidden": [2]}, rounds=3, client={"lr": 0.01})
    serial = fedsim.run(scenario | {"engine": {"kind": "serial", "nodes": 2}}, out="serial")
    fedsim.run(scenario | {"rounds": 2, "engine": two_hosts | {"nodes": 2}}, out="hosts")
    assert fedsim.resume("hosts", rounds=3).summary["params_sha256"] == serial.summary["params_sha256"]
