"""The library uses wide vectors only where they are present, wanted and correct. `test_builds.py` compares the bits."""

import platform
import shutil

import pytest

from fedsim.clients.kernels.native import build, library
from tests.native.test_builds import EMULATES_WIDE, has_avx512

pytestmark = pytest.mark.skipif(platform.machine() != "x86_64", reason="only x86-64 has wide vectors")


@pytest.fixture
def reopen(tmp_path, monkeypatch):
    """Load the library anew for each question, from a copy, because a process loads each file only once."""
    folder = shutil.copytree(build.FOLDER, tmp_path / "native")
    monkeypatch.setattr(build, "FOLDER", folder)
    monkeypatch.setattr(build, "SOURCES", folder / "c")
    monkeypatch.setattr(library, "_open", library._open.__wrapped__)
    monkeypatch.delenv("FEDSIM_AVX512", raising=False)


@pytest.mark.usefixtures("reopen")
def test_the_processor_and_the_variable_choose_the_vectors(monkeypatch, caplog):
    assert library.describe_vectors() == ("AVX-512" if has_avx512() else "AVX2")
    monkeypatch.setenv("FEDSIM_AVX512", "0")
    assert library.describe_vectors() == "AVX2"
    assert not caplog.records


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.usefixtures("reopen")
def test_a_wide_product_with_other_bits_is_not_used(monkeypatch, caplog):
    header = build.SOURCES / "vector_portable.h"
    fused, unfused = "fmaf(a.lane[i], b.lane[i], c.lane[i])", "a.lane[i] * b.lane[i] + c.lane[i]"
    header.write_text(header.read_text().replace(fused, unfused))
    command = [*build.find_compiler(), *build.FLAGS, *build.AVX2_FLAGS, EMULATES_WIDE, "-DFEDSIM_SMALL_CODE", "-O0"]
    build.compile_sources(command, build.FOLDER / build.name_library(build.hash_sources()), wide=())
    monkeypatch.setenv("FEDSIM_AVX512", "0")
    assert (library.describe_vectors(), caplog.records) == ("AVX2", [])
    monkeypatch.delenv("FEDSIM_AVX512")
    assert library.describe_vectors() == "AVX2"
    assert "FEDSIM_AVX512=0" in caplog.text


def test_the_summary_of_a_native_run_names_the_vectors(run):
    assert run(rounds=1).summary["machine"]["native_vectors"] == library.describe_vectors()
    assert "native_vectors" not in run("torch", rounds=1).summary["machine"]
