"""File locks, and the memory, cores and files that this process may use. Only Linux is tested.

What psutil does not know is read from /proc, which macOS lacks: the limits of a cgroup, the processor's name, the peak
memory of another process, and the kills for lack of memory.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import math
import os
import platform
import resource
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

import psutil

from fedsim.system import cgroup

PROC = Path("/proc")
LOCKS_UNSUPPORTED = frozenset({errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL})
"""The errors with which a file system reports that it has no locks."""


@contextmanager
def hold_folder_lock(folder: Path) -> Iterator[None]:
    """Wait for a folder's lock and hold it during a `with` block. Go on without it where there are no locks."""
    with ExitStack() as stack:
        with suppress(OSError):
            handle = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, handle)
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield


def lock_file(file: int) -> None:
    """Lock an open file for this process, until the file is closed or the process ends.

    On a file system without locks (Lustre without the option `flock`, NFS without a lock daemon), log one warning and
    continue without the lock. Raises BlockingIOError if another process holds the lock.
    """
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in LOCKS_UNSUPPORTED:
            raise
        _warn_file_locks_unsupported(error.strerror)


@cache
def _warn_file_locks_unsupported(reason: str | None) -> None:
    logging.getLogger(__name__).warning(
        "this file system has no locks (%s); make sure that only one process writes to each run folder", reason
    )


def get_open_file_limit(default: int) -> int:
    """Return how many files this process may have open, or `default` if there is no limit."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return default if soft == resource.RLIM_INFINITY else soft


def read_memory_ulimits() -> dict[str, int]:
    """Return this process's memory limits in bytes, under the keys `ulimit -v` and `ulimit -d` if they are set."""
    kinds = {"ulimit -v": resource.RLIMIT_AS, "ulimit -d": resource.RLIMIT_DATA}
    soft = {command: resource.getrlimit(kind)[0] for command, kind in kinds.items()}
    return {command: size for command, size in soft.items() if size != resource.RLIM_INFINITY}


def has_files_open_for_writing() -> bool:
    """Return whether this process has a regular file open for writing, apart from its standard streams.

    Return True if the platform cannot list the open files.
    """
    try:
        numbers = {int(name) for name in os.listdir("/dev/fd")} - {0, 1, 2}
    except OSError:
        return True
    for number in numbers:
        with suppress(OSError):  # the descriptor that `listdir` used is closed by now
            writable = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR)
            if writable and stat.S_ISREG(os.fstat(number).st_mode):
                return True
    return False


def read_free_ram() -> int:
    """Return the bytes that this process can allocate without swapping or exceeding its cgroup's memory limit."""
    available: int = psutil.virtual_memory().available
    below_limit = cgroup.read_free_memory(PROC)
    return available if below_limit is None else min(available, below_limit)


def read_free_shared_memory() -> int:
    """Return the free bytes for shared memory: the free space in /dev/shm or the free RAM, whichever is smaller."""
    folder = Path("/dev/shm")  # Its files also count against the memory limit.
    return min(shutil.disk_usage(folder).free, read_free_ram()) if folder.is_dir() else read_free_ram()


@cache
def make_allocator_keep_freed_memory() -> None:
    """Make the allocator keep up to 256 MiB of freed memory for reuse. Has no effect without glibc.

    By default, glibc returns large arrays to the system at once, so every training step gets new, zeroed pages. That
    takes a third of the training time of a small convolutional network.
    """
    if not sys.platform.startswith("linux"):
        return
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (OSError, AttributeError):  # a C library other than glibc
        return
    for option in (-1, -3):  # M_TRIM_THRESHOLD and M_MMAP_THRESHOLD, see mallopt(3)
        mallopt(option, 256 * 1024 * 1024)


def release_freed_memory() -> None:
    """Give freed memory back to the operating system, instead of keeping it for reuse. Works only with glibc."""
    if sys.platform.startswith("linux") and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(0)


def count_usable_cores() -> int:
    """Return how many cores this process may use: its CPU affinity, limited by its cgroup's quota (rounded up)."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    quota = cgroup.read_cpu_limit(PROC)
    return cores if quota is None else min(cores, math.ceil(quota))


@cache
def get_processor_name() -> str:
    """Return the processor's model name."""
    try:
        with open(PROC / "cpuinfo", encoding="utf-8") as lines:
            names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
            return next(names, "") or platform.processor()
    except OSError:
        return _ask_macos_for_processor() or platform.processor()


def _ask_macos_for_processor() -> str:
    # `platform.processor()` is "arm" for every Apple chip.
    command = [shutil.which("sysctl") or "/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string"]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def count_oom_kills() -> int:
    """Return a counter that rises whenever the out-of-memory killer ends a process. Always 0 outside Linux."""
    count = 0
    for path in (PROC / "vmstat", Path("/sys/fs/cgroup/memory.events")):
        try:
            lines = path.read_text(encoding="ascii").splitlines()
        except OSError:
            continue
        count += sum(int(line.split()[1]) for line in lines if line.startswith("oom_kill "))
    return count


def has_child_processes() -> bool:
    """Return whether this process has a child process. Return True if the platform cannot tell."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # WNOWAIT leaves the exit status in place
    except ChildProcessError:
        return False
    except AttributeError:  # macOS before Python 3.13
        pass
    return True


def read_peak_memory(process: int) -> int:
    """Return the peak resident memory of a process in bytes, or 0 if it has ended.

    On macOS, a process can read only its own peak. For any other, the result is its current resident memory.
    """
    with suppress(OSError):
        lines = (PROC / str(process) / "status").read_text(errors="replace").splitlines()
        return next((int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:")), 0)
    if process == os.getpid():
        scale = 1 if sys.platform == "darwin" else 1024  # macOS counts bytes, others KiB
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * scale
    with suppress(psutil.Error):
        return int(psutil.Process(process).memory_info().rss)
    return 0


def read_command_line(process: int) -> str:
    """Return the command line or title of a process, or an empty string if it has ended."""
    with suppress(psutil.Error):
        return " ".join(psutil.Process(process).cmdline())
    return ""
