"""Find the packages, and add the native library and the commit. Everything else is declared in pyproject.toml."""

import runpy
from pathlib import Path

from setuptools import Distribution, find_packages, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

NATIVE = Path("clients", "kernels", "native")


def list_packages() -> list[str]:
    """Search each folder of `package-dir`. A source distribution lacks the links that lead to them from `fedsim`."""
    import tomllib  # Python 3.10 lacks it, and must get as far as the message that it is too old.

    folders = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["package-dir"]
    return sorted({*folders, *(f"{top}.{name}" for top, folder in folders.items() for name in find_packages(folder))})


def write_commit(root: str) -> None:
    """Store the commit under `root`, so that the results of an installed fedsim can name it."""
    versions = runpy.run_path("fedsim/system/versions.py")
    Path(root, versions["COMMIT_FILE"]).write_text(versions["read_commit"]())


class BuildModules(build_py):
    """Adds the commit to a wheel."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            write_commit(self.build_lib)


class SourceDistribution(sdist):
    """Adds the commit, because a wheel that is built from this archive cannot ask git."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        write_commit(base_dir)


class BuildLibrary(build_ext):
    """Compiles the library. If that fails, fedsim is installed without it, and trains with PyTorch."""

    def run(self) -> None:
        build = runpy.run_path(str(NATIVE / "build.py"))
        folder = NATIVE if self.editable_mode or self.inplace else Path(self.build_lib, "fedsim", NATIVE)
        folder.mkdir(parents=True, exist_ok=True)
        try:
            build["build_library"](folder)
        except build["BuildError"] as error:
            self.warn(f"fedsim will train more slowly, without its native library: {error}")


class PlatformWheel(bdist_wheel):
    """The library depends on the platform, but not on Python's version."""

    def get_tag(self) -> tuple[str, str, str]:
        return "py3", "none", super().get_tag()[2]


class BinaryDistribution(Distribution):
    """Makes setuptools run `BuildLibrary`, although there is no extension module."""

    def has_ext_modules(self) -> bool:
        return True


if reason := runpy.run_path("fedsim/supported.py")["unsupported_reason"]():
    raise SystemExit(reason)

setup(
    packages=list_packages(),
    distclass=BinaryDistribution,
    cmdclass={
        "build_ext": BuildLibrary,
        "build_py": BuildModules,
        "bdist_wheel": PlatformWheel,
        "sdist": SourceDistribution,
    },
)
