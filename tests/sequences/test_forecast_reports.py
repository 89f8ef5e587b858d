"""What the commands say about a log, a forecast and the shape of a model's input."""

import json
from pathlib import Path

import numpy as np
import pytest
from sklearn.datasets import load_digits
from torch import nn

from fedsim.cli import main
from tests.sequences.helpers import BASE, npz, scenario, warnings_of, windows
from tests.sequences.test_table_windows import LOG, make_log


class Centered(nn.Module):
    def __init__(self, size: int):
        super().__init__()
        self.head = nn.Linear(size, 1)

    def forward(self, x):
        return self.head((x - x.mean(1, keepdim=True)).flatten(1))


@pytest.fixture
def print_command(capsys):
    def run(command, data, *options):
        Path("s.yaml").write_text(json.dumps(BASE | {"data": data, "model": {"name": "linear-regression"}}))
        capsys.readouterr()
        assert main([command, "s.yaml", *options]) == 0
        return " ".join("".join(capsys.readouterr()).split())

    return run


def test_the_command_data_prints_the_warnings_about_the_data(print_command, caplog):
    log = make_log()
    log.assign(load=log.load.mask(log.index == 9)).to_csv("log.csv", index=False)
    text = print_command("data", LOG | {"time": None, "missing": "drop"})
    assert "data.time: warning" in text
    assert "data.missing: warning" in text
    x = windows(log[["load", "volts"]].to_numpy(), 12)
    assert "data.split_by: note" in print_command("data", npz(x=x, y=x[:, -1, 0])) + caplog.text


@pytest.mark.parametrize("features", [None, ["load"]])
def test_a_run_and_a_comparison_show_the_naive_forecast(features, quick_studies, print_command):
    make_log()
    test = scenario(LOG).load_data().test
    score = f"mae {np.abs(test.x[:][:, -1, 0] - test.y).mean():.4g}"
    keys = LOG | {"features": features, "normalise": "channel"}
    comparison = print_command("compare", keys, "--strategies", "fedavg", "--seeds", "2", "--parallel", "1")
    run = print_command("run", keys)
    assert ("data.features: warning" in run) == (features is None)
    for text in run, comparison:
        assert text.count(score) == 1
        assert ("label's past" in text) == (features is None)


def test_an_added_axis_gets_a_warning_unless_the_data_are_images():
    def warns(x, **keys):
        model = {"name": f"{__name__}:Centered", "size": x[0].size}
        return "data.layout" in warnings_of(npz(x=x, y=np.arange(len(x)) / 7) | keys, model)

    noise, digits = np.random.default_rng(0).normal(size=(100, 16, 16)), load_digits().images[:100]
    assert warns(noise[:, :8, :3])
    assert warns(noise.cumsum(1))
    assert warns(noise[..., :1].cumsum(1) + noise[..., 1:] / 2)
    readings = np.random.default_rng(0).integers(256, size=(100, 32, 9), dtype=np.uint8)
    assert warns(readings, divide_by=255)
    assert not warns(np.tile(digits, 3).astype(np.uint8), divide_by=16)
    assert not warns(noise, layout="series")
    assert not warns(noise[:, None])
    assert not warns(digits / 16)
    assert not warns((digits - 5) / 6)
