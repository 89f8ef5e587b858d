"""The scenario of the GPU guide from the command line, on generated images; and the GPU benchmark."""

import json
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import yaml

from tests.gpu.scenarios import parameters, run

pytestmark = pytest.mark.full

GUIDE = Path(__file__).parents[2] / "docs" / "how-to" / "gpus.md"
FEDSIM = [sys.executable, "-m", "fedsim"]


def summary(folder):
    return json.loads(Path(folder, "summary.json").read_text())


@pytest.mark.ray
def test_the_guide_scenario_equals_the_cpu_run_and_survives_an_interrupt():
    random = np.random.default_rng(0)
    np.savez("images.npz", x=random.random((2000, 1, 28, 28), np.float32), y=np.arange(2000) % 10)
    source = yaml.safe_load(re.search(r"```yaml\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1])
    source |= {"data": {"dataset": "npz", "path": "images.npz", "clients": 40}, "rounds": 12}
    Path("job.yaml").write_text(yaml.safe_dump(source))
    serial = source | {"engine": {"kind": "serial"}}

    assert abs(parameters(run(serial, "cuda", rounds=1)) - parameters(run(serial, "cpu", rounds=1))).max() < 1e-4

    rows = Path("cut", "rounds.csv")
    with subprocess.Popen([*FEDSIM, "run", "job.yaml", "--out", "cut", "--quiet"]) as process:
        while process.poll() is None and not (rows.exists() and len(rows.read_text().splitlines()) > 2):
            time.sleep(0.02)
        process.send_signal(signal.SIGINT)
    assert (summary("cut")["status"], summary("cut")["engine"]["kind"]) == ("interrupted", "ray")
    assert 0 < summary("cut")["rounds"] < 12
    subprocess.run([*FEDSIM, "resume", "cut", "--strict"], check=True)
    assert summary("cut")["params_sha256"] == run(serial, "cuda")["params_sha256"]


def test_the_benchmark_runs(capsys):
    from benchmarks.gpu.__main__ import main

    main(["lenet", "lenet-advice", "lstm", "study", "--small"])
    rows = [line.split("|")[1:-1] for line in capsys.readouterr().out.splitlines() if line.startswith("|")][2:]
    assert len(rows) == 5
    assert all(float(row[4]) >= 0 for row in rows)
