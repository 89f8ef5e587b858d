"""Hide the features that Linux has and macOS lacks, from a command and from every Python process that it starts.

    python tests/without_linux.py ./check

The command also gets macOS's limit of 256 open files. Compiled code still sees Linux.
"""

import errno
import os
import resource
import subprocess
import sys
import tempfile
from functools import wraps
from pathlib import Path

FUNCTIONS = "memfd_create sched_getaffinity sched_setaffinity waitid pidfd_open posix_fadvise posix_fallocate fdatasync"
PATHS = ("/proc/", "/sys/", "/dev/full/", "/dev/shm/")
# These libraries have other code for macOS, which they choose by the platform's name.
EXEMPT = {"psutil", "ray", "threadpoolctl", "wandb"}


def _check(path):
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith(PATHS):
        frame = sys._getframe()
        while frame:
            package = str(frame.f_globals.get("__name__")).partition(".")[0]
            if package in EXEMPT:
                return
            # A Ray worker calls fedsim.
            frame = None if package == "fedsim" else frame.f_back
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fsdecode(path))


def _guard(function):
    @wraps(function)
    def guarded(path, *arguments, **options):
        _check(path)
        return function(path, *arguments, **options)

    for supporting in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if function in supporting:
            supporting.add(guarded)
    return guarded


def hide():
    for name in FUNCTIONS.split():
        if hasattr(os, name):
            delattr(os, name)
            os.__all__.remove(name)
    for name in ("stat", "lstat", "readlink", "statvfs"):
        setattr(os, name, _guard(getattr(os, name)))
    sys.addaudithook(lambda event, given: event in ("open", "os.listdir", "os.scandir") and _check(given[0]))


def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "sitecustomize.py").symlink_to(Path(__file__).resolve())
        path = os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))
        # One of pytest's variables may put its folders into /dev/shm.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        return subprocess.call(sys.argv[1:], env=inherited | {"PYTHONPATH": path})


# mypy also chooses its calls by the platform's name, and it runs none of the code that it checks.
if __name__ == "sitecustomize" and Path(sys.argv[0]).name != "mypy":
    hide()
elif __name__ == "__main__":
    sys.exit(main())
