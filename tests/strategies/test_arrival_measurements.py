"""What fedsim reports about a buffered server: before training, in the terminal, and in the summary."""

import json

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import open_database_for_reading
from fedsim.cli import main

pytestmark = pytest.mark.slow

TWO_SPEEDS = {
    "name": "speeds",
    "rounds": 40,
    "data": {"dataset": "quadratic", "centers": [[0.0], [4.0]], "curvature": [1.0, 3.0]},
    "model": {"name": "point", "init": [1.0]},
    "client": {"local_steps": 1, "lr": 0.01},
    "devices": {"steps_per_s": [1.0, 0.25], "up_bytes_per_s": 1e300, "down_bytes_per_s": 1e300},
    "server": {"kind": "buffered"},
    "strategy": {"name": "fedbuff"},
}


@pytest.fixture
def without_pictures(monkeypatch):
    monkeypatch.setattr("fedsim.analysis.render.figures.render_panels_png", lambda *_, **__: b"")


def show_participation(folder, **sections):
    (folder / "scenario.yaml").write_text(json.dumps(TWO_SPEEDS | sections).replace("1e+300", "1.0e+300"))
    assert main(["participation", str(folder / "scenario.yaml"), "--out", str(folder)]) == 0
    return json.loads((folder / "participation.json").read_text())


def test_schedule_of_two_speeds_matches_a_hand_calculation(tmp_path, capsys):
    # In every five steps, client 0 arrives four times and client 1 once, with staleness 4. After the first five, one of
    # client 0's four updates has staleness 1.
    found = show_participation(tmp_path)
    assert (found["virtual_s"], found["arrivals"]) == (32.0, [32, 8])
    assert found["staleness_histogram"] == [25, 7, 0, 0, 8]
    weights = np.array([25 + 7 / np.sqrt(2), 8 / np.sqrt(5)])
    assert found["effective_weight"] == pytest.approx(weights / weights.sum())
    assert f"{weights[1] / weights.sum():.4f}" in capsys.readouterr().out
    assert {path.stem for path in tmp_path.glob("*.png")} == {"participation", "schedule", "staleness", "weights"}


@pytest.mark.usefixtures("without_pictures")
@pytest.mark.parametrize(
    "sections",
    [
        {"strategy": {"name": "fedasync"}, "stop": {"max_virtual_s": 10}},
        {"strategy": {"name": "ca2fl"}, "server": {"kind": "buffered", "buffer": 3, "max_staleness": 1}},
        {"strategy": {"name": "fedstale_async"}, "faults": {"crash": 0.2}, "on_client_error": "drop"},
        {"strategy": {"name": "mifa"}, "client": {"local_steps": 1, "lr": 0.01, "schedule": {"kind": "inverse_sqrt"}}},
    ],
    ids=lambda sections: sections["strategy"]["name"],
)
def test_the_prediction_equals_what_the_run_measures(tmp_path, sections):
    predicted = show_participation(tmp_path, **sections)
    run = fedsim.run(tmp_path / "scenario.yaml", out=tmp_path / "run")
    with open_database_for_reading(run.folder) as store:
        measured = store.vectors(run.summary["run"], "effective_weight")[predicted["rounds"]]
    np.testing.assert_allclose(predicted["effective_weight"], measured, atol=1e-12)
    assert run.summary["staleness"] == predicted["staleness"]
    last = run.rounds[run.rounds["round"] == predicted["rounds"]].set_index("metric")["value"]
    for name in ("virtual_s", "client_updates", "objective_tv"):
        assert last[name] == pytest.approx(predicted[name])


@pytest.mark.usefixtures("without_pictures")
def test_weights_that_depend_on_the_updates_are_not_predicted(tmp_path):
    strategy = {"name": "fedstale", "beta": "per_client", "probabilities": "estimated"}
    assert show_participation(tmp_path, strategy=strategy)["effective_weight"] is None


def test_the_terminal_shows_time_updates_and_staleness_after_a_resume(tmp_path, capsys):
    fedsim.run(TWO_SPEEDS, out=tmp_path, rounds=20)
    assert main(["resume", str(tmp_path), "--rounds", "40"]) == 0
    printed = " ".join(capsys.readouterr().out.split())
    assert "simulated 32.0 s updates 40" in printed
    assert "mean 0.975, median 0, 95th percentile 4, maximum 4" in printed
