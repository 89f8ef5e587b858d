"""Compare the speed of the robust rules with byzfl's and Flower's, and measure their peak memory.

    pip install --no-deps --target LIB byzfl==0.0.11
    PYTHONPATH=LIB python -m benchmarks.robust [--rows 100] [--size 1000000] [--only krum]

Every library uses one thread and gets float32 rows in its own form: fedsim the replies of four nodes, byzfl one
PyTorch tensor, and Flower one message per client. For the sorting rules, byzfl also gets a NumPy array, and the faster
counts. Times are CPU seconds, the best of five for fast cases. The peak includes the rows, and counts what NumPy
allocates. A rule must be at least as fast as the faster library, and its peak at most 1.5 times the rows.
"""

from __future__ import annotations

import argparse
import logging
import sys
import time
import tracemalloc
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import strategy as flower
from flwr.supercore.task_identity import TaskIdentity
from threadpoolctl import threadpool_limits

from benchmarks.report import publish, table
from fedsim.core import Cohort, Layout, Population, ServerContext
from fedsim.core.aggregation_requests import DELTA, ClientBatchVectors
from fedsim.core.row_blocks import RowBlocks
from fedsim.strategies import get_catalog
from fedsim.strategies.robust import RobustRule
from fedsim.strategies.robust.preaggregation.nnm import NearestNeighborMixing

MEMORY_LIMIT = 1.5
TURNS, SLOW_S = 5, 1.5
"""A call that takes longer than `SLOW_S` is timed once."""
NUM_NODES = 4
RADIUS = 2.0
RULES = [name for name, cls in get_catalog().items() if issubclass(cls, RobustRule)]


def import_byzfl(module: str) -> Any:
    """Import a module of byzfl without its top level, which needs torchvision."""
    if "byzfl" not in sys.modules:
        spec = find_spec("byzfl")
        if spec is None:
            sys.exit("byzfl is missing; see the top of benchmarks/robust.py")
        sys.modules["byzfl"] = ModuleType("byzfl")
        sys.modules["byzfl"].__path__ = list(spec.submodule_search_locations or ())
    return import_module(f"byzfl.{module}")


def create_byzfl_rule(name: str, f: int) -> Callable[[Any], Any] | None:
    """Return byzfl's version of a rule, if it has one."""
    rules = import_byzfl("aggregators")
    return {
        "median": rules.Median(),
        "trimmed_mean": rules.TrMean(f),
        "krum": rules.Krum(f),
        "multi_krum": rules.MultiKrum(f),
        "geometric_median": rules.GeometricMedian(),
        "centered_clipping": rules.CenteredClipping(tau=RADIUS),
        "norm_bounding": lambda rows: rules.Average()(rules.Clipping(RADIUS)(rows)),
    }.get(name)


def prepare_flower(name: str, f: int, rows: Any) -> Callable[[], Any] | None:
    """Return a call of Flower's version of a rule, if it has one."""
    logging.getLogger("flwr").setLevel(logging.ERROR)
    strategy = {
        "median": flower.FedMedian(),
        "trimmed_mean": flower.FedTrimmedAvg(beta=(f + 0.01) / len(rows)),
        "krum": flower.Krum(num_malicious_nodes=f),
        "multi_krum": flower.MultiKrum(num_malicious_nodes=f, num_nodes_to_select=len(rows) - f),
        "bulyan": flower.Bulyan(num_malicious_nodes=f),
    }.get(name)
    if strategy is None:
        return None
    # Flower creates a message only inside a task.
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    replies = []
    for node, row in enumerate(rows, 2):
        content = RecordDict({"arrays": ArrayRecord([row]), "metrics": MetricRecord({"num-examples": 1})})
        replies.append(Message(content, reply_to=Message(RecordDict(), node, "train")))
    return lambda: strategy.aggregate_train(1, replies)[0].to_numpy_ndarrays()[0]


