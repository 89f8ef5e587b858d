"""Make clients train on random hosts, although the small runs of the tests would keep them in place."""

import random
from contextlib import ExitStack, contextmanager
from unittest import mock

from fedsim.backends import placement, worker_pool_grid
from fedsim.backends.host import Host
from fedsim.backends.host_factory import create_host
from fedsim.backends.host_worker import Worker
from fedsim.backends.processes.grid import ProcessGrid
from fedsim.core import reply_sums


def build_strict_worker_class():
    """Return a worker that fails if a node ignores a lane that was trained for it. It is pickled by value."""

    def create_strict_host(*arguments):
        host = create_host(*arguments)

        def finish_tasks(started):
            replies = Host.finish_tasks(host, started)
            raised = any(failure.kind in ("raised", "timeout") for reply in replies for failure in reply.failures)
            assert raised or not any(task.node.trained_lanes for task in started)
            return replies

        def run_commands(calls, published):
            answers = Host.run_commands(host, calls, published)
            assert not any(host.nodes[node].trained_lanes for node, _ in calls)
            return answers

        host.finish_tasks, host.run_commands = finish_tasks, run_commands
        return host

    class StrictWorker(Worker):
        host_type = staticmethod(create_strict_host)

    return StrictWorker


@contextmanager
def scattering_clients(seed=0, *, as_if_large=False):
    """With `as_if_large`, a round also has many waves, and the replies are added as they arrive."""
    generator = random.Random(seed)
    changes = [
        (placement.RoundCosts, "may_moving_pay_off", lambda *_: True),
        (placement.RoundCosts, "place", lambda _, pieces, hosts: generator.choices(hosts, k=len(pieces))),
        (ProcessGrid, "worker_type", build_strict_worker_class()),
    ]
    if as_if_large:
        changes += [(placement, name, 1) for name in ("WAVE_BYTES", "WAVE_PIECES", "MIN_NODES_AT_ONCE")]
        changes += [(reply_sums, "MAX_HELD_BYTES", 0), (worker_pool_grid, "HELD_REPLIES_PER_HOST", 0)]
    with ExitStack() as stack:
        for change in changes:
            stack.enter_context(mock.patch.object(*change))
        yield
