"""What only some systems have, with what stands in its place. Linux has all of it, and is what is tested.

macOS has POSIX without /proc: psutil answers there, which is a dependency on such systems alone. Windows is refused
when the program starts. Two more things are Linux's own, and stand where they are used with their way out: memory
shared by file number (`engine.nodes.shared_memory`, else arrays go through pipes), and the end of a child with its
parent (`engine.processes.worker`, else it ends at its next sign of life).
"""

from __future__ import annotations

import ctypes
import os
import platform
import shutil
import stat
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

try:
    import fcntl
    import resource
except ImportError:  # no POSIX
    HAS_LOCKS = False
else:
    HAS_LOCKS = True

PROC = Path("/proc")


def lock(file: int) -> None:
    """Take an open file for this process until it is closed or the process ends, however it ends.

    Without such locks nothing is taken, and nobody refused. Raises BlockingIOError when another process has it.
    """
    if HAS_LOCKS:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


def most_files(usual: int) -> int:
    """Return how many files this process may have open; `usual` where there is no limit, or none to be asked for."""
    if not HAS_LOCKS:
        return usual
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return usual if soft == resource.RLIM_INFINITY else soft


def writes_files() -> bool:
    """Return whether this process has a file open for writing besides its standard streams, or cannot tell."""
    try:
        numbers = {int(name) for name in os.listdir("/dev/fd")} - {0, 1, 2}
    except OSError:
        return True
    for number in numbers:
        with suppress(OSError):  # the listing's own, closed by now
            writable = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR)
            if writable and stat.S_ISREG(os.fstat(number).st_mode):
                return True
    return False


def own_peak() -> int:
    """Return the most bytes of memory that this process has had, 0 where nobody counts them."""
    if not HAS_LOCKS:
        return 0
    scale = 1 if sys.platform == "darwin" else 1024  # macOS counts bytes, others KiB
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * scale


def free_ram() -> int:
    """Return the bytes of memory that can be had without swapping; without /proc, all that the machine has."""
    try:
        lines = (PROC / "meminfo").read_text(encoding="ascii").splitlines()
    except OSError:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") if hasattr(os, "sysconf") else sys.maxsize
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("MemAvailable:"))


def free_shared() -> int:
    """Return the bytes that processes may share as files in memory; where there are none, the free memory."""
    place = Path("/dev/shm")
    return shutil.disk_usage(place).free if place.is_dir() else free_ram()


@cache
def keep_freed_memory() -> None:
    """Let this process keep memory that it frees, up to 256 MiB, for what it allocates next.

    glibc gives large arrays back to the system at once, and each training step then has its pages made and zeroed
    anew: a third of the time of a small convolutional network. Nothing happens where there is no glibc.
    """
    if not sys.platform.startswith("linux"):
        return
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (OSError, AttributeError):  # another library of C
        return
    for option in (-1, -3):  # M_TRIM_THRESHOLD and M_MMAP_THRESHOLD, see mallopt(3)
        mallopt(option, 256 * 1024 * 1024)


def cores_here() -> int:
    """Return how many cores this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


@cache
def processor() -> str:
    """Return the processor's name as the system tells it."""
    try:
        with open(PROC / "cpuinfo", encoding="utf-8") as lines:
            names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
            return next(names, "") or platform.processor()
    except OSError:
        return platform.processor()


def kills_for_memory() -> int:
    """Return how many processes the system has ended for memory, on this machine or in this container; 0 elsewhere."""
    count = 0
    for place in (PROC / "vmstat", Path("/sys/fs/cgroup/memory.events")):
        try:
            lines = place.read_text(encoding="ascii").splitlines()
        except OSError:
            continue
        count += sum(int(line.split()[1]) for line in lines if line.startswith("oom_kill "))
    return count


def has_children() -> bool:
    """Return whether this process has started one that is still there, or cannot tell."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # looks, and leaves who has ended to its owner
    except ChildProcessError:
        return False
    except AttributeError:  # macOS before Python 3.13
        pass
    return True


def parents() -> dict[int, int]:
    """Return the parent of every living process that can be seen."""
    if _has_proc():
        return {int(name): _parent(name) for name in os.listdir(PROC) if name.isdigit()}
    ps = _psutil()
    return {} if ps is None else {one.pid: one.info["ppid"] or 0 for one in ps.process_iter(["ppid"])}


def _parent(process: str) -> int:
    try:
        # pid (name) state ppid ...: the name may hold anything, also brackets
        with open(f"{PROC}/{process}/stat", "rb") as file:
            return int(file.read().rpartition(b")")[2].split()[1])
    except (OSError, IndexError, ValueError):
        return 0  # it ended while we looked


def peak_of(process: int) -> int:
    """Return the most bytes of memory that a process has had, 0 for one that has ended.

    Without /proc that is known of this process alone; of others it is what they have now.
    """
    if _has_proc():
        try:
            lines = (PROC / str(process) / "status").read_text(errors="replace").splitlines()
        except OSError:
            return 0
        return next((int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:")), 0)
    if process == os.getpid():
        return own_peak()
    found = _asked(process, "memory_info")
    return 0 if found is None else int(found.rss)


def command_of(process: int) -> str:
    """Return the words that a process was started with, or calls itself; nothing for one that has ended."""
    if _has_proc():
        try:
            return (PROC / str(process) / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            return ""
    return " ".join(_asked(process, "cmdline") or ())


def _has_proc() -> bool:
    return (PROC / "self" / "status").exists()


def _psutil() -> Any:
    try:
        import psutil
    except ImportError:  # pip brings it where it is needed
        return None
    return psutil


def _asked(process: int, what: str) -> Any:
    """Return what psutil knows of a process; None for one that has ended, or is somebody else's."""
    ps = _psutil()
    if ps is None:
        return None
    try:
        return getattr(ps.Process(process), what)()
    except ps.Error:
        return None
