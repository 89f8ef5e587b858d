"""Plots of a participation schedule: participants per round, cohort sizes, gaps, and label distribution.

The colors are from Okabe and Ito (2008), which are distinguishable for color-blind readers and in grayscale.
matplotlib is imported on first use. No window is opened and pyplot's global state is not used.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import cycle, product
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.participation.schedules.statistics import (
    Counts,
    ScheduleSummary,
    compute_label_shares,
    correlate_labels_with_participation,
)
from fedsim.system.plot_style import AXIS_COLOR, STYLE, TEXT_COLOR, label_log_axis_with_plain_numbers

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

BLUE, ORANGE, GREEN = "#0072B2", "#E69F00", "#009E73"
GROUP_COLORS = (BLUE, ORANGE, GREEN, "#CC79A7", "#D55E00", "#56B4E9")
PLOT_STYLE: dict[Any, Any] = STYLE | {"axes.titlepad": 10, "legend.fontsize": 9}
NOTE_STYLE: dict[str, Any] = {"loc": "right", "fontsize": 8.5, "fontweight": "normal", "color": "#6A6A6A"}


def write_schedule_plots(
    folder: Path, title: str, summary: ScheduleSummary, label_counts: Counts | None, rates: Vector
) -> list[Path]:
    """Save plots of which clients take part in each round, and return the paths of the files.

    Each plot gets its own file, and participation.png shows all of them. If the data has class labels, one plot shows
    how participation shifts the class distribution. That plot uses two arguments, which must describe the same clients,
    either all of them or a sample:

    - `label_counts`: each client's number of examples per class, with shape (clients, classes).
    - `rates`: each client's participation rate.
    """
    panels: dict[str, Callable[[Axes], None]] = {
        "presence": partial(draw_participation_heat_map, summary=summary),
        "cohorts": partial(draw_cohort_sizes, summary=summary),
        "gaps": partial(draw_participation_gap_histogram, summary=summary),
    }
    if label_counts is not None and label_counts.shape[1] > 1:
        panels["labels"] = partial(draw_label_distribution, label_counts=label_counts, rates=rates)
    layout = [["presence", "cohorts"], ["gaps", "labels" if "labels" in panels else "gaps"]]
    if summary.groups:
        panels["groups"] = partial(draw_group_participation, summary=summary)
        layout.append(["groups", "groups"])
    return save_plots_and_overview_grid(
        folder, title, panels, layout, height=3.8 * len(layout), width_ratios=[1.1, 1.0]
    )


def save_plots_and_overview_grid(
    folder: Path, title: str, panels: Mapping[str, Callable[[Axes], None]], layout: Any, height: float, **ratios: Any
) -> list[Path]:
    """Save each plot in `panels` as NAME.png, and all of them in a grid as participation.png. Return the paths."""
    from matplotlib import rc_context

    folder.mkdir(parents=True, exist_ok=True)
    with rc_context(PLOT_STYLE):
        figures = {"participation": create_figure(12, height)}
        figures["participation"].suptitle(title, x=0.012, ha="left", fontsize=14, fontweight="bold")
        overview = figures["participation"].subplot_mosaic(layout, **ratios)
        for name, draw in panels.items():
            figures[name] = create_figure(7.2, 3.9)
            draw(overview[name])
            draw(figures[name].add_subplot())
        for name, figure in figures.items():
            figure.savefig(folder / f"{name}.png", dpi=150)
    return [folder / f"{name}.png" for name in figures]


def create_figure(width: float, height: float) -> Figure:
    """Return an empty Matplotlib figure with the given width and height in inches."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height))
    figure.set_layout_engine("constrained", w_pad=0.14, h_pad=0.12)
    FigureCanvasAgg(figure)
    return figure


def add_horizontal_grid(axes: Axes) -> None:
    """Draw light horizontal grid lines behind the data of a plot."""
    axes.grid(axis="y", color="#E8E8E8", lw=0.8)
    axes.set_axisbelow(True)


