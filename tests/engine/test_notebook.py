"""Notebook support: callbacks, progress, tables and figures."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.plugins.errors import PluginError
from fedsim.run_folder.formats.rounds import count_complete_rounds
from fedsim.run_folder.formats.summary import read_summary

TOY: dict[str, Any] = {
    "name": "toy <b>",
    "seed": 4,
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.5},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "strategy": {"name": "fedavg"},
    "evaluate": {"every": 2},
}


def test_callback_receives_every_round_and_does_not_change_results(tmp_path: Path) -> None:
    received: list[tuple[int, dict[str, float]]] = []

    def look(round: int, metrics: dict[str, float]) -> None:
        received.append((round, dict(metrics)))
        metrics.clear()

    plain = fedsim.run(TOY, out=tmp_path / "plain")
    with_callback = fedsim.run(TOY, out=tmp_path / "with_callback", callbacks=[look])
    for name in ("params_sha256", "scenario_hash", "schedule_hash", "final", "status"):
        assert with_callback.summary[name] == plain.summary[name]
    assert [round for round, _ in received] == [0, 1, 2, 3, 4, 5, 6]
    assert [metrics["evaluated"] for _, metrics in received] == [0, 0, 2, 2, 4, 4, 6]
    for metric in ("test_loss", "cohort_size"):
        rows = plain.rounds.query("metric == @metric")
        expected = dict(zip(rows["round"], rows["value"], strict=True))
        assert {round: metrics[metric] for round, metrics in received if round in expected} == expected


def test_callback_returning_true_stops_run(tmp_path: Path) -> None:
    short = fedsim.run(TOY | {"rounds": 3}, out=tmp_path / "short")
    run = fedsim.run(TOY, out=tmp_path / "run", callbacks=lambda round, metrics: round >= 3)
    assert (run.status, run.summary["rounds"]) == ("stopped", 3)
    assert "after round 3" in run.summary["reason"]
    assert run.summary["final"] == short.summary["final"]
    assert run.summary["params_sha256"] == short.summary["params_sha256"]
    assert fedsim.resume(run.folder).summary["rounds"] == 3


@pytest.mark.slow
@pytest.mark.parametrize("end", [2, 3])
@pytest.mark.usefixtures("quick_hosts")
def test_callback_stops_in_same_round_on_worker_processes(end: int, tmp_path: Path) -> None:
    engines: list[dict[str, Any]] = [{"kind": "serial"}, {"kind": "processes", "hosts": 2}]
    ends = {}
    for engine in engines:
        received: list[int] = []

        def enough(round: int, metrics: dict[str, float], received: list[int] = received) -> bool:
            received.append(round)
            return round == end

        run = fedsim.run(TOY | {"engine": engine}, out=tmp_path / engine["kind"], callbacks=enough)
        assert received == list(range(end + 1))
        ends[str(engine)] = run.status, run.summary["rounds"], run.summary["params_sha256"]
    assert len(set(ends.values())) == 1


@pytest.mark.parametrize("last", [3, 4])
@pytest.mark.slow
def test_callback_error_names_its_line_and_run_can_resume(last: int, tmp_path: Path) -> None:
    def wrong(round: int, metrics: dict[str, float]) -> None:
        if round == last:
            raise ValueError("no such thing")

    line = wrong.__code__.co_firstlineno + 2
    with pytest.raises(
        PluginError, match=f"round {last}, callback wrong: .*test_notebook.py:{line}: ValueError: no such"
    ):
        fedsim.run(TOY | {"checkpoint": {"every": 2}}, out=tmp_path / "run", callbacks=[wrong])
    assert count_complete_rounds(tmp_path / "run") == read_summary(tmp_path / "run")["rounds"] == last
    whole = fedsim.run(TOY, out=tmp_path / "whole")
    assert fedsim.resume(tmp_path / "run").summary["params_sha256"] == whole.summary["params_sha256"]


def test_non_callable_callback_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"callbacks: .* function"):
        fedsim.run(TOY, out=tmp_path / "run", callbacks=["print"])  # type: ignore[list-item]
    assert not (tmp_path / "run").exists()


def test_run_has_progress_output_repr_html_and_plot(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    quiet = fedsim.run(TOY, out=tmp_path / "quiet")
    assert capsys.readouterr().out == ""
    fedsim.run(TOY, out=tmp_path / "loud", verbose=True)
    assert "round 6/6" in capsys.readouterr().out
    assert repr(quiet) == f"Run({quiet.id}, toy <b>, completed after 6 rounds, {tmp_path / 'quiet'})"
    html = quiet._repr_html_()
    assert "toy &lt;b&gt;" in html
    assert "<b>" not in html
    assert f"{quiet.final['test_loss']:.5g}" in html
    axes = quiet.plot().axes
    loss = next(one for one in axes if one.get_title("left") == "test loss" or one.get_title() == "test loss")
    assert np.asarray(loss.lines[0].get_xdata())[-1] == 6
    assert np.asarray(loss.lines[0].get_ydata())[-1] == pytest.approx(quiet.final["test_loss"])


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_comparison_has_progress_output_repr_html_and_plot(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    two = ["fedavg", "fedstale:beta=0.3"]
    found = fedsim.compare(TOY, two, 2, out=tmp_path / "c", parallel=1, verbose=True)
    assert capsys.readouterr().out.count("completed") == 4
    assert repr(found).startswith("Comparison(toy <b>: fedavg, fedstale")
    assert "\n" not in repr(found)
    html = found._repr_html_()
    assert "<b>toy &lt;b&gt;</b>" in html
    assert "difference to FedAvg" in html
    assert "<script" not in html
    figure = found.plot()
    assert any(axes.collections for axes in figure.axes), "curves have bands"
    assert figure._repr_png_().startswith(b"\x89PNG")  # type: ignore[attr-defined]
