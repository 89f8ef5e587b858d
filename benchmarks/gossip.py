"""Measure the benefit and the cost of variance-corrected gossip: three tables and a figure.

python benchmarks/gossip.py                       everything; takes several minutes
python benchmarks/gossip.py phenomenon            steps to 50 % accuracy, three seeds, 3 and 5 layers
python benchmarks/gossip.py scale --hosts 2       seconds per round and memory, 1,000 clients x 20,000 parameters
python benchmarks/gossip.py merge                 the time that the correction adds to a merge of 1,000 models
python benchmarks/gossip.py figure layers.png     layer variances by round: plain, corrected, and with a common start
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from statistics import mean, median
from time import process_time
from typing import Any

import numpy as np

import fedsim
from benchmarks.report import circumstances
from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.views.chart import AxisOptions, Line, Plot
from fedsim.core import EnvironmentInfo, Layout
from fedsim.graphs.topology import Regular
from fedsim.strategies.gossip import merge
from fedsim.strategies.peers.mixing_matrix import build_mixing_matrix
from fedsim.strategies.peers.model_averaging import (
    ModelAveragingInputs,
    ParameterTensorSlices,
    compute_tensor_means_and_variances,
)

VARIANTS: dict[str, dict[str, Any]] = {
    "plain": {"preset": "plain"},
    "corrected": {"preset": "corrected"},
    "common start": {"preset": "plain", "initialisation": "common"},
}
RULE = "-" * 78


def digits(hidden: list[int], seed: int, rounds: int, **strategy: Any) -> dict[str, Any]:
    """Return a gossip scenario on digits: fifty clients on an 8-regular graph, with one local step per round."""
    return {
        "name": "gossip",
        "seed": seed,
        "rounds": rounds,
        "data": {"dataset": "digits", "clients": 50},
        "model": {"name": "mlp", "hidden": hidden},
        "client": {"local_steps": 1, "batch_size": 16, "lr": 0.05},
        "strategy": {"name": "gossip", "topology": {"kind": "regular", "degree": 8}, **strategy},
        "evaluate": {"every": 1},
        "engine": {"kind": "serial", "nodes": 1},
    }


def steps_to_half(scenario: dict[str, Any]) -> tuple[int | None, float]:
    """Return the steps until the nodes' mean accuracy reaches 50 %, evaluated every step, and the best accuracy."""
    scenario = {**scenario, "stop": {"metric": "node_accuracy_mean", "target": 0.5}}
    with tempfile.TemporaryDirectory() as folder:
        found = fedsim.run(scenario, out=Path(folder) / "run").rounds
    curve = found[found["metric"] == "node_accuracy_mean"]
    reached = curve[curve["value"] >= 0.5]["round"]
    return (int(reached.min()) if len(reached) else None), float(curve["value"].max())


def phenomenon(rounds: int = 2500) -> None:
    """Print steps to 50 % accuracy for every variant, seed and depth."""
    for hidden in ([64, 64], [64] * 4):
        limit = rounds if len(hidden) == 2 else 600
        print(f"\nsteps to 50 % mean node accuracy, {len(hidden) + 1} layers (at most {limit} steps)\n{RULE}")
        steps: dict[str, list[int]] = {}
        for name, options in VARIANTS.items():
            cells = []
            for seed in (1, 2, 3):
                taken, best = steps_to_half(digits(hidden, seed, limit, evaluate_nodes=10, **options))
                steps.setdefault(name, []).append(taken or limit)
                cells.append(f"{taken}" if taken else f">{limit} (best {best:.3f})")
            print(
                f"{name:14s} {'  '.join(f'{cell:>20s}' for cell in cells)}   mean {mean(steps[name]):.0f}", flush=True
            )
        plain, corrected, common = (mean(steps[name]) for name in VARIANTS)
        print(f"plain / corrected {plain / corrected:.1f}    corrected / common start {corrected / common:.2f}")


def scale(hosts: int, rounds: int = 6) -> None:
    """Print the seconds per round and the peak memory of gossip among 1,000 clients with 20,000 parameters each."""
    engine = {"kind": "ray", "nodes": 4, "hosts": hosts} if hosts else {"kind": "serial"}
    print(f"\n1,000 clients x 19,882 parameters, 8-regular, one step a round, {engine}\n{RULE}")
    for name, options in {
        "plain, untracked": {"preset": "plain", "track_variance": False},
        "plain": {"preset": "plain"},
        "corrected": {"preset": "corrected"},
    }.items():
        scenario = {
            **digits([108, 108], 1, rounds, evaluate_nodes=20, **options),
            "data": {"dataset": "synthetic", "clients": 1000},
            "model": {"name": "mlp", "hidden": [108, 108]},
            "evaluate": {"every": rounds},
            "engine": engine,
        }
        with tempfile.TemporaryDirectory() as folder:
            run = fedsim.run(scenario, out=Path(folder) / "run")
        timing, peak = run.summary["timing"], run.summary["peak_rss_bytes"]
        print(f"{name:18s} {timing['round_s_median']:.3f} s a round    peak memory {peak / 2**20:.0f} MB", flush=True)