def draw_participation_heat_map(axes: Axes, summary: ScheduleSummary) -> None:
    """Draw a heat map of participation by client and round. In a large schedule, each cell is an average."""
    from matplotlib.colors import LinearSegmentedColormap
    from matplotlib.ticker import MaxNLocator

    ramp = LinearSegmentedColormap.from_list("presence", ["#FFFFFF", "#CFE3F1", "#56A0D3", "#00508A", "#002B4F"])
    exact = summary.heat_map.shape == (summary.num_clients, summary.rounds)
    # Scale to the largest value, because block averages may all be too small to see.
    top = 1.0 if exact else float(summary.heat_map.max()) or 1.0
    extent = (0.5, summary.rounds + 0.5, summary.num_clients - 0.5, -0.5)
    image = axes.imshow(
        summary.heat_map, aspect="auto", interpolation="nearest", cmap=ramp, vmin=0, vmax=top, extent=extent
    )
    axes.spines[:].set_visible(True)
    axes.set(xlabel="round", ylabel="client", title="Participants")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:,.0f}")
    if summary.groups:
        _mark_groups(axes, summary)
    if not exact:
        bar = axes.figure.colorbar(image, ax=axes, pad=0.02, fraction=0.05)
        bar.outline.set_visible(False)
        axes.set_title(_describe_heat_map_cell_size(summary), **NOTE_STYLE)


def _mark_groups(axes: Axes, summary: ScheduleSummary) -> None:
    sizes = np.array([size for size, _ in summary.groups.values()])
    ends = np.cumsum(sizes) - 0.5
    for end in ends[:-1]:
        axes.axhline(end, color=ORANGE, lw=1.4)
    # Move the labels of small groups apart.
    spacing = summary.num_clients * min(0.07, 1 / len(sizes)) * np.arange(len(sizes))
    middles = np.minimum(np.maximum.accumulate(ends - sizes / 2 - spacing), ends[-1] - spacing[-1]) + spacing
    axes.set_yticks(middles, [f"{name} ({size:,})" for name, (size, _) in summary.groups.items()])
    axes.tick_params(axis="y", length=0)
    axes.set_ylabel("")


def draw_group_participation(axes: Axes, summary: ScheduleSummary) -> None:
    """Draw the share of each named group that takes part in each round."""
    lines = []
    for (size, counts), (style, color) in zip(summary.groups.values(), cycle(product(("-", "--", ":"), GROUP_COLORS))):
        rounds, _, _, shares = _downsample_per_round_values(counts / size)
        lines += axes.plot(rounds, shares, color=color, ls=style, lw=1.4, drawstyle="steps-mid")
    axes.set(xlabel="round", ylabel="share of the group", title="Participation by group")
    axes.set(xlim=(1, max(summary.rounds, 2)), ylim=(0, 1.2), yticks=np.linspace(0, 1, 5))
    axes.legend(lines, list(summary.groups), loc="upper right", ncols=6, borderaxespad=0.1)
    add_horizontal_grid(axes)


