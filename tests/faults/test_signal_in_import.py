"""A stop signal waits for the end of an import, because libraries abort on an exception there, or hide it."""

import signal
import subprocess
import sys
from importlib import import_module

import pytest

from fedsim.system.signals import _WAITING, Stopped, get_stop_signals

pytestmark = pytest.mark.faults

SIGNAL = "import signal; signal.raise_signal(signal.SIGINT)"

# Sends a signal when a package's native code first calls back into Python, which is where PyTorch would abort.
COMMAND = """
import signal, sys
from fedsim.__main__ import main

signum, package = int(sys.argv.pop(1)), sys.argv.pop(1)
native_callers = set()

def watch(frame, event, function):
    if event == "c_call" and function.__name__ in ("_c10d_init", "create_dynamic", "exec_dynamic"):
        native_callers.add(frame)
    elif event == "c_return":
        native_callers.discard(frame)
    elif event == "call" and frame.f_back in native_callers:
        sys.setprofile(None)
        signal.raise_signal(signum)

def start_watching(event, arguments):
    if event == "import" and arguments[0] == package:
        sys.setprofile(watch)

sys.addaudithook(start_watching)
sys.exit(main())
"""


@pytest.fixture
def write_modules(tmp_path, monkeypatch):
    names = []

    def write(**sources):
        for name, source in sources.items():
            (tmp_path / f"{name}.py").write_text(source)
            names.append(name)
        monkeypatch.syspath_prepend(tmp_path)

    yield write
    for name in names:
        sys.modules.pop(name, None)


def test_the_outermost_import_ends_first_and_cannot_hide_the_signal(write_modules):
    write_modules(
        inner=SIGNAL, outer="try:\n    import inner\nexcept BaseException:\n    inner = None\nis_whole = True"
    )
    with pytest.raises(Stopped), get_stop_signals().install_handlers():
        import_module("outer")
    assert sys.modules["outer"].is_whole
    assert sys.modules["outer"].inner is sys.modules["inner"]
    assert sys.getprofile() is None


def test_an_import_that_fails_does_not_lose_the_signal(write_modules):
    write_modules(optional=f"{SIGNAL}\nraise ImportError")
    with pytest.raises(Stopped), get_stop_signals().install_handlers():
        import_module("optional")


def test_a_write_that_imports_something_is_finished(write_modules):
    write_modules(writer=SIGNAL)
    signals = get_stop_signals()
    written = []
    with pytest.raises(Stopped), signals.install_handlers(), signals.defer_signals():
        written.append(import_module("writer"))
    assert written


def test_a_run_that_a_module_starts_during_its_import_stops_at_once(write_modules):
    write_modules(
        script="from fedsim.system.signals import get_stop_signals\n"
        f"with get_stop_signals().install_handlers():\n    {SIGNAL}"
    )
    with pytest.raises(Stopped):
        import_module("script")
    assert "script" not in sys.modules


def test_a_slow_import_is_reported(write_modules, monkeypatch, capsys):
    monkeypatch.setattr("fedsim.system.signals.IMPORT_PATIENCE_S", 0.01)
    write_modules(slow=f"{SIGNAL}\nimport fedsim.system.signals as s\ns.get_stop_signals()._reminder.join()")
    with pytest.raises(Stopped), get_stop_signals().install_handlers():
        import_module("slow")
    assert "Ctrl-C" in capsys.readouterr().err


def test_in_a_notebook_a_second_ctrl_c_ends_the_import_and_not_the_process(write_modules):
    write_modules(endless=f"{SIGNAL}\n{SIGNAL}\nraise AssertionError")
    with pytest.raises(Stopped), get_stop_signals().install_handlers():
        import_module("endless")
    assert "endless" not in sys.modules
    assert sys.getprofile() is None


def test_in_a_notebook_a_second_ctrl_c_waits_for_a_write(capsys):
    signals = get_stop_signals()
    written = []
    with pytest.raises(Stopped), signals.install_handlers(), signals.defer_signals():
        written += [signal.raise_signal(signal.SIGINT) for _ in range(2)]
    assert written
    assert capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "signum", "code", "line"),
    [("torch.distributed", signal.SIGINT, 130, "interrupted\n"), ("numpy", signal.SIGTERM, 143, "terminated\n")],
)
def test_a_signal_in_a_librarys_native_setup_ends_the_command_with_one_line(package, signum, code, line, tmp_path):
    (tmp_path / "run.yaml").write_text("name: short\nrounds: 1\ndata: {dataset: digits, clients: 2}\nmodel: mlp\n")
    command = [sys.executable, "-c", COMMAND, str(int(signum)), package, "run", "run.yaml"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    # A busy machine may take so long that fedsim says what it waits for.
    assert (ended.returncode, ended.stderr.removeprefix(f"{_WAITING}\n")) == (code, line)