def merging(count: int = 1000, repeats: int = 5) -> None:
    """Print the CPU time to merge 1,000 gossip models, with and without variance correction."""
    layout = Layout(
        ("a", "a.bias", "b", "b.bias", "c", "c.bias"), ((108, 64), (108,), (108, 108), (108,), (10, 108), (10,))
    )
    tensors, nothing = ParameterTensorSlices.from_layout(layout, "weights"), ParameterTensorSlices((), (), layout.size)
    graph = Regular(degree=8).get_graph(EnvironmentInfo(1, count), 1)
    mixed = build_mixing_matrix(
        graph.receivers, graph.senders, np.ones_like(graph.senders), graph.out_degrees[graph.senders], 1
    )
    models = np.random.default_rng(1).normal(size=(count, layout.size)).astype(np.float32)
    out = np.empty_like(models)

    def once(parts: ParameterTensorSlices, correct: bool) -> tuple[float, float]:
        began = process_time()
        found = compute_tensor_means_and_variances(models, parts)
        owned = process_time()
        made = []
        for k in range(count):
            entries = slice(mixed.starts[k], mixed.starts[k + 1])
            who, share = mixed.senders[entries], mixed.weights[entries]
            made.append(ModelAveragingInputs(list(models[who]), found.means[who], found.variances[who], share, share))
        merge(made, out, parts, correct=correct)
        return process_time() - owned, owned - began

    print(f"\none merge of {count} models of {layout.size} parameters, 8 neighbors each, CPU seconds\n{RULE}")
    times: dict[str, list[tuple[float, float]]] = {"plain": [], "corrected": []}
    for _ in range(repeats):  # Alternate and measure CPU time, so that other load affects neither side.
        times["plain"].append(once(nothing, False))
        times["corrected"].append(once(tensors, True))
    plain = median(taken for taken, _ in times["plain"])
    corrected, owner = (median(column) for column in zip(*times["corrected"], strict=True))
    print(f"plain merge                    {plain:.3f} s")
    print(f"corrected merge                {corrected:.3f} s   (+ {100 * (corrected / plain - 1):.0f} % of plain)")
    print(f"variances, once per client      {owner:.3f} s   (+ {100 * owner / plain:.0f} % of plain)")
    print(f"the correction's share of the total {100 * (corrected + owner - plain) / (corrected + owner):.0f} %")


def figure(path: str, rounds: int = 200) -> None:
    """Draw each layer's weight variance, relative to its start, over the rounds."""
    plots = []
    for name, options in VARIANTS.items():
        scenario = {**digits([64] * 4, 1, rounds, **options), "evaluate": {"every": rounds}}
        with tempfile.TemporaryDirectory() as folder:
            found = fedsim.run(scenario, out=Path(folder) / "run").rounds
        start = found[found["metric"].str.startswith("variance_before.") & (found["round"] == 1)]
        lines = []
        for number, (metric, first) in enumerate(zip(start["metric"], start["value"], strict=True), start=1):
            curve = found[found["metric"] == metric.replace("before", "merged")].sort_values("round")
            lines.append(Line(curve["round"], curve["value"] / first, f"layer {number}", number))
        plots.append(Plot(name, AxisOptions("round"), AxisOptions("variance (start = 1)", is_log=True), lines))
    Path(path).write_bytes(render_panels_png("The weights after the merge", plots))
    print(f"wrote {path}")


def main(arguments: list[str]) -> None:
    """Run the measurement named on the command line, or all of them."""
    asked, rest = (arguments[0], arguments[1:]) if arguments else ("all", [])
    if asked in ("all", "phenomenon"):
        phenomenon()
    if asked in ("all", "merge"):
        merging()
    if asked in ("all", "scale"):
        scale(int(rest[1]) if rest[:1] == ["--hosts"] else 0)
    if asked in ("all", "figure"):
        figure(rest[0] if rest else "gossip-layers.png")


if __name__ == "__main__":
    main(sys.argv[1:])
    print(circumstances())