def _describe_heat_map_cell_size(summary: ScheduleSummary) -> str:
    clients, rounds = (
        -(-summary.num_clients // summary.heat_map.shape[0]),
        -(-summary.rounds // summary.heat_map.shape[1]),
    )
    of_clients = f"{clients:,} clients" if clients > 1 else "1 client"
    of_rounds = f"{rounds:,} rounds" if rounds > 1 else "1 round"
    return f"each cell averages {of_clients} x {of_rounds}"


def draw_cohort_sizes(axes: Axes, summary: ScheduleSummary) -> None:
    """Draw the cohort size per round, its expected value, and markers for empty rounds."""
    rounds = np.arange(1, summary.rounds + 1)
    edges, low, high, middle = _downsample_per_round_values(summary.cohort_sizes.astype(np.float64))
    if len(edges) < summary.rounds:
        axes.fill_between(edges, low, high, color=BLUE, alpha=0.25, lw=0, label="smallest to largest")
        axes.plot(edges, middle, color=BLUE, lw=1.4, label="mean")
    else:
        axes.plot(
            rounds, summary.cohort_sizes, color=BLUE, lw=1.2, marker="." if summary.rounds <= 80 else "", label="cohort"
        )
    if summary.probabilities is not None:
        axes.axhline(float(summary.probabilities.sum()), color=ORANGE, lw=1.6, ls="--", label="expected")
    empty = rounds[summary.cohort_sizes == 0]
    if empty.size:
        marks = axes.plot(empty, np.zeros(empty.size), ls="", marker="v", ms=6, color=TEXT_COLOR, zorder=5)
        marks[0].set(clip_on=False, label=f"empty ({empty.size:,})")
    axes.set(xlabel="round", ylabel="clients", title="Cohort size", xlim=(1, max(summary.rounds, 2)))
    axes.set_ylim(0, max(float(summary.cohort_sizes.max()), 1.0) * 1.18)
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:,.6g}")
    add_horizontal_grid(axes)
    axes.legend(loc="upper right", ncols=4, borderaxespad=0.1, handlelength=1.6, columnspacing=1.2)


def _downsample_per_round_values(values: Vector, max_bins: int = 400) -> tuple[Vector, Vector, Vector, Vector]:
    """Downsample a series with one value per round for plotting, by grouping consecutive rounds into bins.

    Return each bin's middle round and its minimum, maximum and mean value.
    """
    parts = np.array_split(np.arange(len(values)), min(max_bins, len(values)))
    middle = [float(part.mean()) + 1 for part in parts]
    summed = [(values[part].min(), values[part].max(), values[part].mean()) for part in parts]
    low, high, mean = np.array(summed).T
    return np.array(middle), low, high, mean


def draw_participation_gap_histogram(axes: Axes, summary: ScheduleSummary) -> None:
    """Draw a histogram of the number of rounds between consecutive participations of a client."""
    from matplotlib.ticker import MaxNLocator

    axes.set(xlabel="rounds between a client's participations", ylabel="share of gaps", title="Gaps")
    total = int(summary.gap_histogram.sum())
    if total == 0:
        axes.text(
            0.5,
            0.5,
            "no client participated twice",
            ha="center",
            va="center",
            transform=axes.transAxes,
            color=AXIS_COLOR,
        )
        axes.set(xticks=[], yticks=[])
        return
    longest = int(np.flatnonzero(summary.gap_histogram)[-1])
    shares = summary.gap_histogram[1 : longest + 1] / total
    width = max(1, -(-longest // 60))
    bars = np.add.reduceat(shares, np.arange(0, longest, width))
    starts = 1 + width * np.arange(len(bars))
    axes.bar(starts + (width - 1) / 2, bars, width=0.86 * width, color=GREEN)
    axes.set_xlim(0.5 - 0.2 * width, starts[-1] + width - 0.5 + 0.2 * width)
    if width > 1:
        axes.set_title(f"bin width: {width} rounds", **NOTE_STYLE)
    mean = float((np.arange(1, longest + 1) * shares).sum())
    axes.axvline(mean, color=TEXT_COLOR, lw=1.2, ls=":")
    right = mean < 0.7 * longest
    axes.annotate(
        f"mean {mean:.3g}",
        (mean, 0.96),
        xycoords=("data", "axes fraction"),
        xytext=(5 if right else -5, 0),
        textcoords="offset points",
        ha="left" if right else "right",
        va="top",
    )
    if longest > 12 and bars.max() > 30 * max(float(np.median(bars[bars > 0])), 1e-12):
        axes.set_yscale("log")
        label_log_axis_with_plain_numbers(axes.yaxis)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    add_horizontal_grid(axes)


def draw_label_distribution(axes: Axes, label_counts: Counts, rates: Vector) -> None:
    """Plot how client participation shifts the class distribution.

    The plot shows each class's share of all data and of the participants' data, and its correlation with participation.
    """
    overall, sampled = compute_label_shares(rates, label_counts)
    correlations = correlate_labels_with_participation(rates, label_counts)
    shown = np.arange(len(overall)) if len(overall) <= 20 else np.sort(np.argsort(-np.abs(sampled - overall))[:20])
    positions = np.arange(len(shown))
    axes.bar(positions - 0.2, overall[shown], 0.38, color="#BDBDBD", label="all data")
    axes.bar(positions + 0.2, sampled[shown], 0.38, color=BLUE, label="participants' data")
    top = float(max(overall[shown].max(), sampled[shown].max()))
    for position, label in zip(positions, shown, strict=True):
        value = correlations[label]
        text = "" if np.isnan(value) else f"{value:+.2f}".replace("-", "\N{MINUS SIGN}")
        height = max(overall[label], sampled[label]) + 0.02 * top
        axes.text(
            float(position),
            height,
            text,
            ha="center",
            va="bottom",
            fontsize=8.5 if len(shown) <= 12 else 7,
            color=TEXT_COLOR,
        )
    axes.set(xticks=positions, xticklabels=[str(label) for label in shown], xlabel="label", ylabel="share")
    axes.set_ylim(0, 1.28 * top)
    subset_note = "" if len(shown) == len(overall) else f" ({len(shown)} of {len(overall)} that differ most)"
    subtitle = "all clients take part equally" if np.isnan(correlations).all() else "correlation with participation"
    axes.set_title(f"Labels; {subtitle}{subset_note}")
    axes.legend(loc="upper right", ncols=2, borderaxespad=0.1)
    add_horizontal_grid(axes)
