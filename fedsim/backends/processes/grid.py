"""The grid of plain processes: long-lived hosts on this machine, forked from a clean parent, without Ray."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

from flwr.app import RecordDict

from fedsim.backends import records
from fedsim.backends.grid import Collected, Sent, Work
from fedsim.backends.host import HostPlan
from fedsim.backends.hosted_grid import HostedGrid, NodeJob
from fedsim.backends.processes.fork_server import Zygote
from fedsim.backends.processes.hosts import Hosts
from fedsim.backends.processes.work_stealing import Cost, evened, rejoined
from fedsim.backends.processes.worker import Worker


class ProcessGrid(HostedGrid):
    """Nodes in processes of this machine; see `HostedGrid`.

    Tasks and replies go to and fro as they are, so that hosts need not load Flower; only its own strategies' messages
    are messages there too. With a `cost`, hosts may take over single clients of each other's nodes; see `sharing`.
    """

    kind = "processes"
    near: ClassVar[bool] = True
    worker_type: ClassVar[type[Worker]] = Worker
    hosts: Hosts

    def __init__(
        self,
        plan: HostPlan,
        data: Any,
        costs: Mapping[int, float],
        hosts: int,
        zygote: Zygote,
        *,
        cost: Cost | None = None,
        **options: Any,
    ) -> None:
        super().__init__(plan.work.timeout_s, costs, hosts, **options)
        self._cost = cost
        self.hosts = Hosts(self.worker_type, plan, data, self.held_by, zygote, self.notice)

    def send_work(self, work: Work) -> Sent:
        """Send a round's work to the hosts. Tasks are sent directly, without Flower messages."""
        if not isinstance(work, Mapping):
            return super().send_work(work)
        host_of = self.dealt(work.items())
        if self._cost is None:
            pieces = [(host_of[node], node, task) for node, task in work.items()]
        else:
            pieces = evened(work, host_of, len(self.nodes_of), self._cost)
        sent = {str(number): piece for number, piece in enumerate(pieces)}
        self.hand_to(next((task.round for task in work.values()), 0), sent)
        return Sent([*sent], work)

    def collect(self, sent: Sent) -> Collected:
        """Wait for the replies to the work that was sent, and return them with the hosts' timings."""
        if sent.tasks is None:
            return super().collect(sent)
        replies: Any = self.gather(sent.ids).values()  # Tasks are answered with `Reply` objects.
        return Collected(rejoined(replies), self.host_seconds)

    def pack(self, shares: Mapping[int, tuple[int, Mapping[str, tuple[int, Any]]]]) -> Iterable[NodeJob]:
        """Order each host's calls by their nodes."""
        for host, (round, contents) in shares.items():
            keys = sorted(contents, key=lambda key: contents[key][0])
            yield NodeJob(host, round, keys, [contents[key] for key in keys])

    def send_all(self, jobs: Sequence[NodeJob]) -> None:
        """Pack all calls of a round together, so that what they share is written once."""
        for job, packed in zip(jobs, self.hosts.packer.write([self._given(job) for job in jobs]), strict=True):
            job.reference = self.hosts.send(job.host, "handle_all", packed)

    def send(self, job: NodeJob) -> Any:
        """Pack one job's call again."""
        return self.hosts.call(job.host, "handle_all", *self._given(job))

    def _given(self, job: NodeJob) -> tuple[Any, ...]:
        return [(node, _plain(asked)) for node, asked in job.calls], self.published

    def alone(self, job: NodeJob, call: tuple[Any, ...], client: int) -> Any:
        """Have the host train one client; see `HostedGrid.alone`."""
        return self.hosts.call(job.host, "alone", call[0], _plain(call[1]), client)


def _plain(asked: Any) -> Any:
    """Return a task as it is, also of a strategy that writes messages, such as one with several models."""
    return records.decode_task(asked) if isinstance(asked, RecordDict) and records.is_task(asked) else asked
