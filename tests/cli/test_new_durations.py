"""`fedsim new` does not split a table by a column that may be a duration."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml

from fedsim.cli import main


@pytest.mark.slow
def test_minutes_and_seconds_do_not_choose_the_test_set(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    generator = np.random.default_rng(0)
    seconds = generator.integers(60, 1200, 200)
    length = [f"{one // 60:02}:{one % 60:02}" for one in seconds]
    pd.DataFrame({"length": length, "x": generator.normal(size=200), "y": seconds > 600}).to_csv("t.csv", index=False)
    assert main(["new", "calls", "--data", "t.csv", "--label", "y"]) == 0
    assert yaml.safe_load(Path("calls.yaml").read_text())["data"]["split_by"] == "random"
