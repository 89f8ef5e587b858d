"""Freeze a release: record the files that it writes, for the tests in this folder.

    python -m tests.compat.freeze COMMIT RELEASE [stored | added | predictions]

This checks COMMIT out into a temporary folder, and runs `write_files.py` and `predictions.py` with that code. They
write `stored.tar.xz` and `stored-predictions.json.xz` in `releases/RELEASE`. Commit both files and never edit them.
`added` writes further runs of a release that is frozen already. Record their `predictions` with the latest release.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
RELEASES = HERE / "releases"


def list_releases() -> list[str]:
    """Return the frozen releases, the oldest first. As text, 0.10 would come before 0.2."""
    return sorted((path.name for path in RELEASES.iterdir()), key=lambda name: [*map(int, name.split("."))])


def check_out(commit: str, tree: Path, *, builds_library: bool = True) -> str:
    """Put the source of a commit into `tree`, make it look installed, and return its version."""
    archive = subprocess.run(["git", "archive", commit], cwd=HERE.parents[1], check=True, capture_output=True).stdout
    subprocess.run(["tar", "-xf", "-"], input=archive, cwd=tree, check=True)
    project = tomllib.loads((tree / "pyproject.toml").read_text())["project"]
    info = tree / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n")
    if builds_library and (build := tree / "clients/kernels/native/build.py").exists():
        # A library's name has the hash of its sources, so today's serves a release with the same C code.
        for library in (HERE.parents[1] / "clients/kernels/native").glob("*.so"):
            shutil.copy(library, build.parent)
        options = ["--if-stale"] if "--if-stale" in build.read_text() else []
        subprocess.run([sys.executable, "-P", build, *options], check=True)
    return str(project["version"])


def _anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if "__pycache__" in entry.name else entry.replace(uid=0, gid=0, uname="", gname="", deep=False)


def run_script(tree: Path, project: Path, script: str, *arguments: str | Path) -> None:
    environment = os.environ | {"PYTHONPATH": str(tree)}
    subprocess.run([sys.executable, "-P", HERE / script, *arguments], cwd=project, env=environment, check=True)


def write_archive(tree: Path, release: str, name: str) -> None:
    # Runs record this path. It is removed below, so that every test opens runs that were moved.
    project = Path(tempfile.gettempdir()) / f"fedsim-{release}" / "project"
    project.mkdir(parents=True)
    try:
        run_script(tree, project, "write_files.py", release, name)
        (RELEASES / release).mkdir(exist_ok=True)
        with tarfile.open(RELEASES / release / f"{name}.tar.xz", "w:xz") as archive:
            archive.add(project, "project", filter=_anonymous)
    finally:
        shutil.rmtree(project.parent)


def record_predictions(tree: Path) -> None:
    """Record what the models of each archive without such a record predict with the code in `tree`."""
    for archive in sorted(RELEASES.glob("*/*.tar.xz")):
        record = archive.with_name(archive.name.replace(".tar.xz", "-predictions.json.xz"))
        if not record.exists():
            with tempfile.TemporaryDirectory() as name:
                subprocess.run(["tar", "-xf", archive, "--no-same-owner"], cwd=name, check=True)
                run_script(tree, Path(name, "project"), "predictions.py", record)


def freeze(commit: str, release: str, what: str = "stored") -> None:
    with tempfile.TemporaryDirectory() as name:
        tree = Path(name)
        check_out(commit, tree)
        if what != "predictions":
            write_archive(tree, release, what)
        if what != "added":
            record_predictions(tree)


if __name__ == "__main__":
    freeze(*sys.argv[1:])
