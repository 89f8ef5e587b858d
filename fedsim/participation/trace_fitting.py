"""Fit a participation process to a recorded trace of client availability, and estimate the error of the fit."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import gcd, hypot, sqrt
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.core import EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.core.client_names import ClientNames, parse_whole_number
from fedsim.core.contracts import Vector
from fedsim.participation.config import Participation
from fedsim.participation.fedscale import is_pickled, read_availability_windows
from fedsim.participation.modulations.sine import Sine
from fedsim.participation.numeric_table import read_table
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.schedule import CohortFileReplayProcess
from fedsim.participation.processes.trace import Trace
from fedsim.participation.schedules.file import read_schedule

AvailabilityMatrix = npt.NDArray[np.bool_]
MAX_ROUNDS, MAX_PERIOD, MAX_SAMPLED_CLIENTS = 100_000, 500, 200
"""Limits for fitting a trace: its number of rounds, the longest period to try, and the number of clients that the
cyclic fit uses."""


@dataclass(frozen=True)
class FittedParticipationProcess:
    """A participation process that was fitted to a recorded trace of client availability, with the errors of the fit.

    Attributes
    ----------
    config : the options of the fitted process.
    yaml : the same options as YAML text, to paste under `participation:` in a scenario.
    errors : the standard error or the fitting error of each fitted quantity, by name.
    """

    config: Participation
    yaml: str
    errors: Mapping[str, float]


def fit_markov_availability(available: AvailabilityMatrix) -> FittedParticipationProcess:
    """Fit one two-state Markov chain to the recorded availability of all clients, by maximum likelihood.

    The likelihood is conditioned on the first round. A is the observed frequency with which an absent client returns,
    and D the frequency with which a present client leaves. The participation probability is p = A / (A + D). The
    standard error of A is sqrt(A (1 - A) / n) for n observed absences. The delta method gives the standard error of p.
    """
    now, after = available[:-1], available[1:]
    away, present = int((~now).sum()), int(now.sum())
    returns, departures = int((~now & after).sum()), int((now & ~after).sum())
    if not returns or not departures:
        raise ScenarioError("--kind markov: cannot be fitted: the trace needs clients that both leave and return")
    p_return, p_leave = returns / away, departures / present
    p = p_return / (p_return + p_leave)
    return_error, leave_error = sqrt(p_return * (1 - p_return) / away), sqrt(p_leave * (1 - p_leave) / present)
    p_error = hypot(p_leave * return_error, p_return * leave_error) / (p_return + p_leave) ** 2
    config = Markov(probabilities=p, activation=p_return)
    yaml = f"{{kind: markov, probabilities: {p:.6g}, activation: {p_return:.6g}}}"
    return FittedParticipationProcess(config, yaml, {"p": p_error, "activation": return_error})


def fit_cyclic_availability(available: AvailabilityMatrix) -> FittedParticipationProcess:
    """Fit a periodic pattern to a trace of client availability, choosing the period that reproduces the trace best.

    In the pattern, each client is available for one window of consecutive rounds per period. All windows have the same
    length, which comes from the mean availability. Each client's window starts where it matches the trace best.

    The error of a fit is the share of (round, client) pairs in which the pattern differs from the trace. The result
    uses the smallest period whose error is within 0.001 of the lowest error.
    """
    rounds = len(available)
    periods = np.arange(2, min(rounds // 2, MAX_PERIOD) + 1)
    if not periods.size:
        raise ScenarioError(f"--kind cyclic: {rounds} rounds are too few; the fit needs two full periods")
    sample = available[:, np.unique(np.linspace(0, available.shape[1] - 1, MAX_SAMPLED_CLIENTS).astype(int))]
    fits = [_measure_cyclic_fit_error(sample, int(period)) for period in periods]
    errors = np.array([error for error, _ in fits])
    best = int(np.argmax(errors <= errors.min() + 1e-3))
    period, window = int(periods[best]), fits[best][1]
    config = Cyclic(probabilities=window / period, period=period)
    yaml = f"{{kind: cyclic, probabilities: {window / period:.6g}, period: {period}}}"
    return FittedParticipationProcess(config, yaml, {"share of client-rounds that differ": float(errors[best])})


def _measure_cyclic_fit_error(available: AvailabilityMatrix, period: int) -> tuple[float, int]:
    """Fit periodic client availability with a given period to a trace, and return the error and the window length.

    The error is the share of (round, client) pairs in which the fitted availability differs from the trace. The window
    is the part of a period in which a client is available.
    """
    rounds, clients = available.shape
    window = min(max(1, round(period * float(available.mean()))), period)
    folded = np.zeros((period, clients))
    for first in range(0, rounds, period):
        part = available[first : first + period]
        folded[: len(part)] += part
    times = np.bincount(np.arange(rounds) % period, minlength=period)
    gain = 2 * folded - times[:, None]  # the gain from predicting presence at each position
    # Cumulative sums make each window a difference. The start is appended, because a window can wrap around.
    summed = np.concatenate([np.zeros((1, clients)), np.cumsum(np.concatenate([gain, gain[:window]]), axis=0)])
    best = (summed[window : window + period] - summed[:period]).max(axis=0)
    return float((available.sum() - best.sum()) / (rounds * clients)), window


def fit_sine_availability(available: AvailabilityMatrix) -> FittedParticipationProcess:
    """Fit a sine wave to the share of available clients in each round t, by least squares.

    The fitted curve is p * (a * sin(2 pi t / P) + 1 - a), with peak probability p, amplitude a and period P.
    """
    # For a given P, the curve is linear in p * a and p * (1 - a). Choose the P with the smallest sum of squares, and
    # report the standard errors of its linear fit.
    share = available.mean(axis=1)
    periods = np.arange(3, min(len(share) // 2, MAX_PERIOD) + 1)
    if not periods.size:
        raise ScenarioError(f"--kind sine: {len(share)} rounds are too few; the fit needs two full periods")
    fits = [_fit_sine_wave(share, int(period)) for period in periods]
    best = int(np.argmin([squares for squares, _, _ in fits]))
    (swing, level), errors = fits[best][1], fits[best][2]
    if swing <= 0:
        raise ScenarioError(
            "--kind sine: availability must rise from round 1, as a sine wave does; "
            "cut the trace so that it starts where availability is rising"
        )
    # Noise can push both estimates above their allowed range.
    p, amplitude = min(swing + level, 1.0), min(swing / (swing + level), 0.5)
    period = int(periods[best])
    config = Bernoulli(probabilities=p, modulate=Sine(period=period, amplitude=amplitude))
    modulation = f"{{kind: sine, period: {period}, amplitude: {amplitude:.6g}}}"
    yaml = f"{{kind: bernoulli, probabilities: {p:.6g}, modulate: {modulation}}}"
    standard_errors = {
        "p": hypot(*errors),
        "amplitude": hypot(level * errors[0], swing * errors[1]) / (swing + level) ** 2,
    }
    return FittedParticipationProcess(config, yaml, standard_errors)


def _fit_sine_wave(share: Vector, period: int) -> tuple[float, tuple[float, float], tuple[float, float]]:
    """Fit a sine wave with a given period. Return the squared error, (amplitude, offset) and their standard errors."""
    t = np.arange(1, len(share) + 1)
    columns = np.stack([np.sin(2 * np.pi * t / period), np.ones(len(t))], axis=1)
    gram = columns.T @ columns
    coefficients = np.linalg.solve(gram, columns.T @ share)
    squares = float(((share - columns @ coefficients) ** 2).sum())
    errors = np.sqrt(np.diag(np.linalg.inv(gram)) * squares / max(len(t) - 2, 1))
    return squares, (float(coefficients[0]), float(coefficients[1])), (float(errors[0]), float(errors[1]))


FIT_FUNCTIONS: Mapping[str, Callable[[AvailabilityMatrix], FittedParticipationProcess]] = {
    "markov": fit_markov_availability,
    "cyclic": fit_cyclic_availability,
    "sine": fit_sine_availability,
}


def sample_availability(process: ParticipationProcess, rounds: int) -> AvailabilityMatrix:
    """Run a participation process and return a boolean matrix (rounds, clients) that marks the available clients."""
    available = np.zeros((rounds, process.num_clients), bool)
    for round in range(1, rounds + 1):
        available[round - 1, process.cohort(round)] = True
    return available


def read_trace_availability(path: Path, round_s: float | None = None) -> tuple[AvailabilityMatrix, str]:
    """Read a client availability trace. Return a boolean matrix (rounds, clients) and a description for the user.

    The trace is a CSV file with the columns client, start_s and end_s, FedScale's availability file, or a file written
    by `fedsim schedule`.

    `round_s` is the length of a round in seconds. By default, it is the greatest common divisor of all times in the
    trace. If that does not exist or gives too many rounds, the trace is divided into 1,000 rounds.
    """
    if path.suffix.lower() == ".npz":
        if round_s is not None:
            raise ScenarioError("--round-s: applies only to traces in seconds, not to a schedule file; leave it out")
        saved = read_schedule(path)
        return sample_availability(
            CohortFileReplayProcess(saved), saved.rounds
        ), f"{saved.rounds:,} rounds of a schedule"
    names = ClientNames()
    if is_pickled(path):
        owners, start, end, lengths = read_availability_windows(path)
        clients, length, times = int(owners.max()) + 1, float(lengths.max()), np.floor(np.concatenate([start, end]))
    else:
        table = read_table(path, ("start_s", "end_s"), label="client")
        table.raise_if_rows_invalid([])
        labels = sorted(set(table.labels) - {""})
        if any(character.isalpha() for label in labels if parse_whole_number(label) is None for character in label):
            clients, names = len(labels), ClientNames(tuple(labels))
        else:
            clients = max(0, 0, *(parse_whole_number(label) or 0 for label in labels)) + 1
        # This reports every invalid line.
        Trace(file=str(path.absolute()), round_s=1.0).process(EnvironmentInfo(0, clients, client_names=names))
        times = np.concatenate([table.columns["start_s"], table.columns["end_s"]])
        length = float(table.columns["end_s"].max())
    if round_s is None:
        step = gcd(*times.astype(np.int64).tolist()) if (times == np.floor(times)).all() else 0
        round_s = float(step) if step and length / step <= MAX_ROUNDS / 10 else length / 1000
    rounds = int(length / round_s)
    if not 4 <= rounds <= MAX_ROUNDS:
        text = f"the trace of {length:g} s has {rounds:,} rounds of {round_s:g} s; 4 to {MAX_ROUNDS:,} can be fitted"
        raise ScenarioError(f"--round-s: {text}")
    config = Trace(file=str(path.absolute()), round_s=round_s)
    return sample_availability(
        config.process(EnvironmentInfo(0, clients, client_names=names)), rounds
    ), f"{rounds:,} rounds of {round_s:g} s"


def fit_process_to_trace(kind: str, available: AvailabilityMatrix) -> FittedParticipationProcess:
    """Fit a `markov`, `cyclic` or `sine` participation process to a trace. Raise ScenarioError if that fails."""
    if kind not in FIT_FUNCTIONS:
        raise ScenarioError(f"--kind: must be one of {', '.join(FIT_FUNCTIONS)}, got {kind!r}")
    return FIT_FUNCTIONS[kind](available)