def prepare_byzfl(name: str, f: int, rows: Any, convert: Callable[[Any], Any]) -> Callable[[], Any] | None:
    """Return a call of byzfl's version of a rule on a copy of the rows, which it may change."""
    rule = create_byzfl_rule(name, f)
    return None if rule is None else partial(rule, convert(rows.copy()))


def build_replies(rows: Any) -> list[Any]:
    """Return the rows as the nodes send them."""
    request, replies = RowBlocks(), []
    for node in range(NUM_NODES):
        clients = np.arange(node, len(rows), NUM_NODES)
        terms = ClientBatchVectors({}, {DELTA: rows[node::NUM_NODES]}, {}, np.asarray, clients)
        replies.append(request.build_node_reply(request.add_client_batch(None, terms), rows.shape[1]))
    return replies


class _Root:
    """Stands in for the server's training, which is no part of the aggregation."""

    def train(self, model: Any, *_: Any) -> Any:
        return model


def prepare_fedsim(name: str, f: int, replies: list[Any], root: Any) -> Callable[[], Any]:
    """Return a call of a rule's whole step, from the nodes' replies. A name may begin with `nnm+`."""
    count, size = sum(map(len, replies)), len(root)
    options: dict[str, Any] = {"radius": RADIUS} if name in ("centered_clipping", "norm_bounding") else {}
    options["preaggregate"] = (NearestNeighborMixing(),) if name.startswith("nnm+") else ()
    rule = get_catalog()[name.removeprefix("nnm+")](f=f, **options)
    state = rule.start(root, Population(np.ones(count, np.int64), np.full(count, 1 / count)))
    runner: Any = _Root()
    cohort = Cohort(1, np.arange(count), server=ServerContext(1, 0, Layout(("w",), ((size,),)), root, runner))
    return lambda: rule.step(state, cohort, {"rows": RowBlocks().combine_replies(replies, size)})[1]


def measure_seconds(contestants: Sequence[Callable[[], Callable[[], Any] | None]]) -> list[float]:
    """Return the best CPU time of each prepared call, or NaN if there is none. Turns even out a changing load."""
    times: list[list[float]] = [[] for _ in contestants]
    for _ in range(TURNS):
        for prepare, own in zip(contestants, times, strict=True):
            if min(own, default=0.0) < SLOW_S and (call := prepare()) is not None:
                start = time.process_time()
                call()
                own.append(time.process_time() - start)
                del call
    return [min(own, default=float("nan")) for own in times]


def measure_peak(call: Callable[[], Any]) -> int:
    """Return the most bytes that a call has allocated at once."""
    tracemalloc.start()
    call()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak


def main() -> int:
    """Print one row per rule, and return 1 if a rule misses a limit."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rows", type=int, default=100)
    parser.add_argument("--size", type=int, default=1_000_000)
    parser.add_argument("--only", default="")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    rows = np.random.default_rng(0).standard_normal((arguments.rows, arguments.size), np.float32)
    f, replies = arguments.rows // 5, build_replies(rows)
    lines, missed = [], []
    for name in (name for name in (*RULES, "nnm+trimmed_mean") if arguments.only in name):
        forms = (torch.from_numpy, np.asarray) if name in ("median", "trimmed_mean") else (torch.from_numpy,)
        ours = partial(prepare_fedsim, name, f, replies, rows[0])
        others = [partial(prepare_byzfl, name, f, rows, form) for form in forms]
        with threadpool_limits(1):
            seconds, stock, *by_form = measure_seconds([ours, partial(prepare_flower, name, f, rows), *others])
        byzfl = min(by_form)
        peak = 1 + measure_peak(ours()) / rows.nbytes
        if seconds > byzfl or seconds > stock or peak > MEMORY_LIMIT:
            missed.append(name)
        cells = (f"{value:.2f}".replace("nan", "-") for value in (seconds, byzfl, stock, peak))
        lines.append([f"`{name}`", *cells])
    publish("Robust rules", table(["Rule", "fedsim", "byzfl", "Flower", "Peak memory"], lines), arguments.save)
    if missed:
        print("too slow or too large:", *missed, file=sys.stderr)
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
