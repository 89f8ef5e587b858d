"""A token that no scenario file has stays out of a run's folder, and `resume` still gives it to the user's code."""

import json
import shutil
import stat
from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main
from fedsim.core import addresses
from fedsim.metrics.passwords import hide_nested_passwords
from fedsim.run_folder.archive import read_newest_run_archive, upload_run_files
from fedsim.run_folder.state import read_run_id
from fedsim.scenario.passwords import list_addresses_to_keep, list_missing_plugin_addresses
from fedsim.system.kept_passwords import locate_passwords
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder

pytestmark = pytest.mark.slow

SECRET = "m4de-up"
ADDRESS = f"store://lab/weights?token={SECRET}"
SCENARIO = """
name: toy
rounds: 2
data: {dataset: quadratic, centers: [[0.0], [1.0]]}
model: {name: point, init: [5.0]}
engine: {kind: serial}
checkpoint: {every: 1}
"""
PLUGIN = """
from dataclasses import dataclass
from fedsim.strategies.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    source: str = ""
    other: str = ""

    def __post_init__(self):
        assert "***" not in self.source

    def start(self, params, population):
        with open("used.txt", "w") as file:
            file.write(self.source)
        return super().start(params, population)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(addresses, "_given", {})
    Path("s.yaml").write_text(SCENARIO)
    Path("mine.py").write_text(PLUGIN)


def start(out="runs/a", address=ADDRESS):
    strategy = f'strategy={{name: ./mine.py:Mine, source: "{address}"}}'
    assert main(["run", "s.yaml", "--set", strategy, "--out", out, "--overwrite", "-q"]) == 0
    return locate_passwords(read_run_id(Path(out)))


def call(words):
    """Call a command as a new process would."""
    addresses._given.clear()
    Path("used.txt").unlink(missing_ok=True)
    return main(words.split())


def resume(rounds, folder="runs/a"):
    assert call(f"resume {folder} --rounds {rounds} -q") == 0
    return Path("used.txt").read_text()


def find_secret(folder="runs"):
    files = (path for path in Path(folder).rglob("*") if path.is_file())
    return sorted(path.name for path in files if SECRET.encode() in path.read_bytes())


def test_the_same_user_resumes_a_run_its_copy_and_its_branch():
    file = start()
    assert [stat.S_IMODE(path.stat().st_mode) for path in (file, file.parent)] == [0o600, 0o700]
    assert resume(3) == ADDRESS
    shutil.copytree("runs/a", "runs/copy")
    assert call("branch runs/a --set rounds=4 --out runs/branch -q") == 0
    assert resume(4, "runs/copy") == ADDRESS
    assert call("delete runs/a --folders --yes") == 0
    assert not file.exists()
    assert resume(5, "runs/copy") == resume(5, "runs/branch") == ADDRESS
    assert find_secret() == []
    assert call("delete runs/copy runs/branch --yes") == 0
    assert find_secret("state") == []


def test_overwrite_removes_the_token_unless_a_copy_needs_it():
    first = start()
    second = start()
    assert not first.exists()
    shutil.copytree("runs/a", "runs/backup")
    start()
    assert second.exists()


@pytest.mark.usefixtures("quick_studies")
def test_each_run_of_a_study_from_python_keeps_its_own_token():
    methods = [{"name": "./mine.py:Mine", "source": ADDRESS}]
    (entry,) = fedsim.compare("s.yaml", methods, seeds=1, parallel=1, out="runs/study").entries
    start(address=f"{ADDRESS}2")
    fedsim.resume(entry.outcome.folder, rounds=3)
    assert Path("used.txt").read_text() == ADDRESS
    assert find_secret() == []


def test_a_token_of_the_scenarios_file_and_that_of_a_database_are_not_copied():
    Path("s.yaml").write_text(SCENARIO + f'strategy: {{name: ./mine.py:Mine, source: "{ADDRESS}"}}')
    assert call("run s.yaml --out runs/a -q") == 0
    assert resume(3) == ADDRESS
    assert not Path("state").exists()
    settings = {"metrics": {"store": f"postgresql://me:{SECRET}@db/lab", "sinks": [{"kind": "mlflow", "url": ADDRESS}]}}
    assert list_addresses_to_keep(settings) == list_missing_plugin_addresses(hide_nested_passwords(settings)) == []


def test_elsewhere_resume_stops_before_training_and_says_how_to_pass_the_token(monkeypatch, capsys):
    start().unlink()
    before = Path("runs/a/summary.json").read_bytes()
    assert call("resume runs/a -q") == 0
    assert call("resume runs/a --rounds 3") == 2
    assert "environment variable" in capsys.readouterr().err
    assert not Path("used.txt").exists()
    assert Path("runs/a/summary.json").read_bytes() == before
    scenario = Path("runs/a/scenario.yaml")
    scenario.write_text(scenario.read_text().replace("rounds: 2", "rounds: 3"))
    assert call("resume runs/a") == 2
    monkeypatch.setenv("ANY_NAME", ADDRESS)
    assert resume(3) == ADDRESS
    assert find_secret() == find_secret("state") == []


@pytest.mark.parametrize("words", ["verify runs/a", "verify runs/a --replay-scalars", "branch runs/a --set rounds=3"])
def test_branch_and_verify_stop_for_a_missing_token(words, capsys):
    start().unlink()
    assert call(words) == 2
    assert f"fedsim {words.split()[0]} runs/a" in capsys.readouterr().err
    assert not Path("used.txt").exists()


def test_a_branch_takes_a_missing_token_from_python():
    start().unlink()
    addresses._given.clear()
    Path("used.txt").unlink()
    fedsim.branch("runs/a", rounds=3, strategy__source=ADDRESS)
    assert Path("used.txt").read_text() == ADDRESS


def test_two_tokens_of_one_address_get_a_warning_and_stay_in_a_folder_of_0_10(tmp_path, caplog):
    strategy = f'strategy={{name: ./mine.py:Mine, source: "{ADDRESS}", other: "{ADDRESS}-second"}}'
    assert main(["run", "s.yaml", "--set", strategy, "--out", "runs/a"]) == 0
    assert "differ only" in caplog.text
    assert SECRET not in caplog.text
    shutil.rmtree("state")
    for file in (Path("runs/a/scenario.yaml"), Path("runs/a/.run.json")):
        text = file.read_text().replace("token=***", f"token={SECRET}", 1)
        file.write_text(text.replace("token=***", f"token={SECRET}-second"))
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 9, "first_format": 9}))
    assert resume(3) == resume(4) == ADDRESS
    assert f"{SECRET}-second" in Path("runs/a/scenario.yaml").read_text()
    checkpoint = RemoteCheckpointFolder(f"memory://{tmp_path.name}/run/round-00000001")
    upload_run_files(checkpoint, Path("runs/a"), [])
    _, files = read_newest_run_archive(checkpoint.parent, [checkpoint])
    assert b"-second" not in b"".join(files.values())


def test_a_folder_without_a_run_gets_no_advice_to_overwrite(capsys):
    Path("mine").mkdir()
    Path("mine/error.log").write_text("mine")
    assert call("run s.yaml --out mine") == 2
    assert "add --overwrite" not in capsys.readouterr().err


def test_a_variable_renews_a_kept_token(monkeypatch):
    start()
    monkeypatch.setenv("ANY_NAME", f"{ADDRESS}2")
    assert resume(3) == f"{ADDRESS}2"


def test_a_run_goes_on_if_its_token_cannot_be_kept(caplog):
    Path("state").write_text("a file")
    start()
    assert "environment variable" in caplog.text
    assert SECRET not in caplog.text


def test_a_folder_of_0_10_keeps_its_token_and_gives_it_to_no_new_file(tmp_path):
    start().unlink()
    for file in (Path("runs/a/scenario.yaml"), Path("runs/a/.run.json")):
        file.write_text(file.read_text().replace("token=***", f"token={SECRET}"))
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 9, "first_format": 9}))
    assert resume(3) == resume(4) == ADDRESS
    assert not find_secret("state")
    assert call("branch runs/a --set rounds=5 --out runs/branch -q") == 0
    assert resume(6, "runs/branch") == ADDRESS
    assert find_secret() == find_secret("runs/a") == [".run.json", "scenario.yaml"]
    checkpoint = RemoteCheckpointFolder(f"memory://{tmp_path.name}/run/round-00000001")
    upload_run_files(checkpoint, Path("runs/a"), [])
    _, files = read_newest_run_archive(checkpoint.parent, [checkpoint])
    assert b"token=***" in files["scenario.yaml"]
    assert SECRET.encode() not in b"".join(files.values())
