"""One worker for all stored runs with another branch of MKL. A new one for each call would repeat its imports."""

import os
import sys
from contextlib import suppress
from functools import partial

from fedsim.backends.processes.child_process import ChildProcess

_workers = []


class LastingWorker(ChildProcess):
    def stop(self, grace_s=0):
        """Keep running for the next call."""


def get_lasting_worker(server, main, name, grace_s):
    """Replace the class `ChildProcess`. The worker calls `main` again, in this test's folder and environment."""
    if not _workers or not _workers[-1].is_running():
        _workers.append(LastingWorker(server, partial(serve_repeatedly, main), name, 0))
    _workers[-1].connection.send((os.getcwd(), dict(os.environ), sys.path))
    return _workers[-1]


def serve_repeatedly(main, connection):
    with suppress(EOFError):
        while True:
            folder, environment, sys.path[:] = connection.recv()
            os.chdir(folder)
            os.environ.clear()
            os.environ.update(environment)
            main(connection)
