"""The picture of a partition: client sizes, and stacked label shares, with clients sorted by their main label."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.analysis.views.chart import AxisOptions, Boxes, Line, Mark, Plot
from fedsim.data.partition_summary import PartitionSummary

MAX_BARS = 200
"""The maximum number of bars in the plot. With more clients, adjacent clients share a bar."""
MAX_NAMED_CLIENTS = 50
MAX_NAMED_LABELS = 10


def chart_partition(summary: PartitionSummary, title: str) -> list[Plot]:
    """Return each client's size, and its label distribution beside that of all data."""
    order = np.lexsort((-summary.label_shares.max(axis=1), summary.label_shares.argmax(axis=1)))
    count = len(order)
    total = len(summary.num_examples)
    bars = np.split(order, np.linspace(0, count, min(count, MAX_BARS) + 1).round().astype(int)[1:-1])
    width = 0.84 if len(bars) <= 100 else 1.0
    left = np.arange(len(bars)) - width / 2
    overall_left = 1.02 * len(bars) - 0.5
    overall_width = max(width, 0.025 * len(bars))
    names = map(str, summary.sampled_clients[order]) if count <= MAX_NAMED_CLIENTS else ()
    x_label = "clients, ordered by main label"
    if count < total:
        x_label = f"{count:,} of {total:,} {x_label}"
    if len(bars) < count:
        x_label += f"; each bar stands for about {count / len(bars):.0f}"
    x = AxisOptions(
        x_label,
        limits=(-0.5, overall_left + overall_width),
        ticks=dict([*enumerate(names), (overall_left + overall_width / 2, "all")]),
    )

    sizes = summary.num_examples[summary.sampled_clients]
    marks: list[Mark] = [Boxes(left, width, 0, [np.median(sizes[bar]) for bar in bars], style=None)]
    if len(bars) < count:
        marks.append(Line(range(len(bars)), [sizes[bar].max() for bar in bars], "largest (bar: median)", marker="."))
    y = AxisOptions("examples", is_log=sizes.max() > 30 * np.median(sizes))

    shares = np.array([*(summary.label_shares[bar].mean(axis=0) for bar in bars), summary.overall_label_shares]).T
    bottoms = shares.cumsum(axis=0) - shares
    lefts = [*left, overall_left]
    widths = [*[width] * len(bars), overall_width]
    stack = [Boxes(lefts, widths, bottoms[k], shares[k], str(k), k) for k in range(len(shares))]
    if len(shares) > MAX_NAMED_LABELS:
        stack = [Boxes(lefts, widths, bottoms, shares, shades=np.indices(shares.shape)[0].ravel())]
    return [
        Plot(title, replace(x, label="", ticks={}), y, marks),
        Plot("Labels", x, AxisOptions("share of each label", (0, 1)), stack, AxisOptions("label", is_count=True)),
    ]
