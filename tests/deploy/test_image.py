"""The container image: a quick replay of the Dockerfile, and a real build with buildah, which needs no engine."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest
from docker.utils.build import exclude_paths

from tests.deploy.images import ROOT, Images, run

QUICKSTART = ["run", "scenarios/quickstart.yaml", "--out", "runs/quickstart"]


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
        elif instruction == "COPY" and not arguments.startswith("--from="):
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


@pytest.mark.full
@pytest.mark.cluster
@pytest.mark.needs("buildah", "debootstrap")
@pytest.mark.timeout(3600)
def test_buildah_builds_the_image_and_the_quickstart_runs_in_it(images: Images, tmp_path: Path) -> None:
    container = images.buildah("from", "--pull-never", images.build_fedsim())
    try:
        inside = ["run", "--isolation=chroot", container, "--"]
        as_root = ["run", "--user=0", f"--volume={tmp_path}:/mnt", *inside[1:]]
        assert images.buildah(*inside, "id", "-u") == "10001"
        assert images.buildah(*inside, "stat", "--format=%u", "/home/fedsim/.cache") == "10001"
        # As under docker-compose.yml, only the volumes and /tmp are writable.
        images.buildah(*as_root, "chmod", "555", "/home/fedsim")
        images.buildah(*inside, "fedsim", *QUICKSTART)
        images.buildah(*as_root, "cp", "-r", "/home/fedsim/runs", "/mnt")
        assert_quickstart_learned(tmp_path / "runs")
        images.buildah(*inside, "pip", "check")
        assert images.buildah(*inside, "python", "-c", "import torch; print(torch.__version__)").endswith("+cpu")
    finally:
        images.buildah("rm", container)
