"""Repeat the tests of bits, of stored runs and of the first comparison with the code that other processors run.

MKL and PyTorch choose their code when they load, so each repetition is a pytest process of its own.
"""

import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from fedsim.clients.kernels.native.build import find_compiler
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from tests.engine.matrix import full_except

ROOT = Path(__file__).parents[2]
STORED_RUN = "tests/compat/test_stored_runs.py::test_what_a_release_stored_opens_predicts_and_continues"
STORED = ("0.1-stored-runs/exact", "0.4-stored-runs/stack", "0.5-stored-runs/one-example")
QUICK = [
    "tests/processors/test_studies.py",
    *(f"{STORED_RUN}[{case}]" for case in STORED),
    "tests/clients/test_streams.py",
    "tests/clients/test_heavy_ball.py",
    "tests/buffered/test_reproducibility.py::test_zero_delay_equals_synchronous_training",
    "tests/privacy/test_validity.py::test_worker_processes_equal_the_serial_engine[privacy1]",
    "-m",
    "not full",
]
WORDS = ("bit", "identical", "same_result", "serial", "alone", "separate", "joined", "uninterrupted", "stored_")
"""A test of bits or of stored runs has one of these in its name or its path."""
ALL = [
    "tests",
    "-k",
    f"({' or '.join(WORDS)} or zero_delay) and not (other_processors or another_build)",
    "-m",
    "not (ray or needs or gpu or faults)",
]
README = ["tests/processors/test_first_comparison.py", "-m", "full"]
LONG = [pytest.mark.full, pytest.mark.timeout(3600)]


def pretend_other_vendor(folder):
    """Answer MKL's question for the vendor from a preloaded library: Intel, or on an Intel processor, another one."""
    is_intel = set_reproducible_numerics()["mkl_cbwr"] != "AUTO"
    source = "".join(f"int mkl_serv_intel_cpu{end}(void) {{ return {int(not is_intel)}; }}" for end in ("", "_true"))
    widest = set_reproducible_numerics()["cpu_capability"]
    command = [*find_compiler(), "-shared", "-fPIC", "-xc", "-", "-o", folder / "vendor.so"]
    subprocess.run(command, input=source, text=True, check=True)
    return {"LD_PRELOAD": str(folder / "vendor.so")}, {"mkl_cbwr": "AUTO" if is_intel else widest}


def turn_vectors_off(folder):
    variables = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "FEDSIM_AVX512": "0"}
    return variables, {"cpu_capability": "DEFAULT"}


# Without the assertion, a repetition would also pass if the variables had no effect.
PROGRAM = """
import sys, pytest
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
machine = set_reproducible_numerics()
assert all(machine[key].startswith(value) for key, value in {expected!r}.items()), machine
sys.exit(pytest.main(["-q", "-n0", "-p", "no:cacheprovider", "--tb=short", *sys.argv[1:]]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "selection",
    [
        pytest.param(QUICK, id="quick"),
        pytest.param(ALL, id="all", marks=LONG),
        pytest.param(README, id="readme", marks=LONG),
    ],
)
@pytest.mark.parametrize("pretend", full_except([pretend_other_vendor, turn_vectors_off], 0))
def test_bits_and_stored_runs_hold(pretend, selection, tmp_path):
    has_avx2 = set_reproducible_numerics()["cpu_capability"] in ("AVX2", "AVX512")
    if pretend is pretend_other_vendor and not (has_avx2 and platform.system() == "Linux"):
        pytest.skip("MKL's paths by vendor need Linux and AVX2")
    variables, expected = pretend(tmp_path)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-c", PROGRAM.format(expected=expected), f"--basetemp={tmp_path / 'tests'}", *selection]
    done = subprocess.run(command, cwd=ROOT, env=inherited | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-10_000:] + done.stderr[-2000:]
