"""Find the worker processes of the studies that the current test has started."""

import os

import psutil

from benchmarks.victims import until
from fedsim.backends.processes import child_process
from fedsim.study.execution import forking


def study_workers() -> list[psutil.Process]:
    server = forking._servers.get(os.getpid())
    children = [] if server is None else psutil.Process(server.pid).children()
    return [child for child in children if server.targets.get(child.pid, "").startswith(child_process.__name__)]


def kill_study_workers() -> None:
    for worker in study_workers():
        worker.kill()
        # Its sockets close only when its last thread has exited.
        assert until(lambda worker=worker: worker.status() == psutil.STATUS_ZOMBIE and worker.num_threads() == 1)
