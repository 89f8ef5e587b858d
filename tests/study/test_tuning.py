"""Tuning: the best values for each method of a comparison, found without the test set and with other seeds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pandas as pd
import pytest

import fedsim
from fedsim.analysis.comparison import Comparison
from fedsim.analysis.tuning import GridSearchResults, TuningCandidateResult, summarize_tuning
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import EarlyStoppingConfig, from_dict
from fedsim.study.tuning.planning import HyperparameterTuningOptions, build_tuning_grid

TOY: dict[str, Any] = {
    "name": "toy",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "engine": {"kind": "serial"},
}
DIGITS: dict[str, Any] = {
    "name": "digits",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 5},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "lr": 0.01},
    "engine": {"kind": "serial"},
}


@pytest.fixture(scope="module")
def tuned(tmp_path_factory: pytest.TempPathFactory) -> Comparison:
    entries = ["fedavg", "fedstale", {"name": "slow", "client": {"lr": 0.001}}]
    tune = {"client.lr": [0.001, 0.5, 1.0], "strategy.server_lr": [1.0]}
    out = tmp_path_factory.mktemp("tuned") / "all"
    with pytest.MonkeyPatch.context() as patch:  # Drawing the figures would take longer than the runs.
        patch.setattr("fedsim.analysis.comparison_files.render_panels_png", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_vector_figure", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_inline_svg", lambda *_: "")
        return fedsim.compare(DIGITS, entries, seeds=2, tune=tune, tune_seeds=2, out=out)


@pytest.mark.slow
def test_each_method_uses_its_best_value_on_the_validation_split(tuned: Comparison) -> None:
    assert tuned.tuning is not None
    picked = {
        label: one.values["client.lr"]
        for label, one in tuned.tuning.best_settings_by_method.items()
        if "client.lr" in one.values
    }
    frame = tuned.tuning.frame.astype({"client.lr": float})
    means = frame[frame["strategy"] == "fedavg"].groupby("client.lr")["value"].mean()
    assert picked["fedavg"] == means.idxmax() > 0.001
    chosen = tuned.entries[0].outcome.folder
    alone = fedsim.run(DIGITS, client__lr=picked["fedavg"], seed=0, out=tuned.folder.parent / "alone")
    assert alone.summary["params_sha256"] == tuned.entries[0].outcome.summary["params_sha256"], chosen


@pytest.mark.slow
def test_tuning_uses_separate_seeds_and_a_validation_split(tuned: Comparison) -> None:
    assert tuned.tuning is not None
    assert not {*tuned.tuning.seeds} & {*tuned.seeds}
    runs = [fedsim.load(tuned.folder / "tuning"), fedsim.load(tuned.folder)]
    assert [sorted(frame["seed"].unique()) for frame in runs] == [[*tuned.tuning.seeds], [*tuned.seeds]]
    scenario = next((tuned.folder / "tuning").glob("*/scenario.yaml")).read_text()
    assert "validation: 0.2" in scenario
    assert "validation" not in (tuned.entries[0].outcome.folder / "scenario.yaml").read_text()


@pytest.mark.slow
def test_key_that_a_variant_sets_is_not_tuned(tuned: Comparison) -> None:
    assert tuned.tuning is not None
    assert tuned.tuning.skip_reasons == {("slow", "client.lr"): "the entry sets it explicitly"}
    assert tuned.tuning.best_settings_by_method["slow"].values == {"strategy.server_lr": 1.0}


@pytest.mark.slow
def test_tuning_results_are_written_to_csv_html_and_json(tuned: Comparison) -> None:
    table = pd.read_csv(tuned.folder / "tuning.csv")
    assert len(table) == 2 * (3 + 3 + 1)
    assert "held out" in (tuned.folder / "comparison.html").read_text()
    assert '"tuning"' in (tuned.folder / "comparison.json").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_compared_runs_train_on_the_validation_split_too(tmp_path: Path) -> None:
    tune = {"strategy.beta": [0.5]}  # FedAvg has no such option.
    held = DIGITS | {"validation": 0.3}
    found = fedsim.compare(held, ["fedavg", "fedstale"], seeds=1, tune=tune, tune_seeds=1, out=tmp_path / "all")
    assert found.tuning is not None
    assert found.tuning.validation_fraction == 0.3
    texts = [(entry.outcome.folder / "scenario.yaml").read_text() for entry in found.entries]
    assert ["validation" in text for text in texts] == [False, False]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_repeated_comparison_reuses_the_tuning_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "s.yaml"
    file.write_text(
        "name: toy\nrounds: 2\ndata: {dataset: quadratic, centers: [[0.0], [2.0]]}\n"
        "model: {name: point, init: [4.0]}\ncompare: [{name: fedavg}, {name: fedstale}]\n"
    )
    command = ["compare", str(file), "--tune", "client.lr=0.1,0.5", "--tune", "strategy.beta=0.5,1"]
    command += ["--tune-seeds", "1", "--seeds", "1", "--details", "--out", str(tmp_path / "all")]
    assert main(command) == 0
    first = capsys.readouterr()
    assert "picked for FedAvg: client.lr=0.5 (at the edge of client.lr)" in first.err
    assert "strategy.beta not tuned for FedAvg: it has no such option" in first.err
    assert "loss on the objective itself (last round; lower is better; seeds 100000)" in first.out
    (tmp_path / "all" / "comparison.json").unlink()  # as after a kill between tuning and the end
    assert main(command) == 0
    assert "6 runs, 6 of them finished before" in capsys.readouterr().err


def test_diverged_value_ranks_last_and_ties_go_to_the_first() -> None:
    nan = float("nan")
    cells = (
        TuningCandidateResult("a", {"x": 1}, (0.1, nan)),
        TuningCandidateResult("a", {"x": 2}, (9.0, 9.0)),
        TuningCandidateResult("a", {"x": 3}, (9.0, 9.0)),
    )
    found = GridSearchResults("test_loss", 0.2, {"x": (1, 2, 3)}, (7, 8), cells)
    assert found.best_settings_by_method["a"].values == {"x": 2}
    assert found.describe_candidate_selection(found.best_settings_by_method["a"]) == "picked"
    lost = GridSearchResults("test_loss", 0.2, {"x": (1,)}, (7, 8), cells[:1])
    assert summarize_tuning(lost, {}) == ["picked for a: x=1 (although every setting had an unfinished run)"]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_tuning_score_excludes_round_zero(tmp_path: Path) -> None:
    tune = {"client.lr": [0.1]}
    found = fedsim.compare(TOY, ["fedavg"], seeds=1, last=9, tune=tune, tune_seeds=1, out=tmp_path / "all")
    assert found.tuning is not None
    assert found.tuning.grid_points[0].results == (found.entries[0].outcome.final["test_loss"],)
    assert "(last evaluation, although 9 were requested; lower" in found.tuning.as_table().title


def test_tuning_runs_do_not_stop_at_the_target() -> None:
    scenario = from_dict(TOY | {"stop": {"metric": "test_loss", "target": 0.1, "max_bytes": 99}})
    (cell,) = build_tuning_grid(
        HyperparameterTuningOptions({"client.lr": (0.1,)}), {"fedavg": scenario}, {"fedavg": ()}, [0]
    ).points
    assert (cell.tuning_scenario.stop, cell.comparison_scenario.stop) == (
        EarlyStoppingConfig(max_bytes=99),
        scenario.stop,
    )


def test_a_metric_that_no_run_of_the_grid_has_is_rejected_before_any_runs(tmp_path: Path) -> None:
    message = "--tune-metric: test_accuracy "
    with pytest.raises(ScenarioError, match=message):
        fedsim.compare(TOY, ["fedavg"], tune={"client.lr": [1]}, tune_metric="test_accuracy", out=tmp_path / "all")
    assert not (tmp_path / "all").exists()


@pytest.mark.parametrize(
    ("tune", "message"),
    [
        ({"client.lrr": [1]}, "--tune client.lrr: none of the methods has such an option; did you mean 'lr'?"),
        ({"strategy.beta": [1]}, "--tune strategy.beta: "),
        ({"seed": [1]}, "--tune seed: "),
        ({"client.lr": [0.1, -1]}, "--tune client.lr=-1 (fedavg): client.lr: "),
        ({"client.lr": [1, 1]}, "--tune client.lr: 1 "),
    ],
)
def test_invalid_tune_option_is_rejected(tune: dict[str, Any], message: str, tmp_path: Path) -> None:
    with pytest.raises(ScenarioError) as error:
        fedsim.compare(TOY, ["fedavg"], tune=tune, out=tmp_path / "all")
    assert str(error.value).startswith(message)
    assert not (tmp_path / "all").exists()


def test_tuning_options_without_effect_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"--tune-metric: .*--tune"):
        HyperparameterTuningOptions.from_options(None, metric="test_loss")
    entries = ["fedavg", {"name": "half", "validation": 0.5}]
    with pytest.raises(ScenarioError, match=r"--tune: .*`validation`"):
        fedsim.compare(DIGITS, entries, seeds=1, tune={"client.lr": [0.1, 0.2]}, out=tmp_path / "all")
