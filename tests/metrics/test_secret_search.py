"""A marked secret, given by each route, is in no output of any command or sink."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from fedsim.cli import main
from fedsim.core.addresses import hide_address_password, hide_passwords, is_address

MARK = "5ecret"
CODE = f"""
from dataclasses import dataclass
import numpy as np
from fedsim.strategies.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    api_key: str = ""
    dsn: str = ""
    blob: str = ""
    url: str = ""

def load(api_key: str, dsn: str, blob: str, url: str, client_key: str = "hospital"):
    assert all("{MARK}" in value for value in (api_key, dsn, blob, url))
    x = np.random.default_rng(0).normal(size=(60, 3)).astype("float32")
    return x, (x[:, 0] > 0).astype(int)
"""
SECRETS = {
    "api_key": f"an-option-{MARK}",
    "dsn": f"host=db dbname=lab password='two {MARK} words' user=me",
    "blob": f"DefaultEndpointsProtocol=https;AccountName=lab;AccountKey=ab/{MARK}+c==;EndpointSuffix=core.invalid",
    "url": f"postgresql://me:{MARK}@db/lab",
}
SCENARIO = {
    "name": "s",
    "rounds": 2,
    "data": {"dataset": "./mine.py:load", "clients": 3},
    "model": "linear",
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "checkpoint": {"every": 1},
    "engine": {"kind": "serial", "nodes": 1},
}
SINKS = [
    {"kind": "wandb", "mode": "offline"},
    {"kind": "mlflow", "tracking": "sqlite:///mlflow.db"},
    {"kind": "tensorboard"},
]
WITH_SCENARIO = (
    "run s.json --out runs/one",
    "validate s.json --show",
    "plan s.json",
    "data s.json",
    "participation s.json",
    "schedule s.json --out schedule.npz",
    "profile s.json --out runs/profile",
    "explain s.json --seeds 1 --parallel 1",
    "compare s.json --strategies fedavg,fedau --seeds 1 --parallel 1 --out runs/study",
)
WITH_RUNS = (
    "resume runs/one --rounds 3",
    "branch runs/one --set rounds=4 --out runs/branch",
    "verify runs/one",
    "runs",
    "table runs",
    "export runs --out all.csv",
    "report runs/study --out report.html",
    "figure runs/study --out figure.svg",
)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for name in ("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "wandb"))
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    Path("mine.py").write_text(CODE)


def find_leaks(text):
    files = (path for path in Path().rglob("*") if path.is_file() and path.name not in ("mine.py", "s.json"))
    names = [str(path) for path in files if MARK.encode() in path.read_bytes() or MARK in str(path)]
    return names + [line for line in text.splitlines() if MARK in line]


def list_options():
    return [word for name, value in SECRETS.items() for word in ("--set", f"data.{name}={json.dumps(value)}")]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("route", ["file", "option"])
def test_no_command_shows_a_secret(route, capfd, caplog):
    given = SECRETS if route == "file" else {}
    Path("s.json").write_text(json.dumps(SCENARIO | {"data": SCENARIO["data"] | given, "metrics": {"sinks": SINKS}}))
    for command in WITH_SCENARIO:
        assert main([*command.split(), *([] if given else list_options())]) == 0, command
    for command in WITH_RUNS:
        assert main(command.split()) == 0, command
    assert find_leaks("".join(capfd.readouterr()) + caplog.text) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["api_key", *(pytest.param(name, marks=pytest.mark.full) for name in ("dsn", "blob", "url"))]
)
@pytest.mark.parametrize("section", ["sweep", "across", "tune", "compare"])
def test_no_study_shows_a_secret_that_it_varies(section, name, capfd, caplog, quick_studies):
    values = [SECRETS[name], SECRETS[name].replace(MARK, MARK + "2")]
    study = {section: {f"data.{name}": values}, "compare": ["fedavg"]}
    if section == "sweep":
        study = {"sweep": {f"data.{name}": values, "data.client_key": ["hospital", "region"]}}
    elif section == "tune":
        study = {"compare": [{"name": "./mine.py:Mine"}], "tune": {"grid": {"strategy." + name: values}}}
    elif section == "compare":
        study = {"compare": ["fedavg", {"name": "other", "strategy": "fedau", "data": {name: values[1]}}]}
    Path("s.json").write_text(json.dumps(SCENARIO | {"data": SCENARIO["data"] | SECRETS, "seeds": 1} | study))
    command = "sweep" if section == "sweep" else "compare"
    codes = [main([command, "s.json", "--parallel", "1", "--out", "runs/s"]), main(["table", "runs/s"])]
    main(["plan", "s.json"])
    main(["validate", "s.json", "--show", "--set", f"data.{name}={json.dumps(values[1])}"])
    Path("base.json").write_text(json.dumps({"extends": "s.json", "data": {name: values[1]}}))
    main(["validate", "base.json", "--show"])
    Path("base.json").unlink()
    shown = "".join(capfd.readouterr()) + caplog.text
    assert find_leaks(shown) == []
    assert codes == [0, 0], shown
    assert section != "sweep" or "region" in Path("runs/s/sweep.csv").read_text()


@pytest.mark.slow
def test_wandb_does_not_get_the_command_line():
    Path("s.json").write_text(json.dumps(SCENARIO | {"metrics": {"sinks": SINKS[:1]}}))
    command = [sys.executable, "-m", "fedsim", "run", "s.json", "--out", "run", *list_options()]
    done = subprocess.run(command, capture_output=True, text=True, check=True, env=os.environ)
    assert [*Path("run").glob("wandb/*/*.wandb")]
    assert find_leaks(done.stdout + done.stderr) == []


@pytest.mark.parametrize(
    "text",
    [
        *[*SECRETS.values()][1:],
        f"password={MARK} host=db",
        f"password={MARK}",
        f"jdbc:sqlserver://db;user=me;password={MARK};",
        f"mssql+pyodbc:///?odbc_connect=UID%3Dme%3BPWD%3D{MARK}",
        f"host=db password = a;{MARK}",
        f"Server=db;User Id=me;Password=a {MARK};",
        f"Driver={{ODBC}};PWD={{a;b={MARK}}};UID=me",
        f"Endpoint=sb://bus.invalid/;SharedAccessKeyName=root;SharedAccessKey={MARK}=",
    ],
)
def test_a_connection_string_loses_only_its_secret(text):
    hidden = hide_address_password(text)
    assert is_address(text)
    assert MARK not in hidden
    assert hide_address_password(hidden) == hidden
    assert text.startswith(hidden.partition("***")[0])
    assert text.endswith(hidden.partition("***")[2])


@pytest.mark.parametrize(
    "text", ["lr=0.1 momentum=0.9", "max_tokens=5 pad=1", "a=1 client_key=hospital", "a=1 pad_token=x"]
)
def test_other_pairs_stay(text):
    assert hide_passwords(hide_address_password(text)) == text
