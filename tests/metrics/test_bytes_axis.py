"""Curves over bytes, for strategies that send different amounts."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.render.html import page
from fedsim.analysis.render.layout import draw_screen_figure
from fedsim.analysis.results.confidence_bands import compute_confidence_band
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.views.budgets import plot_against_bytes_sent
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.store.run_folders import describe_run

ROUNDS = np.array([1, 2, 3, 4])


def panel(*labels: str) -> MetricSubplot:
    curves = {
        label: compute_confidence_band([(np.array([0, 2, 4]), np.array([0.1, 0.5, 0.9]))] * 2) for label in labels
    }
    return MetricSubplot("test accuracy", curves, "test_accuracy")


def sent(**each):
    """Return two seeds of each method, of which the second sends three times as much."""
    runs = RunSet(
        None, [describe_run(Path(f"{label}{k}"), {"name": label, "seed": k}) for label in each for k in (1, 3)]
    )
    for run in runs.runs:
        if size := each[run.row.name]:
            runs.add_curves({(run.row.run, "bytes_up"): (ROUNDS, np.full(4, run.seed * size))})
    return Results(runs, {label: [run for run in runs.runs if run.row.name == label] for label in each})


@pytest.mark.slow
def test_curves_are_plotted_against_cumulative_bytes() -> None:
    moved = plot_against_bytes_sent(panel("whole", "coded"), sent(whole=1e6, coded=1e4))
    assert moved is not None
    assert moved.title == "test accuracy over bytes"
    np.testing.assert_allclose(moved.curves["whole"].rounds, [0, 4e6, 8e6])  # means of two seeds
    np.testing.assert_allclose(moved.curves["coded"].rounds, [0, 4e4, 8e4])
    assert moved.curves["coded"].mean.tolist() == [0.1, 0.5, 0.9]
    assert render_panels_png("s", [moved]).startswith(b"\x89PNG")
    assert "test accuracy over bytes" in page("s", [moved])


def test_equal_traffic_gets_no_plot_against_bytes() -> None:
    assert plot_against_bytes_sent(panel("a", "b"), sent(a=1e6, b=1e6)) is None
    assert plot_against_bytes_sent(panel("a"), sent(a=1e6)) is None
    assert plot_against_bytes_sent(panel("a", "b"), sent(a=1e6, b=None)) is None


@pytest.mark.slow
def test_codec_comparison_adds_a_plot_against_bytes(tmp_path: Path) -> None:
    scenario = {
        "name": "codecs",
        "rounds": 2,
        "data": {"dataset": "digits", "clients": 4},
        "model": {"name": "linear"},
        "client": {"local_steps": 1, "batch_size": 8},
        "evaluate": {"every": 1},
        "compare": [{"name": "whole", "uplink": None}, {"name": "coded", "uplink": {"codec": "topk", "k": 0.1}}],
    }
    found = fedsim.compare(scenario, seeds=[1], out=tmp_path / "all")
    assert found.panels[-1].title == "test accuracy over bytes"
    html = (tmp_path / "all" / "comparison.html").read_text()
    assert re.search("test accuracy over bytes", html)


def test_logarithmic_axes_show_numbers_and_no_tex() -> None:
    ends = {"short": 10, "long": 10_000}
    curves = {
        label: compute_confidence_band([(np.array([1, end]), np.array([1e2, 1e-5]))] * 2) for label, end in ends.items()
    }
    figure = draw_screen_figure("s", [MetricSubplot("loss", curves, "test_loss", x_axis="bytes_up")])
    axes = figure.axes[0]
    shown = [one.get_text() for axis in (axes.xaxis, axes.yaxis) for one in axis.get_ticklabels(which="both")]
    assert axes.get_xscale() == axes.get_yscale() == "log"
    assert "100" in shown
    assert "$" not in "".join(shown)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_gossip_is_plotted_against_traffic_between_clients(tmp_path: Path) -> None:
    plain = {"name": "gossip", "preset": "plain"}
    lines = [{"name": k, "strategy": plain | {"topology": {"kind": k}}} for k in ("ring", "complete")]
    scenario = {"name": "g", "rounds": 2, "data": {"dataset": "digits", "clients": 4}, "model": {"name": "linear"}}
    last = fedsim.compare(scenario | {"compare": lines}, seeds=[1], out=tmp_path / "all").panels[-1]
    assert isinstance(last, MetricSubplot)
    message = 650 * 4
    assert [curve.rounds[-1] for curve in last.curves.values()] == [2 * edges * message for edges in (8, 12)]
