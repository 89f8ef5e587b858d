"""The numerical settings that make results bitwise reproducible."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from resource import RUSAGE_SELF, getrusage

import numpy as np
import pytest
import torch

from fedsim.clients.kernels.feed import ReusableMatrix, copy_to_tensor
from fedsim.clients.numerics import pin_numerics

CPU = torch.device("cpu")


def test_pinning_holds_one_thread_and_one_branch_and_says_what_the_machine_is() -> None:
    found = pin_numerics()
    assert torch.get_num_threads() == found["threads"] == 1
    assert os.environ["MKL_CBWR"] in ("AVX2", "COMPATIBLE")
    assert found["mkl_cbwr"] in (
        os.environ["MKL_CBWR"],
        "AUTO",
    )  # AUTO: MKL has the branch for Intel's processors alone
    assert found["torch"] == torch.__version__
    assert found["device"] == "cpu"


@pytest.mark.slow
@pytest.mark.skipif(not torch.backends.mkl.is_available(), reason="a torch without MKL has no branches")
@pytest.mark.parametrize(
    ("lines", "held"),
    [
        ("import torch, fedsim; torch.ones(64, 64) @ torch.ones(64, 64)", True),
        ("import torch; torch.ones(64, 64) @ torch.ones(64, 64); import fedsim", False),
    ],
)
def test_a_product_before_a_run_moves_no_result_where_fedsim_was_imported_and_else_is_reported(
    lines: str, held: bool
) -> None:
    report = "print(pin_numerics()['mkl_cbwr'], pin_numerics()['mkl_cbwr'])"
    code = f"{lines}\nfrom fedsim.clients.numerics import pin_numerics\n{report}"
    environment = {name: value for name, value in os.environ.items() if name != "MKL_CBWR"}
    ran = subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True, text=True)
    assert (ran.stdout != "off off\n") == held
    assert ran.stderr.count("`import fedsim`") == (0 if held else 1)


@pytest.mark.slow
@pytest.mark.parametrize("given", [None, pytest.param("1", marks=pytest.mark.full)])
def test_flower_sends_nothing_home_unless_the_user_has_it_so(given: str | None) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "FLWR_TELEMETRY_ENABLED"}
    environment |= {} if given is None else {"FLWR_TELEMETRY_ENABLED": given}
    code = "import fedsim.engine.run.run, flwr.supercore.telemetry as t; print(t.FLWR_TELEMETRY_ENABLED)"
    ran = subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True, text=True)
    assert ran.stdout == f"{given or 0}\n"


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc gives freed arrays back at once")
def test_memory_that_a_step_frees_is_there_for_the_next() -> None:
    pin_numerics()

    def pages_made() -> int:
        before = getrusage(RUSAGE_SELF).ru_minflt
        torch.ones(12_000_000)  # 48 MB, 11,719 pages of 4 KiB
        return getrusage(RUSAGE_SELF).ru_minflt - before

    assert min(pages_made() for _ in range(10)) < 1000  # the first few still find no place that is large enough


@pytest.mark.slow
def test_the_number_of_cores_moves_no_result_of_a_long_product() -> None:
    code = """
import hashlib, numpy as np
from fedsim.clients.numerics import pin_numerics
pin_numerics()
draw = np.random.default_rng(1)
print(hashlib.sha256((draw.random(40) @ draw.random((40, 200_001))).tobytes()).hexdigest())
"""
    found = set()
    for threads in ("1", "2", "3"):
        environment = os.environ | {"OPENBLAS_NUM_THREADS": threads}
        found.add(subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True).stdout)
    assert len(found) == 1


def test_a_fresh_copy_is_aligned_and_its_own() -> None:
    for offset in range(0, 64, 4):
        memory = np.arange(4000, dtype=np.uint8)
        array = memory[offset : offset + 1200].view(np.float32)
        array.setflags(write=offset % 8 == 0)
        copy = copy_to_tensor(array, CPU)
        assert copy.data_ptr() % 64 == 0
        assert copy.numpy().tobytes() == array.tobytes()
        copy.zero_()
        assert memory[offset + 1] == (offset + 1) % 256


def test_a_strided_array_is_copied_in_its_logical_order() -> None:
    array = np.arange(12, dtype=np.int64).reshape(3, 4).T[::-1]
    assert copy_to_tensor(array, CPU).tolist() == array.tolist()


def test_a_buffer_is_kept_and_grows() -> None:
    buffer = ReusableMatrix(3, CPU)
    first = buffer.get_rows(4)
    assert buffer.get_rows(2).data_ptr() == first.data_ptr()
    assert buffer.get_rows(6).shape == (6, 3)
