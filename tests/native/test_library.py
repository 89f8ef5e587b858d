"""A library that is missing, stale or damaged is never used."""

import shutil

import pytest

from fedsim.clients.kernels.native import build, library


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A copy of the sources and the library, in which fedsim looks for them."""
    folder = shutil.copytree(build.FOLDER, tmp_path / "native")
    monkeypatch.setattr(build, "FOLDER", folder)
    monkeypatch.setattr(build, "SOURCES", folder / "c")
    monkeypatch.setattr(library, "_open", library._open.__wrapped__)
    return folder


def test_a_changed_source_makes_the_build_stale(checkout):
    assert library.describe_library() == library.VERSION
    with (checkout / "c" / "sgd.h").open("a") as file:
        file.write("\n")
    assert library.describe_library() is None
    assert "stale" in library.find_library_problem()


@pytest.mark.parametrize("damage", [lambda path: path.unlink(), lambda path: path.write_text("text")])
def test_a_missing_or_damaged_library_names_the_remedy(checkout, damage):
    damage(checkout / build.name_library(build.hash_sources()))
    assert library.BUILD_COMMAND in library.find_library_problem()


@pytest.mark.parametrize("compiler", ["false", "no-such-compiler"])
def test_a_failed_build_keeps_the_library(checkout, compiler, monkeypatch):
    before = sorted(checkout.iterdir())
    monkeypatch.setenv("CC", compiler)
    with pytest.raises(build.BuildError, match=compiler):
        build.build_library(checkout)
    assert sorted(checkout.iterdir()) == before
