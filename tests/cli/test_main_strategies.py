"""The five main strategies from a scenario file to their results, and one of them on real Ray and Flower."""

import json
from pathlib import Path

import pytest

from tests import commands

pytestmark = [pytest.mark.slow, pytest.mark.quick]
QUICKSTART = Path(__file__).parents[2] / "scenarios" / "quickstart.yaml"


def run(out, *settings):
    done = commands.fedsim("run", QUICKSTART, "--out", out, *(f"--set={setting}" for setting in settings))
    assert done.returncode == 0, done.stderr
    return json.loads((out / "summary.json").read_text())


@pytest.mark.parametrize("strategy", ["fedavg", "fedvarp", "fedstale", "fedau", "gossip, preset: churn"])
def test_strategy_learns_from_rare_clients(strategy, tmp_path):
    summary = run(tmp_path / "run", f"strategy={{name: {strategy}}}", "rounds=100", "engine.kind=serial")
    assert summary["final"]["test_accuracy"] > 0.7


@pytest.mark.ray
@pytest.mark.parametrize("kind", ["ray", "flower"])
def test_engine_gives_the_serial_model(kind, tmp_path):
    serial, other = (run(tmp_path / name, "rounds=3", f"engine.kind={name}") for name in ("serial", kind))
    assert other["engine"]["kind"] == kind
    assert other["params_sha256"] == serial["params_sha256"]
