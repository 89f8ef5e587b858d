"""`ray job stop` leaves a run the time to save, if the job was submitted as the guide says."""

import asyncio
import json
import re
import sys
from pathlib import Path

import pytest

from fedsim.backends.ray import session
from fedsim.study.execution.run_execution import SHUTDOWN_TIMEOUT_S
from tests.cluster.test_recipes import recipe

SLOW_DISK = """
import time
from pathlib import Path
from fedsim.engine.run.run import execute_run
from fedsim.scenario import from_dict

def on_phase(phase, round):
    if round == 3:
        Path("training").touch()
    time.sleep(5 if phase == "checkpoint.nodes" else 0.05)

scenario = {"name": "job", "rounds": 10**5, "data": {"dataset": "digits", "clients": 4}, "model": {"name": "linear"}}
engine = {"kind": "ray", "address": "auto", "hosts": 1}
execute_run(from_dict(scenario | {"strategy": {"name": "fedvarp"}, "engine": engine}), out="run", on_phase=on_phase)
"""


def find_runtime_env(text):
    return json.loads(re.search(r"--runtime-env-json '(.*?)'", text)[1])


def submit_and_stop(lab, folder, runtime_env):
    """Call the job server's manager directly, because the server needs further packages."""
    from ray._raylet import GcsClient
    from ray.dashboard.modules.job.job_manager import JobManager

    async def manage():
        manager = JobManager(GcsClient(lab.address), str(folder))
        job = await manager.submit_job(
            entrypoint=f"cd {folder}; {sys.executable} job.py 2> errors",
            runtime_env=runtime_env,
            # The machines share Ray's folder, so a driver on a worker would attach to the head's raylet.
            entrypoint_resources={"node:__internal_head__": 0.01},
        )
        while not (await manager.get_job_status(job)).is_terminal():
            if (folder / "training").exists():
                manager.stop_job(job)
            await asyncio.sleep(0.5)
        return str(await manager.get_job_status(job))

    with lab.connect():
        return asyncio.run(manage())


@pytest.mark.cluster
@pytest.mark.ray
@pytest.mark.full
@pytest.mark.needs("g++")
@pytest.mark.parametrize("follows_guide", [True, False])
def test_a_stopped_job_saves_or_was_warned(lab, tmp_path, follows_guide):
    (tmp_path / "job.py").write_text(SLOW_DISK)
    runtime_env = find_runtime_env(recipe("ray job submit")) if follows_guide else {}
    status = lab.call(submit_and_stop, lab, tmp_path, runtime_env)
    errors = (tmp_path / "errors").read_text()
    assert status == "STOPPED", errors
    assert any(tmp_path.glob("run/checkpoints/round-*/node-0.rows.npy")) == follows_guide
    assert (session.JOB_STOP_VARIABLE in errors) != follows_guide


def test_the_warning_the_guide_and_the_image_leave_a_study_its_time(monkeypatch, caplog):
    monkeypatch.setenv(session.JOB_CONFIG_VARIABLE, "{}")
    monkeypatch.delenv(session.JOB_STOP_VARIABLE, raising=False)
    session._warn_if_job_cannot_save.__wrapped__()
    advice = find_runtime_env(caplog.text)
    assert advice == find_runtime_env(recipe("ray job submit"))
    seconds = int(advice["env_vars"][session.JOB_STOP_VARIABLE])
    assert seconds > SHUTDOWN_TIMEOUT_S
    assert f"{session.JOB_STOP_VARIABLE}={seconds}" in (Path(__file__).parents[2] / "Dockerfile").read_text()
