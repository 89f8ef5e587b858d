"""Caveats reach every table, and name the methods and settings that they concern."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fedsim.analysis.comparison import Comparison
from fedsim.analysis.render.html import render_html
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.render.markdown import render_markdown
from fedsim.analysis.render.text import render_text
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.results.facts import list_caveats
from fedsim.analysis.results.x_axis import locate_rounds
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.comparison import build_answer, build_paper_table
from fedsim.analysis.views.dashboard import AXES

GOOD, COLLAPSED = (0.9, 0.88, 0.86), (0.9, 0.2, 0.86)


def compare(metric="test_accuracy", summary=(), **finals):
    entries = tuple(
        ComparedRun(
            label, seed, RunResult(Path("none"), "completed", dict(summary), curves={metric: ([0, 1], [0.1, end])})
        )
        for label, ends in finals.items()
        for seed, end in enumerate(ends)
    )
    names = {label: label.upper() for label in finals}
    return Comparison("toy", Path(), dict.fromkeys(finals), "a", (0, 1, 2), entries, paper_names=names)


@pytest.mark.parametrize("render", [render_text, render_markdown, render_latex, render_html])
@pytest.mark.parametrize("build", [build_answer, build_paper_table])
def test_a_collapsed_seed_is_named_in_every_format(build, render):
    assert "B: test accuracy collapsed on seed 1" in render(build(compare(a=GOOD, b=COLLAPSED)))


@pytest.mark.parametrize(("metric", "is_named"), [("test_loss", True), ("consensus_distance", False)])
def test_only_a_measure_of_learning_can_collapse(metric, is_named):
    notes = list_caveats({"": compare(metric, a=(0.01, 0.01, 0.5))._results}, metric)
    assert ("collapsed" in str(notes)) == is_named


def test_a_caveat_names_only_what_sets_it_apart():
    none, one, both = (compare(a=a, b=b)._results for a, b in ((GOOD, GOOD), (GOOD, COLLAPSED), (COLLAPSED, COLLAPSED)))
    for settings, start in (({"x": none, "y": one}, "B in y: "), ({"x": one, "y": one}, "B: "), ({"x": both}, "Test")):
        (note,) = list_caveats(settings, "test_accuracy")
        assert note.startswith(start)


@pytest.mark.parametrize(("section", "is_ranked"), [({"assumes": ""}, True), ({"unreliable": "correlated"}, False)])
def test_an_unreliable_variance_is_marked_and_not_ranked(section, is_ranked):
    comparison = compare("sampling_variance", {"sampling_variance": section, "rounds": 1}, a=GOOD, b=(0.1, 0.11, 0.12))
    text = render_markdown(build_paper_table(comparison))
    assert ("**" in text) == ("correlated" not in text) == ("unreliable" not in comparison.panels[0].title) == is_ranked


def test_a_spectral_gap_of_zero_is_explained():
    (note,) = list_caveats({"": compare("spectral_gap", a=GOOD, b=(0.5, 1e-16, 0.5))._results}, "spectral_gap")
    assert note.startswith("B: ")


def test_the_answer_counts_the_runs_that_a_mean_leaves_out():
    whole = compare(a=GOOD, b=GOOD)
    *kept, last = whole.entries
    failed = replace(last, outcome=replace(last.outcome, status="failed", exit_code=1))
    (note,) = {*build_answer(replace(whole, entries=(*kept, failed))).notes[1:]} - {*build_answer(whole).notes}
    assert note.startswith("B:")
    assert "1 failed" in note


def test_the_dashboard_counts_the_bytes_between_peers_once():
    runs = compare(a=GOOD)._results.runs
    run, rounds = runs.runs[0], np.array([1])
    runs.add_curves({(run.row.run, f"bytes_{way}"): (rounds, np.array([8.0])) for way in ("up", "down", "exchanged")})
    assert locate_rounds(runs, [run], AXES["bytes"][1], rounds).tolist() == [8]
