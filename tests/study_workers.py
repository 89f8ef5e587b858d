"""Find the worker processes of the studies that this process has started."""

import os

import psutil

from benchmarks.victims import until
from fedsim.study import forking


def study_workers() -> list[psutil.Process]:
    server = forking._servers.get(os.getpid())
    return [] if server is None else psutil.Process(server.pid).children()


def kill_study_workers() -> None:
    for worker in study_workers():
        worker.kill()
        assert until(lambda worker=worker: worker.status() == psutil.STATUS_ZOMBIE)
