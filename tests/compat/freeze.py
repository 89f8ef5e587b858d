"""Freeze a release: record its public surface and the files it writes, for the tests in this folder.

    python -m tests.compat.freeze COMMIT [RELEASE]

This checks COMMIT out into a temporary folder, runs `surface.py` and `write_files.py` with that code, and writes
`releases/VERSION/surface.json` and `releases/VERSION/stored.tar.xz`. Commit both files and never edit them.
RELEASE, such as 0.3, is needed if the commit states another version.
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
        subprocess.run([sys.executable, "-P", build], check=True)
    return str(project["version"])


def _anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if "__pycache__" in entry.name else entry.replace(uid=0, gid=0, uname="", gname="", deep=False)


def freeze(commit: str, release: str | None = None) -> Path:
    """Write the files of a release and return their folder."""
    with tempfile.TemporaryDirectory() as name:
        tree = Path(name)
        version = check_out(commit, tree)
        release = release or ".".join(version.split(".")[:2])
        out = RELEASES / release
        out.mkdir(exist_ok=True)
        # Runs record this path. It is removed below, so that every test opens runs that were moved.
        project = Path(tempfile.gettempdir()) / f"fedsim-{release}" / "project"
        project.mkdir(parents=True)
        try:
            environment = os.environ | {"PYTHONPATH": str(tree)}
            for script, *arguments in (("surface.py", tree, out / "surface.json"), ("write_files.py", release)):
                subprocess.run(
                    [sys.executable, "-P", HERE / script, *arguments], cwd=project, env=environment, check=True
                )
            with tarfile.open(out / "stored.tar.xz", "w:xz") as archive:
                archive.add(project, "project", filter=_anonymous)
        finally:
            shutil.rmtree(project.parent)
    return out


if __name__ == "__main__":
    freeze(*sys.argv[1:])
