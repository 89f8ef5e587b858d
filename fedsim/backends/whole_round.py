"""Finish a round whose nodes are all in one process, which can then add their sums before they leave its GPU."""

from __future__ import annotations

from collections.abc import Sequence

from fedsim.clients.kernels.lanes.batching import LazyLaneTrainingResults
from fedsim.clients.node import PreparedTrainingTask, finish_training_tasks
from fedsim.core import Reply
from fedsim.core.reply_sums import add_sums_on_arrival, list_sums_to_add_on_arrival


def finish_whole_round(started: Sequence[PreparedTrainingTask], results: LazyLaneTrainingResults) -> list[Reply]:
    """Return the replies to all tasks of a round, which are in node order."""
    if not started:
        return []
    node = started[0].node
    tasks = {one.node.index: one.task for one in started}
    names = list_sums_to_add_on_arrival(tasks, node.trainer.layout.size, on_gpu=node.device.is_gpu)
    for one in started:
        one.unfinished_sums = names
    return add_sums_on_arrival(finish_training_tasks(started, results), names, stay_on_gpu=started[0].has_server_on_gpu)
