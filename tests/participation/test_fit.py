"""Fitting a process to a trace recovers the parameters that generated the trace."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from typer import Typer
from typer.testing import CliRunner

from fedsim.cli.scenario.participation import participation
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.participation.config import Participation
from fedsim.participation.modulations.sine import Sine
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.markov import Markov
from fedsim.participation.trace_fitting import (
    AvailabilityMatrix,
    fit_cyclic_availability,
    fit_markov_availability,
    fit_process_to_trace,
    fit_sine_availability,
    read_trace_availability,
    sample_availability,
)

app = Typer()
app.command()(participation)


def generate_trace(config: Participation, clients: int = 60, rounds: int = 400) -> AvailabilityMatrix:
    return sample_availability(config.process(EnvironmentInfo(3, clients)), rounds)


def write(path: Path, available: AvailabilityMatrix, round_s: int) -> str:
    """Write an availability matrix as a trace file, with one window per client and round."""
    rows = [f"{c},{r * round_s},{(r + 1) * round_s}" for r, c in np.argwhere(available).tolist()]
    path.write_text("\n".join(["client,start_s,end_s", *rows]))
    return str(path)


def test_markov_fit_matches_hand_calculation() -> None:
    result = fit_markov_availability(np.array([[0, 1], [1, 1], [1, 0], [0, 1]], bool))
    # Clients return in 2 of 2 transitions from absence, and leave in 2 of 4 transitions from presence.
    assert isinstance(result.config, Markov)
    assert (result.config.activation, result.config.probabilities) == (1.0, pytest.approx(2 / 3))


def test_fits_recover_generating_parameters() -> None:
    chain = fit_markov_availability(generate_trace(Markov(probabilities=0.3, activation=0.1)))
    assert isinstance(chain.config, Markov)
    assert abs(chain.config.probabilities - 0.3) < 4 * chain.errors["p"] < 0.1  # type: ignore[operator]
    assert abs(chain.config.activation - 0.1) < 4 * chain.errors["activation"] < 0.02
    turns = fit_cyclic_availability(generate_trace(Cyclic(probabilities=0.25, period=24)))
    assert turns.config == Cyclic(probabilities=0.25, period=24)
    assert turns.errors == {"share of client-rounds that differ": 0.0}
    swing = fit_sine_availability(
        generate_trace(Bernoulli(probabilities=0.8, modulate=Sine(period=20, amplitude=0.3)), clients=400)
    )
    assert isinstance(swing.config, Bernoulli)
    assert isinstance(swing.config.modulate, Sine)
    assert swing.config.modulate.period == 20
    assert abs(swing.config.modulate.amplitude - 0.3) < 4 * swing.errors["amplitude"] < 0.03
    assert abs(swing.config.probabilities - 0.8) < 4 * swing.errors["p"] < 0.03  # type: ignore[operator]


UNEQUAL = (0.75, 0.125) * 15


@pytest.mark.parametrize(
    ("kind", "config", "other"),
    [
        ("markov", Markov(probabilities=UNEQUAL, activation=0.05), "sine"),
        ("cyclic", Cyclic(probabilities=UNEQUAL, period=576), "markov"),
        ("sine", Bernoulli(probabilities=UNEQUAL, modulate=Sine(period=24, amplitude=0.4)), "cyclic"),
    ],
)
def test_a_fit_keeps_unequal_rates_and_only_the_wrong_kind_is_poor(kind, config, other):
    available = generate_trace(config, 30, 1500)[7:]
    fitted = fit_process_to_trace(kind, available)
    assert np.reshape(fitted.config.probabilities, (-1, 2)).mean(axis=0) == pytest.approx(UNEQUAL[:2], rel=0.1)
    assert fitted.misfits == ()
    assert fit_process_to_trace(other, available).misfits


def test_a_day_is_found_in_rare_visits_and_the_fit_is_called_poor():
    rng = np.random.default_rng(0)
    available = np.zeros((60 * 24, 20), bool)
    for day, client in np.argwhere(rng.random((60, 20)) < 0.15):
        available[24 * day + rng.integers(8, 13) :, client][:3] = True
    fitted = fit_process_to_trace("cyclic", available)
    assert fitted.config.period == 24
    assert fitted.misfits


@pytest.mark.parametrize("file", ["t.csv", "s.yaml"])
def test_fit_counts_the_devices_and_the_time_of_the_log_alone(tmp_path, file):
    rows = [f"{10**7 + k},{1.7e9 + 60 * t},{1.7e9 + 60 * t + 60}" for k in range(4) for t in range(k % 2, 40, 2)]
    (tmp_path / "t.csv").write_text("\n".join(["client,start_s,end_s", *rows]))
    (tmp_path / "s.yaml").write_text(
        "{name: s, rounds: 1, data: {dataset: digits, clients: 4}, model: {name: linear},"
        " participation: {kind: trace, file: t.csv, round_s: 60, assign: random, select: {size: 1}}}"
    )
    said = CliRunner().invoke(app, ["fit", str(tmp_path / file), "--kind", "markov"], catch_exceptions=False).output
    assert "40 rounds of 60 s, 4 clients, 50 % present" in said


def test_default_round_length_is_gcd_of_trace_times(tmp_path: Path) -> None:
    available = generate_trace(Markov(probabilities=0.5, activation=0.3), 8, 30)
    available[-1] = True
    result, how = read_trace_availability(Path(write(tmp_path / "t.csv", available, 60)))
    np.testing.assert_array_equal(result, available)
    assert how == "30 rounds of 60 s"


@pytest.mark.slow
def test_fit_command_prints_yaml_and_saves_plot(tmp_path: Path) -> None:
    trace = write(tmp_path / "t.csv", generate_trace(Markov(probabilities=0.5, activation=0.3), 8, 60), 10)
    arguments = ["fit", trace, "--kind", "markov", "--out", str(tmp_path / "fit.png")]
    said = CliRunner().invoke(app, arguments, catch_exceptions=False).output
    assert "participation: {kind: markov, probabilities: 0." in said
    assert (tmp_path / "fit.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (["fit"], "fit: the trace file"),
        (["fit", "t.csv"], "--kind: "),
        (["fit", "t.csv", "--kind", "chain"], "cannot be read"),
        (["s.yaml", "t.csv"], "TRACE: "),
        (["s.yaml", "--kind", "sine"], "--kind: "),
        (["fit", "t.csv", "--kind", "sine", "--out", "a.pdf"], "--out: "),
        (["fit", "t.csv", "--kind", "sine", "--round-s", "0"], "--round-s: must be positive"),
        (["fit", "t.npz", "--kind", "sine", "--round-s", "60"], "--round-s: "),
    ],
)
def test_fit_command_rejects_invalid_arguments(arguments: list[str], expected_text: str) -> None:
    with pytest.raises(ScenarioError, match=expected_text):
        CliRunner().invoke(app, arguments, catch_exceptions=False)


def test_fit_rejects_unsuitable_trace_or_kind() -> None:
    always = np.ones((20, 3), bool)
    with pytest.raises(ScenarioError, match="--kind markov: "):
        fit_markov_availability(always)
    with pytest.raises(ScenarioError, match=r"markov, cyclic, sine.*'chain'"):
        fit_process_to_trace("chain", always)
    with pytest.raises(ScenarioError, match=r"--kind \w+: \d+ rounds"):
        fit_cyclic_availability(always[:3])
