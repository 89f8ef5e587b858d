"""`fedsim new --data` writes a scenario that runs, and shows what it decided."""

import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.cli import main
from fedsim.scenario import load

NEW = ["new", "mine", "--data", "t.csv", "--label", "y"]


@pytest.fixture
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    product = rng.integers(8, size=400)
    size = rng.normal(size=400)
    columns = {
        "id": np.arange(400),
        "day": pd.date_range("2024-01-13", periods=400),
        "product_id": 1000 + product,
        "deg. K": np.where(np.arange(400) % 50, rng.normal(280, 5, 400), -9999),
        "size": size,
        "no": ["a", "b", "c", None] * 100,
        "note": [f"remark {row}" for row in range(400)],
        "site": np.arange(400) // 100,
        "y": np.round(1000 + 100 * (size + rng.normal(size=8)[product])),
    }
    frame = pd.DataFrame(columns)
    frame.to_csv("t.csv", index=False)
    return frame


def read_columns(text):
    lines = text[text.index("column  ") :].split("\n\n")[0].splitlines()[1:]
    return {name: rest for name, *rest in (re.split(r"\s{2,}", line.strip()) for line in lines)}


def test_a_raw_table_runs_after_two_commands(rows, capsys):
    Path("study").mkdir()
    assert main([*NEW, "--client", "site", "--out", "study/mine.yaml"]) == 0
    columns = read_columns(capsys.readouterr().out)
    assert [*columns] == [*rows.columns]
    assert columns["deg. K"] == ["2%", "numbers", "feature"]
    assert columns["no"] == ["25%", "text, 3 values", "feature"]
    roles = ["unused", "time", "embedded", "feature", "feature", "feature", "unused", "client", "label"]
    assert [column[2].split()[0] for column in columns.values()] == roles
    text = Path("study/mine.yaml").read_text()
    for key in "task", "features", "ids", "missing_values", "missing", "normalize", "split_by", "model", "strategy":
        assert re.search(rf"^ *{key}:.*  # \w", text, re.MULTILINE), key
    assert load("study/mine.yaml").data.test_rows == "pooled"
    assert main(["data", "study/mine.yaml"]) == 0
    shown = read_columns(capsys.readouterr().out)
    assert [column[:2] for column in shown.values()] == [column[:2] for column in columns.values()]
    assert [column[2].split()[0] for column in shown.values()] == roles
    assert fedsim.run("study/mine.yaml", rounds=60, engine="serial").final["test_r2"] > 0.95


def test_few_values_are_classes_and_two_dates_are_no_time(rows, capsys):
    rows.assign(y=np.where(rows.y > 1000, "high", "low"), seen=rows.day).to_csv("t.csv")
    assert main(NEW) == 0
    assert "data.split_by: note" in capsys.readouterr().out
    scenario = load("mine.yaml")
    assert (scenario.task.loss.kind, scenario.data.split_by, scenario.data.clients) == ("cross_entropy", "random", 10)


def test_a_refusal_names_a_key_that_the_command_takes(rows, capsys):
    rows.to_csv("t.csv", index=False, encoding="utf-16")
    assert main(NEW) == 2
    assert re.search(r"data\.encoding.*--set", capsys.readouterr().err, re.DOTALL)
    assert not Path("mine.yaml").exists()
    assert main([*NEW, "--set", "data.encoding=utf-16", "--set", "data.time_format=%Y-%m-%d"]) == 0
    assert load("mine.yaml").data.encoding == "utf-16"


def test_a_series_without_features_is_offered_a_forecast(rows, capsys):
    rows[["day", "y"]].to_csv("t.csv", index=False)
    assert main(NEW) == 2
    assert "`data.window: 12` and `data.features: [y]`" in capsys.readouterr().err
    assert main([*NEW, "--set", "data.window=12", "--set", "data.features=[y]"]) == 0
    assert load("mine.yaml").load_data().input_shape == (12, 1)


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (NEW[:4], "--label"),
        ([*NEW[:2], *NEW[4:]], "--data"),
        ([*NEW[:5], "why"], "data.label"),
        ([*NEW, "--client", "town"], "data.client"),
        ([*NEW, "--set", "rounds=3"], "--set"),
        ([*NEW, "--template", "cifar10"], "--template"),
        (["new", "mine", "--data", "gone.csv", "--label", "y"], "data.path"),
    ],
)
def test_bad_arguments_write_nothing(arguments, named, rows, capsys):
    assert main(arguments) == 2
    assert named in capsys.readouterr().err
    assert not Path("mine.yaml").exists()
