"""Comparisons: all strategies see the same clients, the statistics are correct, and no run is repeated."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.results.paired_statistics import RoundsToTarget
from fedsim.analysis.results.target import TargetMetricValue
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.comparison import build_comparison_tables
from fedsim.backends.ray import session as ray_session
from fedsim.core import ScenarioError
from fedsim.data.quadratic import Quadratic
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedstale import FedStale
from fedsim.study.comparison.compare import compare
from fedsim.study.comparison.strategy_lists import (
    build_strategy_label,
    get_compared_methods_by_label,
    load_scenario_with_strategies,
    parse_strategies,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

# By hand calculation, fedavg ends at 63/16 and mifa at 275/108. The optimum is 8/3.
TOY: dict[str, Any] = {
    "name": "toy",
    "rounds": 5,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.5},
    "participation": {"kind": "schedule", "cohorts": [[0, 1], [0, 2], [], [0, 1], [2]]},
    "evaluate": {"every": 1},
}
NOISY: dict[str, Any] = {
    **TOY,
    "name": "noisy",
    "seed": 3,
    "rounds": 12,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]], "noise": 1.0},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
}


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> Comparison:
    with pytest.MonkeyPatch.context() as patch:  # Only the figures of `noisy` are checked, and drawing is slow.
        patch.setattr("fedsim.analysis.comparison_files.render_panels_png", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_vector_figure", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_inline_svg", lambda *_: "")
        return fedsim.compare(TOY, ["fedavg", "mifa"], seeds=2, out=tmp_path_factory.mktemp("toy") / "all")


@pytest.fixture(scope="module")
def noisy(tmp_path_factory: pytest.TempPathFactory) -> Comparison:
    strategies = "fedavg,fedstale:beta=0.3,fedvarp,mifa"
    return fedsim.compare(NOISY, strategies, seeds=3, baseline="mifa", out=tmp_path_factory.mktemp("noisy") / "all")


def test_means_and_paired_differences_match_hand_calculation(toy: Comparison) -> None:
    fedavg, mifa = abs(63 / 16 - 8 / 3), abs(275 / 108 - 8 / 3)
    assert toy.table.loc["fedavg", "distance"] == pytest.approx(fedavg, abs=1e-6)
    assert toy.table.loc["mifa", "distance"] == pytest.approx(mifa, abs=1e-6)
    assert toy.table.loc["mifa", "distance_difference"] == pytest.approx(mifa - fedavg, abs=1e-6)
    assert toy.baseline == "fedavg"
    assert pd.isna(toy.table.loc["fedavg", "distance_difference"])


def test_rounds_to_target_match_hand_calculation(toy: Comparison) -> None:
    # The target is a distance of 0.3 from 8/3. mifa (3, 8/3, ...) reaches it in round 2, fedavg (5/2, ...) in round 1.
    found = Comparison(
        toy.name, toy.folder, toy.strategies, "fedavg", toy.seeds, toy.entries, TargetMetricValue("distance", 0.3)
    )
    assert [one.round for one in found.rounds_to_target["fedavg"]] == [1, 1]
    assert [one.round for one in found.rounds_to_target["mifa"]] == [2, 2]
    assert found.table.loc["mifa", "rounds_to_target_difference"] == 1.0
    never = Comparison(
        toy.name, toy.folder, toy.strategies, "fedavg", toy.seeds, toy.entries, TargetMetricValue("distance", -1.0)
    )
    assert bool(never.table.loc["mifa", "rounds_to_target_censored"])
    assert never.table.loc["mifa", "rounds_to_target"] == 5
    assert pd.isna(never.table.loc["mifa", "rounds_to_target_difference"])
    assert pd.isna(never.table.loc["mifa", "rounds_to_target_p_logrank"])


def test_unreached_target_differs_from_reached_in_last_round(toy: Comparison) -> None:
    late, there = [RoundsToTarget(5, censored=True)] * 2, [RoundsToTarget(5)] * 2
    found = Comparison(
        toy.name, toy.folder, toy.strategies, "fedavg", toy.seeds, toy.entries, TargetMetricValue("distance", 0.3)
    )
    vars(found)["rounds_to_target"] = {"fedavg": there, "mifa": late}
    assert pd.isna(found.table.loc["mifa", "rounds_to_target_difference"])
    table = build_comparison_tables(found)[-1]
    assert [row[1:] for row in table.rows] == [("5", "2/2", "baseline", ""), (">5", "0/2", "–", "0.33")]
    assert table.header[-1] == "p (log-rank)"


def build_comparison(curves: dict[str, list[list[float]]], metric: str, **ends: RunResult) -> Comparison:
    """Return a comparison whose runs measured these values from round 0 on, seed by seed."""
    seeds, good = tuple(range(len(next(iter(curves.values()))))), RunResult(Path(), "completed")
    entries = tuple(
        ComparedRun(label, seed, replace(ends.get(label, good), curves={metric: (range(len(values)), values)}))
        for label, runs in curves.items()
        for seed, values in enumerate(runs)
    )
    return Comparison("toy", Path(), dict.fromkeys(curves), next(iter(curves)), seeds, entries)


def test_run_stopped_without_progress_never_reaches_target() -> None:
    gave_up = RunResult(Path(), "stopped", {"gave_up": True})
    found = build_comparison({"a": [[0.1, 0.2, 0.8]] * 5, "b": [[0.1, 0.1]] * 5}, "test_accuracy", b=gave_up)
    assert found.rounds_to_target["b"] == [RoundsToTarget(2, censored=True)] * 5
    assert found.compute_log_rank_p_value("b") < 0.01


@pytest.mark.parametrize(
    ("metric", "runs", "target"),
    [
        ("test_accuracy", [[0.1, 0.9]], 0.86),
        ("test_loss", [[1252.0, 1250.0004]], 1250.1),
        ("test_loss", [[5.0, 9.0]], None),
        ("test_accuracy", [[0.1, 0.15], [0.2, 0.21]], None),
    ],
)
def test_default_target_lies_between_initial_and_best_values(
    metric: str, runs: list[list[float]], target: float | None
) -> None:
    found = build_comparison({"a": runs}, metric).target
    assert (found and found.value) == target


def test_final_values_may_be_means_of_the_last_evaluations(toy: Comparison) -> None:
    found = Comparison(toy.name, toy.folder, toy.strategies, "fedavg", toy.seeds, toy.entries, last=2)
    expected = (abs(43 / 18 - 8 / 3) + abs(275 / 108 - 8 / 3)) / 2
    assert found.table.loc["mifa", "distance"] == pytest.approx(expected, abs=1e-6)


def test_target_is_chosen_automatically_by_default(toy: Comparison) -> None:
    assert toy.target is not None
    assert toy.target.chosen
    assert toy.target.metric == "test_loss"


def test_strategies_share_participants_within_each_seed(noisy: Comparison) -> None:
    hashes = {seed: {e.outcome.summary["schedule_hash"] for e in noisy.entries if e.seed == seed} for seed in (3, 4, 5)}
    assert all(len(found) == 1 for found in hashes.values())
    assert len(set.union(*hashes.values())) == 3


def test_table_matches_database(noisy: Comparison) -> None:
    frame = noisy.rounds
    assert set(frame["label"]) == {"fedavg", "fedstale:beta=0.3", "fedvarp", "mifa"}
    assert set(frame["seed"]) == {3, 4, 5}
    last = frame[(frame["metric"] == "test_loss") & (frame["round"] == 12)].pivot(
        index="seed", columns="label", values="value"
    )
    assert noisy.table.loc["fedvarp", "test_loss"] == pytest.approx(last["fedvarp"].mean())
    difference = (last["fedvarp"] - last["mifa"]).mean()
    assert noisy.table.loc["fedvarp", "test_loss_difference"] == pytest.approx(difference)
    variance = frame[(frame["metric"] == "update_variance") & (frame["label"] == "mifa")]
    assert noisy.table.loc["mifa", "update_variance"] == pytest.approx(variance.groupby("seed")["value"].mean().mean())


def test_every_run_has_a_folder_and_all_share_one_store(noisy: Comparison) -> None:
    folders = [entry.outcome.folder for entry in noisy.entries]
    assert len(set(folders)) == 12
    assert all((folder / "summary.json").exists() and folder.parent == noisy.folder for folder in folders)
    runs = {entry.outcome.summary["run"] for entry in noisy.entries}
    assert set(fedsim.load(noisy.folder)["run"]) == runs


def test_results_are_written_as_csv_json_png_and_offline_html(noisy: Comparison) -> None:
    table = pd.read_csv(noisy.folder / "comparison.csv", index_col="strategy")
    assert table.loc["fedvarp", "test_loss"] == pytest.approx(noisy.table.loc["fedvarp", "test_loss"])
    content = json.loads((noisy.folder / "comparison.json").read_text())
    assert [found["label"] for found in content["strategies"]] == noisy.labels
    assert content["strategies"][1]["options"]["beta"] == 0.3
    assert len(content["strategies"][0]["measures"]["test_loss"]["values"]) == 3
    assert (noisy.folder / "comparison.png").read_bytes().startswith(b"\x89PNG")
    page = (noisy.folder / "comparison.html").read_text()
    assert "<script src" not in page
    assert "FedStale (β = 0.3)" in page
    assert "<table>" in page


def test_paper_tables_and_figure_are_written(noisy: Comparison) -> None:
    header, *rows = (noisy.folder / "table.md").read_text().splitlines()[:6]
    names = [row.split("|")[1].strip().replace("\\", "").removesuffix(" [true p]") for row in rows[1:]]
    assert names == [*noisy.paper_names.values()]
    assert header.count("|") == rows[1].count("|")
    assert r"\toprule" in (noisy.folder / "table.tex").read_text()
    table = pd.read_csv(noisy.folder / "table.csv", index_col="strategy")
    assert table.loc["fedvarp", "test_loss"] == pytest.approx(noisy.table.loc["fedvarp", "test_loss"])
    assert (noisy.folder / "comparison.pdf").read_bytes().startswith(b"%PDF")


def test_finished_runs_are_reused_when_strategy_is_added(noisy: Comparison) -> None:
    finished: list[ComparedRun] = []
    scenario = load_scenario_with_strategies(NOISY, "fedavg,fedstale:beta=0.3,fedvarp,fedau", [])
    again = compare(scenario, seeds=3, out=noisy.folder, on_result=finished.append)
    assert [entry.outcome.was_reused for entry in finished] == [True, True, True, False] * 3
    assert again.table.loc["fedvarp", "test_loss"] == noisy.table.loc["fedvarp", "test_loss"]


def test_run_with_different_rounds_is_not_reused(toy: Comparison) -> None:
    finished: list[ComparedRun] = []
    compare(
        load_scenario_with_strategies(TOY, "fedavg", ["rounds=6"]), seeds=1, out=toy.folder, on_result=finished.append
    )
    assert not finished[0].outcome.was_reused
    assert finished[0].outcome.summary["rounds"] == 6


def test_data_are_loaded_once_for_each_seed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    loaded, load = [], Quadratic.load

    def counted(self: Quadratic, seed: int, folder: str = ".") -> Any:
        loaded.append(seed)
        return load(self, seed, folder)

    monkeypatch.setattr(Quadratic, "load", counted)
    fedsim.compare(NOISY, "fedavg,mifa", seeds=[7, 9], out=tmp_path / "all")
    assert loaded == [7, 7, 9]  # Once to validate all strategies, and then once for each seed.


def test_diverged_run_is_listed_and_others_continue(tmp_path: Path) -> None:
    found = fedsim.compare({**TOY, "client": {"lr": 0.5}}, "mifa,fedavg:server_lr=1e30", seeds=2, out=tmp_path / "all")
    assert found.exit_code == 6
    assert [(entry.label, entry.outcome.status) for entry in found.failed] == [
        ("fedavg:server_lr=1e+30", "diverged"),
        ("fedavg:server_lr=1e+30", "diverged"),
    ]
    assert found.table.loc["fedavg:server_lr=1e+30", "failed"] == 2
    assert np.isnan(found.table.loc["fedavg:server_lr=1e+30", "distance"])
    assert "diverged: " in (tmp_path / "all" / "comparison.html").read_text()
    assert found.table.loc["mifa", "distance"] == pytest.approx(13 / 108, abs=1e-6)


def test_runs_missing_from_database_are_reported(tmp_path: Path) -> None:
    first = fedsim.compare(TOY, "fedavg,mifa", seeds=1, out=tmp_path / "all")
    for file in (tmp_path / "fedsim.db", *tmp_path.rglob("events.jsonl")):
        file.unlink()
    again = fedsim.compare(TOY, "fedavg,mifa", seeds=1, out=tmp_path / "all")
    assert again.table.loc["mifa", "distance"] == first.table.loc["mifa", "distance"]
    assert (first.runs_missing_from_database, [entry.label for entry in again.runs_missing_from_database]) == (
        [],
        ["fedavg", "mifa"],
    )
    assert again.target is None
    assert "missing" in (tmp_path / "all" / "comparison.html").read_text()


def test_invalid_strategies_are_all_rejected_before_running(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError) as caught:
        fedsim.compare(
            TOY, "fedavg,fedstale:beta=-1,fedvrap,fedvarp:normalise=inverse_probability", out=tmp_path / "all"
        )
    text = str(caught.value)
    assert "compare.1.beta" in text
    assert "did you mean 'fedvarp'?" in text
    assert not (tmp_path / "all").exists()


def test_strategy_that_needs_unknown_probabilities_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"compare\.1\.probabilities: .* participation of kind "):
        fedsim.compare(TOY, "fedavg,fedstale", out=tmp_path / "all")


def test_duplicate_strategy_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"compare: mifa .*twice"):
        fedsim.compare(TOY, "mifa,fedavg,mifa", out=tmp_path / "all")


def test_unrelated_output_folder_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "letter.txt").write_text("dear all")
    with pytest.raises(ScenarioError, match=r"--out .*not empty"):
        fedsim.compare(TOY, "mifa", out=tmp_path)
    fedsim.run(TOY, out=tmp_path / "run", strategy={"name": "mifa"})
    with pytest.raises(ScenarioError, match=r"--out .*/run: "):
        fedsim.compare(TOY, "mifa", out=tmp_path / "run")


def test_unknown_or_ambiguous_baseline_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"--baseline: 'fedavgg' .*did you mean 'fedavg'"):
        fedsim.compare(TOY, "mifa,fedavg", baseline="fedavgg", out=tmp_path / "all")
    with pytest.raises(ScenarioError, match="'fedau'"):
        fedsim.compare(TOY, "fedau:cutoff=2,fedau:cutoff=3", baseline="fedau", out=tmp_path / "all")


def test_strategies_can_be_text_mappings_or_rules() -> None:
    scenario = load_scenario_with_strategies(
        NOISY, ["fedau:cutoff=2", {"name": "fedavg"}, FedStale(beta=0.25), FedAU(cutoff=None)], []
    )
    assert list(get_compared_methods_by_label(scenario)) == [
        "fedau:cutoff=2",
        "fedavg",
        "fedstale:beta=0.25",
        "fedau:cutoff=null",
    ]


def test_compare_list_of_scenario_is_the_default() -> None:
    scenario = load_scenario_with_strategies({**NOISY, "compare": [{"name": "mifa"}, {"name": "fedvarp"}]}, None, [])
    assert list(get_compared_methods_by_label(scenario)) == ["mifa", "fedvarp"]


def test_a_bare_name_inherits_the_options_of_the_scenarios_strategy() -> None:
    scenario = load_scenario_with_strategies({**NOISY, "strategy": {"name": "mifa", "server_lr": 0.5}}, "mifa", [])
    assert build_strategy_label(get_compared_methods_by_label(scenario)["mifa"]) == "mifa:server_lr=0.5"


@pytest.mark.parametrize("text", ["", "fedavg,", "fedstale:beta", "fedstale:beta=", "beta=0.3", ":beta=1"])
def test_malformed_strategy_list_is_rejected(text: str) -> None:
    with pytest.raises(ScenarioError, match=r"--strategies: .*write"):
        parse_strategies(text)


@pytest.mark.ray
def test_runs_share_one_ray_session_and_equal_serial(
    noisy: Comparison, cluster: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened, session = [], ray_session.open_ray_session

    def counted(*arguments: Any, **options: Any) -> Any:
        opened.append(arguments)
        return session(*arguments, **options)

    monkeypatch.setattr(ray_session, "open_ray_session", counted)
    ray = {**NOISY, "engine": {"kind": "ray", "hosts": 1, "address": cluster}}
    found = fedsim.compare(ray, "fedavg,mifa", seeds=1, out=tmp_path / "all")
    assert len(opened) == 1
    serial = {(e.label, e.seed): e.outcome.summary["params_sha256"] for e in noisy.entries}
    assert [e.outcome.summary["params_sha256"] for e in found.entries] == [serial["fedavg", 3], serial["mifa", 3]]
