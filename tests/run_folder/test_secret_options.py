"""An option whose name marks a secret is in no file that fedsim writes, and still reaches the user's code."""

import json
import stat
from pathlib import Path

import pytest
from flwr.app import ConfigRecord

import fedsim
from fedsim.cli import main
from fedsim.core import addresses
from fedsim.core.secret_options import is_secret
from fedsim.metrics.sinks.tracker_helpers import flatten_settings
from fedsim.scenario.passwords import list_addresses_to_keep
from fedsim.store.run_folders import read_run_record
from fedsim.system.kept_passwords import forget_addresses, keep_addresses, locate_passwords
from tests.engine import apps
from tests.flower.superlink import SuperLink, deploy

pytestmark = pytest.mark.slow

SECRET = "m4de-up"
NAMES = ("api_key", "token", "password", "client_secret", "hf_token")
OPTIONS = {name: f"{SECRET} {name}: it's long" for name in NAMES}
PLUGINS = f"""
from dataclasses import dataclass
import numpy as np
from fedsim.strategies.fedavg import FedAvg

def load(api_key: str, token: str, password: str, client_secret: str, hf_token: str, pad_token: str = "x"):
    assert [value.split()[1] for value in (api_key, token, password, client_secret, hf_token)] == [
        name + ":" for name in {NAMES}
    ]
    x = np.random.default_rng(0).normal(size=(40, 3)).astype("float32")
    return x, (x[:, 0] > 0).astype(int)

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    api_key: str = ""
    fails: bool = False

    def start(self, params, population):
        assert self.api_key.endswith("-of-the-rule")
        if self.fails:
            raise ValueError("the service rejects " + self.api_key)
        return super().start(params, population)
"""
DATA = {"dataset": "./mine.py:load", "clients": 2, "pad_token": "padding-word"}
RULE = {"name": "./mine.py:Mine", "api_key": f"{SECRET}-of-the-rule"}
SCENARIO = {
    "name": "toy",
    "rounds": 2,
    "data": DATA,
    "model": "linear",
    "engine": {"kind": "serial", "nodes": 1},
    "checkpoint": {"every": 1},
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(addresses, "_given", {})
    Path("s.yaml").write_text(json.dumps(SCENARIO))
    Path("mine.py").write_text(PLUGINS)


def call(*words):
    """Call a command as a new process would."""
    addresses._given.clear()
    return main([*words])


def start(*more):
    settings = [f"data.{name}={json.dumps(value)}" for name, value in OPTIONS.items()]
    settings += [f"strategy={json.dumps(RULE)}", *more]
    return call("run", "s.yaml", "--out", "runs/a", "-q", *(f"--set={text}" for text in settings))


def find_secret():
    paths = [*Path("runs").rglob("*")]
    assert paths
    return [path for path in paths if SECRET.encode() in bytes(path) + (path.read_bytes() if path.is_file() else b"")]


@pytest.mark.parametrize("name", [*NAMES, "apiKey", "AWS_SECRET_ACCESS_KEY", "access-token", "Authorization"])
def test_usual_names_mark_a_secret(name):
    assert is_secret(name, "abc")


@pytest.mark.parametrize("name", ["max_tokens", "pad_token", "eos_token", "token_env", "key", "sort_key", "tokenizer"])
def test_other_names_do_not(name):
    assert not is_secret(name, "abc")


def test_a_plugins_mappings_and_numbers_count_but_not_the_names_of_columns():
    plugin = {"name": "./a.py:Net", "headers": {"Authorization": "Bearer a"}, "password": 1234, "token": 5}
    assert len(list_addresses_to_keep({"model": plugin, "data": {"dataset": "table", "types": {"token": "text"}}})) == 2


def test_no_file_or_tracker_has_a_secret_and_each_command_passes_it_on():
    assert start("metrics.sinks=[tensorboard]") == 0
    assert call("resume", "runs/a", "--rounds", "3", "-q") == 0
    assert call("branch", "runs/a", "--set", "rounds=4", "--out", "runs/b", "-q") == 0
    assert call("run", "runs/a/scenario.yaml", "--out", "runs/c", "-q") == 0
    assert call("resume", "runs/c", "--rounds", "4", "-q") == 0
    assert call("report", "runs/a", "--out", "runs/report.html") == 0
    assert find_secret() == []
    # These are the parameters of MLflow and W&B.
    tracked = flatten_settings(read_run_record("runs/a").started)
    assert [tracked[f"data.{name}"] for name in NAMES] == ["***"] * 5
    assert tracked["data.pad_token"] == "padding-word"


def test_on_another_machine_a_mask_is_refused_until_the_secret_is_given(monkeypatch, capsys):
    Path("s.yaml").write_text(json.dumps(SCENARIO | {"data": {"dataset": "synthetic", "clients": 2}}))
    assert call("run", "s.yaml", "--out", "runs/a", "-q", "--set", f"strategy={json.dumps(RULE)}") == 0
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("elsewhere").absolute()))
    assert call("resume", "runs/a", "--rounds", "3", "-q") == 2
    assert "FEDSIM_SECRET_API_KEY" in capsys.readouterr().err
    again = "run", "runs/a/scenario.yaml", "--out", "runs/b", "-q"
    assert call(*again) == 2
    assert "strategy.api_key" in capsys.readouterr().err
    assert call(*again, "--set", f"strategy.api_key={RULE['api_key']}") == 0
    monkeypatch.setenv("FEDSIM_SECRET_API_KEY", RULE["api_key"])
    assert call("resume", "runs/a", "--rounds", "3", "-q") == 0


