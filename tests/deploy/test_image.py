"""The container image: a quick replay of the Dockerfile, and a real build with buildah, which needs no engine."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from docker.utils.build import exclude_paths

ROOT = Path(__file__).parents[2]
QUICKSTART = ["run", "scenarios/quickstart.yaml", "--out", "runs/quickstart"]


def run(*command: str | Path, cwd: Path | None = None, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


def assert_quickstart_learned(runs: Path) -> None:
    summary = json.loads((runs / "quickstart" / "summary.json").read_text())
    assert summary["status"] == "completed"
    assert summary["final"]["test_accuracy"] > 0.96


def copy_from_context(context: set[str], source: str, target: Path) -> None:
    """Copy a file or folder as COPY does: only the paths that .dockerignore lets into the build context."""
    assert source in context, f"COPY {source}: missing, or excluded by .dockerignore"
    for name in sorted(name for name in context if Path(name).is_relative_to(source)):
        copy = target / Path(name).relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_symlink() or not (ROOT / name).is_dir():
            shutil.copy(ROOT / name, copy, follow_symlinks=False)


def replay(image: Path) -> Path:
    """Replay the WORKDIR and COPY steps and the installation of fedsim under `image`; return the last WORKDIR."""
    context = exclude_paths(str(ROOT), (ROOT / ".dockerignore").read_text().split())
    workdir = image
    steps = (ROOT / "Dockerfile").read_text().replace("\\\n", " ")
    for instruction, arguments in re.findall(r"^(WORKDIR|COPY|RUN) (.+)$", steps, re.MULTILINE):
        if instruction == "WORKDIR":
            workdir = image / arguments.lstrip("/")
        elif instruction == "COPY":
            *sources, target = (word for word in arguments.split() if not word.startswith("--"))
            place = image / target.lstrip("/") if target.startswith("/") else workdir / target
            for source in sources:
                copy_from_context(context, source, place / Path(source).name if target.endswith("/") else place)
        elif installation := re.search(r'pip install [^&]*"\.\[\$EXTRAS\]"', arguments):
            # The dependencies come from the test environment, so the replay downloads nothing.
            offline = ["--no-deps", "--no-index", "--no-build-isolation", "--no-compile", "--target", image / "site"]
            words = shlex.split(installation[0].replace("$EXTRAS", "postgres"))
            run(sys.executable, "-m", *words, *offline, cwd=workdir)
    return workdir


@pytest.mark.slow
@pytest.mark.full
def test_the_files_that_the_dockerfile_copies_install_and_run_the_quickstart(tmp_path: Path) -> None:
    home = replay(tmp_path)
    site = tmp_path / "site"
    # -S skips .pth files, so an editable installation cannot supply a module that the image lacks.
    libraries = [path for path in sys.path if Path(path).name in ("site-packages", "dist-packages")]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(site), *libraries])}
    run(sys.executable, "-S", site / "bin" / "fedsim", *QUICKSTART, cwd=home, env=environment)
    assert_quickstart_learned(home / "runs")
    assert list(site.rglob("libfedsim-*.so"))
    installed = {path.name for path in (site / "fedsim" / "cards").glob("*.yaml")}
    assert installed == {path.name for path in (ROOT / "scenarios" / "cards").glob("*.yaml")}


def make_base(folder: Path) -> None:
    """Make a stand-in for python:3.11-slim-bookworm: Debian 12 with `python` and `pip` in /usr/local."""
    if not (folder / "usr" / "bin" / "python3").exists():
        run("debootstrap", "--variant=minbase", "--include=python3,python3-venv,ca-certificates", "bookworm", folder)
    if not (folder / "usr" / "local" / "bin" / "pip").exists():
        run("chroot", folder, "/usr/bin/python3", "-m", "venv", "/usr/local")
    # pip in the image trusts the certificates that this machine trusts.
    shutil.copy(
        ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt", folder / "etc" / "ca.crt"
    )
    (folder / "etc" / "pip.conf").write_text("[global]\ncert = /etc/ca.crt\ntimeout = 180\n")


def local_torch_index(folder: Path) -> list[str]:
    """Return build options that serve the CPU wheel of PyTorch from `folder`, or none if pip cannot find that wheel."""
    wanted = f"torch=={version('torch').partition('+')[0]}+cpu"
    download = [sys.executable, "-m", "pip", "download", "--no-deps", "--dest", folder / "torch", wanted]
    if subprocess.run(download, capture_output=True).returncode:
        return []
    (wheel,) = (folder / "torch").glob("*.whl")
    (folder / "torch" / "index.html").write_text(f'<!DOCTYPE html><a href="{wheel.name}">{wheel.name}</a>')
    return [f"--volume={folder}:/mnt:ro", "--build-arg=TORCH_CPU_INDEX=file:///mnt"]


@pytest.mark.full
@pytest.mark.cluster  # needs root
@pytest.mark.timeout(3600)
def test_buildah_builds_the_image_and_the_quickstart_runs_in_it(tmp_path: Path) -> None:
    assert shutil.which("buildah"), "install buildah and debootstrap (.ci/system does)"
    base = Path(os.environ.get("FEDSIM_TEST_BASE") or tmp_path / "base")  # set it to keep the base between runs
    make_base(base)
    buildah = ["buildah", f"--root={tmp_path}/storage", f"--runroot={tmp_path}/state", "--storage-driver=vfs"]
    try:
        container = run(*buildah, "from", "scratch").strip()
        run(*buildah, "add", container, base, "/")
        run(*buildah, "config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", container)
        run(*buildah, "commit", "--rm", container, "localhost/base")
        options = ["--isolation=chroot", "--pull-never", "--from=localhost/base", "--tag=localhost/fedsim"]
        run(*buildah, "build", *options, *local_torch_index(tmp_path / "wheels"), ROOT)

        container = run(*buildah, "from", "--pull-never", "localhost/fedsim").strip()
        inside = [*buildah, "run", "--isolation=chroot", container, "--"]
        home = Path(run(*buildah, "mount", container).strip()) / "home" / "fedsim"
        assert run(*inside, "id", "-u").strip() == "10001"
        assert (home / ".cache").stat().st_uid == 10001
        home.chmod(0o555)  # as under docker-compose.yml, only the volumes and /tmp are writable
        run(*inside, "fedsim", *QUICKSTART)
        assert_quickstart_learned(home / "runs")
        run(*inside, "pip", "check")
        assert run(*inside, "python", "-c", "import torch; print(torch.__version__)").strip().endswith("+cpu")
    finally:
        run(*buildah, "rm", "--all")
        run(*buildah, "rmi", "--all", "--force")
