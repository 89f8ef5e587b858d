"""CPU and memory limits that Linux control groups (cgroups) put on this process.

Docker and Kubernetes set limits on the group at the root of the container's view. Slurm and systemd set them on an
ancestor of the process's own group, which `joblib.cpu_count` and Ray do not read. These functions therefore take the
tightest limit along the whole path, in cgroup versions 1 and 2. Their argument `proc` is the mount point of procfs.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

UNLIMITED = 2**60
"""Version 1 writes "no memory limit" as a number above this."""
MEMORY_FILES = (("memory.max", "memory.current", ""), ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"))
"""For versions 2 and 1: the file with the limit, the file with the usage, and the prefix of keys in `memory.stat`."""


def read_cpu_limit(proc: Path) -> float | None:
    """Return how many CPU cores this process's Linux cgroup, such as a container, may use, or None without a limit."""
    limits = []
    for group in _find_cgroup_folders(proc, "cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # the other version, or the quota "max"
                quota, period = (int(word) for name in names for word in (group / name).read_text().split())
                if quota > 0 and period > 0:
                    limits.append(quota / period)
    return min(limits, default=None)


def read_memory_limit(proc: Path) -> int | None:
    """Return the memory limit in bytes of this process's Linux cgroup, such as a container, or None without a limit."""
    return min((limit for limit, _, _ in _read_memory_limits(proc)), default=None)


def read_free_memory(proc: Path) -> int | None:
    """Return the bytes left below the memory limit of this process's Linux cgroup, or None if there is no limit."""
    free = []
    for limit, usage_file, prefix in _read_memory_limits(proc):
        with suppress(OSError, ValueError):
            used = int(usage_file.read_text()) - _read_page_cache_bytes(usage_file.parent, prefix)
            free.append(max(0, limit - max(0, used)))
    return min(free, default=None)


def _read_memory_limits(proc: Path) -> Iterator[tuple[int, Path, str]]:
    """Yield (limit, usage file, prefix) for each Linux cgroup that limits the memory of this process.

    The limit is in bytes. The usage file reports how much memory the cgroup currently uses. The prefix is needed to
    look up entries in the cgroup's file `memory.stat`, whose entry names differ between cgroup versions 1 and 2.
    """
    for group in _find_cgroup_folders(proc, "memory"):
        for limit_file, usage_file, prefix in MEMORY_FILES:
            with suppress(OSError, ValueError):  # the other version, or the limit "max"
                if (limit := int((group / limit_file).read_text())) < UNLIMITED:
                    yield limit, group / usage_file, prefix


def _read_page_cache_bytes(group: Path, prefix: str) -> int:
    """Return how many bytes of a Linux cgroup's memory usage are cached files, which the kernel can free on demand."""
    try:
        stat = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
    except OSError:
        return 0
    return sum(int(stat.get(prefix + key, 0)) for key in ("active_file", "inactive_file"))


def _find_cgroup_folders(proc: Path, controller: str) -> Iterator[Path]:
    """Yield the folders that hold the resource limits of this process's Linux cgroup and of its parent cgroups.

    `controller` names the resource, `cpu` or `memory`. Parent cgroups that this process cannot see are left out.
    """
    try:
        memberships = (proc / "self" / "cgroup").read_text(errors="replace").splitlines()
        mounts = (proc / "self" / "mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return
    # Each line is "number:controllers:path". Version 2 has one line, with an empty list of controllers.
    paths = {name: line.split(":", 2)[2] for line in memberships for name in line.split(":")[1].split(",")}
    for line in mounts:
        mount, _, file_system = line.partition(" - ")
        kind, *_, options = file_system.split(" ")
        if kind == "cgroup2":
            group_path = paths.get("")
        elif kind == "cgroup" and controller in options.split(","):
            group_path = paths.get(controller)
        else:
            continue
        root, mount_point = mount.split(" ")[3:5]
        if group_path is not None and Path(group_path).is_relative_to(root):
            inside = Path(group_path).relative_to(root)
            yield from (Path(mount_point, level) for level in (inside, *inside.parents))
