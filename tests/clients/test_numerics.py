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
from threadpoolctl import threadpool_info, threadpool_limits

from fedsim.clients import mkl
from fedsim.clients.kernels.data_loading import PerClientScratchMatrix, copy_to_tensor
from fedsim.clients.reproducible_numerics import set_reproducible_numerics

CPU = torch.device("cpu")


def test_numerics_use_one_thread_and_one_mkl_branch() -> None:
    found = set_reproducible_numerics()
    assert torch.get_num_threads() == found["threads"] == 1
    assert found.get("mkl_cbwr") == mkl.fix_branch() != mkl.OFF
    assert ("mkl_cbwr" in found) == torch.backends.mkl.is_available()
    assert found["torch"] == torch.__version__
    assert found["device"] == "cpu"


@pytest.mark.slow
@pytest.mark.skipif(not torch.backends.mkl.is_available(), reason="a torch without MKL has no branches")
@pytest.mark.parametrize(
    ("lines", "is_reproducible"),
    [
        pytest.param("import torch, fedsim; torch.ones(64, 64) @ torch.ones(64, 64)", True, marks=pytest.mark.full),
        ("import torch; torch.ones(64, 64) @ torch.ones(64, 64); import fedsim", False),
    ],
)
def test_using_mkl_before_importing_fedsim_gives_a_warning(lines: str, is_reproducible: bool) -> None:
    report = "print(set_reproducible_numerics()['mkl_cbwr'], set_reproducible_numerics()['mkl_cbwr'])"
    code = f"{lines}\nfrom fedsim.clients.reproducible_numerics import set_reproducible_numerics\n{report}"
    environment = {name: value for name, value in os.environ.items() if name != "MKL_CBWR"}
    ran = subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True, text=True)
    assert (ran.stdout != "off off\n") == is_reproducible
    assert ran.stderr.count("`import fedsim`") == (0 if is_reproducible else 1)


@pytest.mark.slow
@pytest.mark.parametrize("given", [None, pytest.param("1", marks=pytest.mark.full)])
def test_flower_telemetry_is_off_unless_the_user_enables_it(given: str | None) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "FLWR_TELEMETRY_ENABLED"}
    environment |= {} if given is None else {"FLWR_TELEMETRY_ENABLED": given}
    code = "import fedsim, flwr.supercore.telemetry as t; print(t.FLWR_TELEMETRY_ENABLED)"
    ran = subprocess.run([sys.executable, "-c", code], env=environment, check=True, capture_output=True, text=True)
    assert ran.stdout == f"{given or 0}\n"


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc gives freed arrays back at once")
def test_freed_memory_is_reused_by_the_next_step() -> None:
    set_reproducible_numerics()

    def pages_made() -> int:
        before = getrusage(RUSAGE_SELF).ru_minflt
        torch.ones(12_000_000)  # 48 MB, 11,719 pages of 4 KiB
        return getrusage(RUSAGE_SELF).ru_minflt - before

    assert min(pages_made() for _ in range(10)) < 1000  # The first few allocations find no free block yet.


def test_a_long_product_does_not_depend_on_the_number_of_blas_threads() -> None:
    generator, products = np.random.default_rng(1), set()
    vector, matrix = generator.random(40), generator.random((40, 200_001))
    for threads in (1, 2, 3):
        with threadpool_limits(threads, user_api="blas"):
            set_reproducible_numerics()
            assert {pool["num_threads"] for pool in threadpool_info() if pool["user_api"] == "blas"} == {1}
            products.add((vector @ matrix).tobytes())
    assert len(products) == 1


def test_copy_to_tensor_returns_an_aligned_copy() -> None:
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


def test_a_reusable_matrix_is_reused_and_grows() -> None:
    buffer = PerClientScratchMatrix(3, CPU)
    first = buffer.get_rows(4)
    assert buffer.get_rows(2).data_ptr() == first.data_ptr()
    assert buffer.get_rows(6).shape == (6, 3)
