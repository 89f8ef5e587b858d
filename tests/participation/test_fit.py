"""Fitting a process to a trace recovers the parameters that generated the trace."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from typer import Typer
from typer.testing import CliRunner

from fedsim.cli.scenario.participation import participation
from fedsim.core import ScenarioError, World
from fedsim.participation.config import Participation
from fedsim.participation.fit import (
    Presence,
    fit_cyclic,
    fit_markov,
    fit_process,
    fit_sine,
    read_trace_availability,
    sample_availability,
)
from fedsim.participation.modulations.sine import Sine
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.markov import Markov

app = Typer()
app.command()(participation)


def made(config: Participation, clients: int = 60, rounds: int = 400) -> Presence:
    return sample_availability(config.process(World(3, clients)), rounds)


def write(path: Path, there: Presence, round_s: int) -> str:
    """Write presence as a trace: one window a client and round."""
    rows = [f"{c},{r * round_s},{(r + 1) * round_s}" for r, c in np.argwhere(there).tolist()]
    path.write_text("\n".join(["client,start_s,end_s", *rows]))
    return str(path)


def test_a_chain_of_four_rounds_is_fitted_by_hand() -> None:
    found = fit_markov(np.array([[0, 1], [1, 1], [1, 0], [0, 1]], bool))
    # away before 2 steps, both come; present before 4 steps, 2 leave
    assert isinstance(found.config, Markov)
    assert (found.config.activation, found.config.probabilities) == (1.0, pytest.approx(2 / 3))


def test_fits_give_back_what_made_the_trace() -> None:
    chain = fit_markov(made(Markov(probabilities=0.3, activation=0.1)))
    assert isinstance(chain.config, Markov)
    assert abs(chain.config.probabilities - 0.3) < 4 * chain.errors["p"] < 0.1  # type: ignore[operator]
    assert abs(chain.config.activation - 0.1) < 4 * chain.errors["activation"] < 0.02
    turns = fit_cyclic(made(Cyclic(probabilities=0.25, period=24)))
    assert turns.config == Cyclic(probabilities=0.25, period=24)
    assert turns.errors == {"share of client-rounds that differ": 0.0}
    swing = fit_sine(made(Bernoulli(probabilities=0.8, modulate=Sine(period=20, amplitude=0.3)), clients=400))
    assert isinstance(swing.config, Bernoulli)
    assert isinstance(swing.config.modulate, Sine)
    assert swing.config.modulate.period == 20
    assert abs(swing.config.modulate.amplitude - 0.3) < 4 * swing.errors["amplitude"] < 0.03
    assert abs(swing.config.probabilities - 0.8) < 4 * swing.errors["p"] < 0.03  # type: ignore[operator]


def test_a_trace_is_read_by_the_seconds_that_divide_its_times(tmp_path: Path) -> None:
    there = made(Markov(probabilities=0.5, activation=0.3), 8, 30)
    there[-1] = True
    found, how = read_trace_availability(Path(write(tmp_path / "t.csv", there, 60)))
    np.testing.assert_array_equal(found, there)
    assert how == "30 rounds of 60 s"


def test_the_command_prints_a_block_and_draws(tmp_path: Path) -> None:
    trace = write(tmp_path / "t.csv", made(Markov(probabilities=0.5, activation=0.3), 8, 60), 10)
    words = ["fit", trace, "--kind", "markov", "--out", str(tmp_path / "fit.png")]
    said = CliRunner().invoke(app, words, catch_exceptions=False).output
    assert "participation: {kind: markov, probabilities: 0." in said
    assert (tmp_path / "fit.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("words", "told"),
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
def test_wrong_words_are_reported(words: list[str], told: str) -> None:
    with pytest.raises(ScenarioError, match=told):
        CliRunner().invoke(app, words, catch_exceptions=False)


def test_what_cannot_be_fitted_is_reported() -> None:
    always = np.ones((20, 3), bool)
    with pytest.raises(ScenarioError, match="--kind markov: "):
        fit_markov(always)
    with pytest.raises(ScenarioError, match=r"markov, cyclic, sine.*'chain'"):
        fit_process("chain", always)
    with pytest.raises(ScenarioError, match=r"--kind \w+: \d+ rounds"):
        fit_cyclic(always[:3])
