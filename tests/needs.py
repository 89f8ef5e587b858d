"""What a test may need besides Python, Git and a C compiler. It says so with `@pytest.mark.needs("root", "ip")`.

`python3 tests/needs.py packages [--not-full]` prints the Debian packages that are missing, and `paths` prints the
programs that are installed. Both run before anything is installed, so this file uses only the standard library.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from glob import glob
from importlib import import_module

# PATH is read once, because the tests put stand-ins for these programs in front of it.
FOLDERS = [*os.get_exec_path(), "/usr/sbin", "/sbin", *sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True)]
STAND_INS = "fedsim-stand-ins-"
LAST_RELEASE = "48444e84"
"""The commit of release 0.12. A shallow clone or a source distribution lacks it."""


@dataclass(frozen=True)
class Need:
    packages: str
    programs: str
    """Any one of them shows that the packages are installed."""
    variable: str = ""
    """An environment variable that names a substitute."""
    only_full: bool = False

    def list_paths(self) -> list[str]:
        folders = [folder for folder in FOLDERS if STAND_INS not in folder]
        found = (shutil.which(program, path=folder) for program in self.programs.split() for folder in folders)
        return [path for path in found if path]

    def find(self) -> str | None:
        return os.environ.get(self.variable) or next(iter(self.list_paths()), None)


NEEDS = {
    "chromium": Need("chromium", "chromium chromium-browser", "FEDSIM_TEST_CHROMIUM"),
    "docker-compose": Need("docker-compose", "docker-compose"),
    "g++": Need("g++", "g++", "CXX"),
    "ip": Need("iproute2", "ip"),
    "nginx": Need("nginx", "nginx"),
    "openssl": Need("openssl", "openssl"),
    "pdflatex": Need("texlive-latex-base texlive-latex-recommended", "pdflatex"),
    "pgbouncer": Need("pgbouncer", "pgbouncer"),
    "postgresql": Need("postgresql", "initdb pg_ctl", "FEDSIM_TEST_POSTGRES"),
    "ps": Need("procps", "ps"),
    "sqlite3": Need("sqlite3", "sqlite3"),
    "arm-gcc": Need("gcc-aarch64-linux-gnu libc6-dev-arm64-cross", "aarch64-linux-gnu-gcc", only_full=True),
    "bindfs": Need("bindfs fuse3", "bindfs", only_full=True),
    "buildah": Need("buildah", "buildah", only_full=True),
    "clang": Need("clang", "clang", only_full=True),
    "curl": Need("curl", "curl", only_full=True),
    "debootstrap": Need("debootstrap", "debootstrap", only_full=True),
    "dockerd": Need("docker.io iptables", "dockerd", only_full=True),
    "qemu": Need("qemu-user", "qemu-aarch64", only_full=True),
    "slurm": Need("slurmctld slurmd slurm-client munge", "slurmd", only_full=True),
}


def explain_missing(name: str) -> str | None:
    """Return what this machine lacks, or None if it meets the need."""
    if name == "root":
        return "root" if os.geteuid() else None
    if name == "torchscript":
        return None if hasattr(getattr(import_module("torch"), "jit", None), "script") else "a PyTorch with TorchScript"
    if name == "history":
        command = ["git", "-C", os.path.dirname(__file__), "cat-file", "-e", LAST_RELEASE]
        return "the repository's history" if subprocess.run(command, capture_output=True).returncode else None
    if name == "heart-disease":
        return None if os.environ.get("FEDSIM_TEST_HEART") else "UCI's heart disease files in $FEDSIM_TEST_HEART"
    if name == "linux":
        return None if hasattr(os, "memfd_create") and os.path.isdir("/proc/self") else "Linux"
    return None if NEEDS[name].find() else f"{name} (on Debian: {NEEDS[name].packages})"


if __name__ == "__main__":
    for need in NEEDS.values():
        if sys.argv[1] == "paths":
            sys.stdout.writelines(f"{path}\n" for path in need.list_paths())
        elif not need.find() and not (need.only_full and "--not-full" in sys.argv):
            sys.stdout.writelines(f"{package}\n" for package in need.packages.split())
