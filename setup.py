"""Build the native library along with the package. Everything else is declared in pyproject.toml."""

import runpy
from pathlib import Path

from setuptools import Distribution, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

NATIVE = Path("clients", "kernels", "native")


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


setup(distclass=BinaryDistribution, cmdclass={"build_ext": BuildLibrary, "bdist_wheel": PlatformWheel})