def test_an_error_that_quotes_a_secret_is_masked(capsys):
    assert start("strategy.fails=true") != 0
    assert "rejects ***" in capsys.readouterr().err
    assert find_secret() == []


@pytest.mark.usefixtures("quick_studies")
def test_no_file_of_a_study_has_a_secret():
    scenario = SCENARIO | {"data": DATA | OPTIONS}
    tuned = {"compare": ["fedavg", RULE], "tune": {"grid": {"client.lr": [0.1]}}}
    Path("s.yaml").write_text(json.dumps(scenario | tuned))
    for is_repeated in (False, True):
        addresses._given.clear()
        study = fedsim.compare("s.yaml", seeds=1, out="runs/study", parallel=1)
        assert [entry.outcome.was_reused for entry in study.entries] == [is_repeated] * 2
    assert call("resume", str(study.entries[1].outcome.folder), "--rounds", "3", "-q") == 0
    other = {"strategy": RULE, "sweep": {"strategy.api_key": [f"{SECRET}-{k}-of-the-rule" for k in "ab"]}}
    fedsim.sweep(scenario | other, out="runs/sweep", parallel=1)
    assert find_secret() == []


@pytest.mark.usefixtures("quick_studies")
def test_a_secret_on_an_axis_names_no_setting():
    scenario = SCENARIO | {"data": DATA | OPTIONS}
    across = {"data.token": [f"{SECRET}-{k} token: it's long" for k in "ab"]}
    study = fedsim.compare(scenario, ["fedavg"], 1, across=across, out="runs/study", parallel=1)
    assert [entry.outcome.status for entry in study.entries] == ["completed"] * 2
    assert SECRET not in str(study)
    assert find_secret() == []


def test_a_deployment_neither_stores_nor_logs_a_secret_and_continues(monkeypatch, caplog):
    monkeypatch.setattr("fedsim.flower.rounds.CONNECTION_WAIT_S", 0.0)
    # An earlier test may have changed the level of this logger.
    caplog.set_level("INFO", "flwr")
    start = {"train_config": ConfigRecord({"hf-token": SECRET})}
    for rounds in (1, 2):
        deploy(SuperLink({500: 0}), RULE["name"], rounds, api_key=RULE["api_key"], out="runs/a", start=start)
    assert find_secret() == []
    assert "api_key='***'" in caplog.text


def test_a_flower_apps_option_is_masked_and_reaches_the_app():
    body = f"@server.main()\ndef main(grid, context):\n    assert context.run_config['hf-token'] == '{SECRET}'\n"
    app = apps.write(Path("app").absolute(), body)
    with (app / "pyproject.toml").open("a") as file:
        file.write(f'hf-token = "{SECRET}"\n')
    assert call("flower-app", str(app), "--nodes", "1", "--hosts", "0", "--out", "runs/a") == 0
    assert find_secret() == []


def test_a_report_masks_what_an_earlier_run_has_stored():
    text = f'data:\n  api_key: "{SECRET}\n    {SECRET}"\n  clients: 2\n  token: null\n'
    assert addresses.hide_passwords(text) == "data:\n  api_key: '***'\n  clients: 2\n  token: null\n"


def test_new_state_folders_are_private():
    keep_addresses("a", [f"store://lab?token={SECRET}"])
    assert [stat.S_IMODE(folder.stat().st_mode) for folder in locate_passwords("a").parents[:3]] == [0o700] * 3


def test_without_a_home_nothing_is_kept(monkeypatch, caplog):
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr("os.path.expanduser", str)
    keep_addresses("a", [f"store://lab?token={SECRET}"])
    assert "XDG_STATE_HOME" in caplog.text
    assert not Path("~").exists()


def test_a_file_that_cannot_be_removed_stops_no_command(caplog):
    # Root may remove a file in a read-only folder, but cannot unlink a folder.
    locate_passwords("a").mkdir(parents=True)
    forget_addresses("a")
    assert "cannot be removed" in caplog.text


@pytest.mark.parametrize("source", ["kept", "file", "variable"])
def test_a_client_key_that_release_0_13_masked_is_found_again(source, monkeypatch):
    Path("keyed.py").write_text(
        "import numpy as np\ndef load(client_key: str):\n    assert client_key == 'hospital'\n"
        "    return np.eye(20, dtype='float32'), np.arange(20) % 2"
    )
    data = {"dataset": "./keyed.py:load", "clients": 2, "client_key": "hospital"}
    Path("s.json").write_text(json.dumps(SCENARIO | {"data": data}))
    run = fedsim.run("s.json", out="run")
    record = json.loads(Path("run/.run.json").read_text()) | {"format": 12, "first_format": 12}
    record["scenario"]["data"]["client_key"] = "***"
    if source == "file":
        record["scenario_file"] = str(Path("s.json").absolute())
    elif source == "kept":
        keep_addresses(run.summary["run"], ["option://keyed.py%3Aload/client_key?secret=%22hospital%22"])
    else:
        monkeypatch.setenv("FEDSIM_SECRET_CLIENT_KEY", "hospital")
    Path("run/.run.json").write_text(json.dumps(record))
    text = Path("run/scenario.yaml").read_text()
    Path("run/scenario.yaml").write_text(text.replace("hospital", "'***'").replace("format: 13", "format: 12"))
    assert fedsim.resume("run", rounds=3).summary["rounds"] == 3
