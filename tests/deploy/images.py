"""Build the images of the Compose file with buildah, on stand-ins for the base images, without a registry."""

from __future__ import annotations

import re
import shutil
import ssl
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import yaml
from filelock import FileLock

ROOT = Path(__file__).parents[2]
STAND_INS = Path(__file__).with_name("stand_ins")


def run(*command: str | Path, cwd: Path | None = None, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


class Images:
    """The images in `folder`. A later build there reuses the layers whose inputs have not changed."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self._lock = FileLock(folder / "lock")

    def buildah(self, *words: str | Path) -> str:
        storage = [f"--root={self.folder}/storage", f"--runroot={self.folder}/state", "--storage-driver=overlay"]
        # A build can leave layers mounted. pytest would then fail to delete the folder, at the end of a later run.
        printed = run("unshare", "--mount", "buildah", *storage, *words)
        assert f" {self.folder}/" not in Path("/proc/mounts").read_text()
        return printed.strip()

    def build_fedsim(self) -> str:
        """Build the Dockerfile, and return the image's name."""
        (base,) = re.findall(r"^FROM (python:\S+)", (ROOT / "Dockerfile").read_text(), re.MULTILINE)
        with self._lock:
            self._build_stand_in("python", f"docker.io/library/{base}")
            return self._build("docker.io/library/fedsim:cpu", *self._serve_torch(), ROOT)

    def build_all(self) -> list[str]:
        """Build every image that the Compose file needs without a GPU, and return their names."""
        services = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]
        with self._lock:
            return [
                self.build_fedsim(),
                self._build_stand_in("postgres", f"docker.io/library/{services['postgres']['image']}"),
                self._build_stand_in("prometheus", f"docker.io/{services['prometheus']['image']}"),
            ]

    def _build(self, name: str, *arguments: str | Path) -> str:
        options = ["--isolation=chroot", "--pull-never", "--layers", "--format=docker", f"--tag={name}"]
        self.buildah("build", *options, *arguments)
        return name

    def _build_stand_in(self, target: str, name: str) -> str:
        if "localhost/debian" not in self.buildah("images", "--format={{.Name}}").split():
            self._bootstrap_debian()
        return self._build(name, f"--target={target}", STAND_INS)

    def _bootstrap_debian(self) -> None:
        root = self.folder / "debian"
        shutil.rmtree(root, ignore_errors=True)
        run("debootstrap", "--variant=minbase", "bookworm", root)
        shutil.rmtree(root / "var" / "cache" / "apt")
        # pip in the image trusts the certificates that this machine trusts.
        shutil.copy(ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt", root / "etc/ca.crt")
        (root / "etc" / "pip.conf").write_text("[global]\ncert = /etc/ca.crt\ntimeout = 180\n")
        # As in Debian's image, installing a package starts no server.
        (root / "usr/sbin/policy-rc.d").write_text("#!/bin/sh\nexit 101\n")
        (root / "usr/sbin/policy-rc.d").chmod(0o755)
        container = self.buildah("from", "scratch")
        self.buildah("add", container, root, "/")
        self.buildah("config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", container)
        self.buildah("commit", "--rm", container, "localhost/debian")
        shutil.rmtree(root)

    def _serve_torch(self) -> list[str]:
        """Return build options that serve the CPU wheel of PyTorch from a folder, or none if pip cannot find it."""
        wanted = f"{version('torch').partition('+')[0]}+cpu"
        folder = self.folder / "wheels" / "torch"
        download = [sys.executable, "-m", "pip", "download", "--no-deps", "--dest", folder, f"torch=={wanted}"]
        if subprocess.run(download, capture_output=True).returncode:
            return []
        (wheel,) = folder.glob(f"torch-{wanted}-*.whl")
        (folder / "index.html").write_text(f'<!DOCTYPE html><a href="{wheel.name}">{wheel.name}</a>')
        return [f"--volume={folder.parent}:/mnt:ro", "--build-arg=TORCH_CPU_INDEX=file:///mnt"]
