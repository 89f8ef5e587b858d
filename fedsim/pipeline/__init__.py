"""The one path of a client's update: hooks, delivery and storage.

It needs only NumPy, so that `fedsim check` and the validation of a scenario run the same code as the nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar

from fedsim.core.client_hooks import Rows
from fedsim.pipeline.protocols import TrainedLane
from fedsim.pipeline.runner import ClientHookRunner

LaneT = TypeVar("LaneT", bound=TrainedLane)


def run_clients(
    lanes: Iterable[LaneT],
    hooks: ClientHookRunner,
    deliver: Callable[[LaneT, Mapping[str, Rows]], None],
    *,
    more_follow: bool = False,
) -> None:
    """Pass each lane through the hooks, deliver what its clients send, and store what they keep.

    `lanes` trains as it is read, with `hooks.build_adjustments`. `deliver` adds to the server's sums, for example.
    """
    for lane in lanes:
        if not len(lane.clients):
            continue
        vectors = hooks.apply(lane)
        deliver(lane, vectors)
        hooks.store.write(lane, vectors, with_update=hooks.stores_update)
    if not more_follow:
        hooks.close()
