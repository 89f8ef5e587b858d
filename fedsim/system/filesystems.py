"""Detect network file systems, and whether file locks work on them."""

from __future__ import annotations

import os
import tempfile
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import psutil

from fedsim.system import process_resources

NETWORK_TYPES = frozenset(
    {
        *("nfs", "nfs4", "cifs", "smb3", "smbfs", "afs", "afpfs", "webdav"),
        *("lustre", "gpfs", "beegfs", "panfs", "wekafs", "ceph", "glusterfs", "pvfs2", "dvs", "ocfs2", "gfs2"),
        *("9p", "virtiofs", "vboxsf"),  # folders that a virtual machine shares with its host
    }
)
LOCAL_FUSE_TYPES = frozenset({"fuseblk", "fuse.fuse-overlayfs"})
LOCAL_LOCK_OPTIONS = frozenset({"localflock", "nolock", "nobrl", "local_lock=all", "local_lock=posix"})
"""Mount options of Lustre, NFS and SMB with which a lock succeeds but is invisible to other machines."""


class MountedFilesystem(NamedTuple):
    """A mounted file system: its mount point, its type and its mount options."""

    point: str
    type: str
    options: frozenset[str] = frozenset()

    @property
    def is_network_filesystem(self) -> bool:
        """Whether this is a network file system, whose files other machines may also use.

        FUSE file systems count unless they are known to be local, because sshfs and many others are built on FUSE.

        >>> [MountedFilesystem("/data", kind).is_network_filesystem for kind in ("nfs4", "fuse.sshfs", "ext4")]
        [True, True, False]
        """
        return self.type in NETWORK_TYPES or (self.type.startswith("fuse") and self.type not in LOCAL_FUSE_TYPES)


def find_mount(path: Path) -> MountedFilesystem:
    """Return the file system that holds `path`, after following symbolic links. The path need not exist."""
    real = Path(os.path.realpath(path))
    above = [mount for mount in _list_mounts() if real.is_relative_to(mount.point)]
    # Of two mounts on one folder the later one is visible: NFS over autofs, for example.
    return max(reversed(above), key=lambda mount: len(mount.point), default=MountedFilesystem("/", "unknown"))


@lru_cache(maxsize=64)
def supports_cross_machine_locks(folder: Path) -> bool:
    """Return whether a lock on a file in `folder` excludes every other process, on all machines."""
    if find_mount(folder).options & LOCAL_LOCK_OPTIONS:
        return False
    try:
        with tempfile.TemporaryFile(dir=folder) as probe:
            try:
                os.lockf(probe.fileno(), os.F_TLOCK, 0)
            except OSError as error:
                return error.errno not in process_resources.LOCKS_UNSUPPORTED
    except OSError:  # a read-only or full folder says nothing about locks
        pass
    return True


def _list_mounts() -> list[MountedFilesystem]:
    try:
        mounts = psutil.disk_partitions(all=True)
    except OSError:
        return []
    return [MountedFilesystem(mount.mountpoint, mount.fstype, frozenset(mount.opts.split(","))) for mount in mounts]
