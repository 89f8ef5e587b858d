"""How the example's deploy.py ends, with stand-ins for Flower's programs. test_real_deployment.py has real ones."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.needs("ps")
SCRIPT = Path(__file__).parents[2] / "examples" / "flower_deployment" / "deploy.py"
LAUNCHER = """
import sys, deploy
deploy.Federation._serve = lambda self, *_: self.start(["sleep", "60"])
deploy.Federation.submit = lambda self, *_: self.start([sys.executable, "-uc", sys.argv[1]])
deploy.main()
"""
COMPLETED = '{"reason": null}'


def start(folder, program):
    shutil.copy(SCRIPT, folder)
    command = [sys.executable, "-c", LAUNCHER, program]
    return subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_leaves_no_process(number, tmp_path):
    program = "import subprocess; p = subprocess.Popen(['sleep', '60'], start_new_session=True); print(); p.wait()"
    with start(tmp_path, program) as script:
        assert script.stdout.readline()
        script.send_signal(number)
        # Any surviving process would keep the pipes open.
        assert "Traceback" not in script.communicate(timeout=30)[1]
    assert script.returncode == 1


@pytest.mark.parametrize(
    ("action", "code"), [("exists()", 1), ("unlink()", 1), (f"write_text({COMPLETED!r})", 0)], ids=["old", "no", "new"]
)
def test_only_a_new_summary_means_success(action, code, tmp_path):
    out = tmp_path / "runs" / "deployed"
    out.mkdir(parents=True)
    (out / "rounds.csv").write_text("round\n1\n2\n")
    (out / "summary.json").write_text(COMPLETED)
    os.utime(out / "summary.json", (0, 0))
    with start(tmp_path, f"import pathlib; pathlib.Path('runs/deployed/summary.json').{action}") as script:
        assert "Traceback" not in script.communicate(timeout=30)[1]
    assert script.returncode == code
