"""Fit a participation process to a trace, and say how well it fits."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import hypot, sqrt
from pathlib import Path

import numpy as np
import numpy.typing as npt

from fedsim.core import EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.core.client_names import ClientNames
from fedsim.core.contracts import Vector
from fedsim.participation.config import Participation
from fedsim.participation.modulations.sine import Sine
from fedsim.participation.processes.bernoulli import Bernoulli
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.markov import Markov
from fedsim.participation.processes.schedule import CohortFileReplayProcess
from fedsim.participation.processes.trace import Trace, open_log
from fedsim.participation.schedules.file import read_schedule
from fedsim.participation.traces.fit_quality import compute_autocovariance, list_misfits
from fedsim.participation.traces.log import DeviceLog
from fedsim.participation.traces.replay import AvailabilityTraceProcess

AvailabilityMatrix = npt.NDArray[np.bool_]
"""(rounds, clients) whether a client is available."""
MAX_ROUNDS = 200_000
MAX_PERIOD = MAX_ROUNDS // 2
_MAX_CELLS = 3 * 10**8
_NUM_SAMPLES = 4
_USUAL_ROUNDS_S = (1, 10, 60, 300, 900, 3600, 21_600, 86_400)
"""Each divides a day, so that a daily rhythm has a whole period."""


@dataclass(frozen=True)
class FittedParticipationProcess:
    """The result of a fit.

    Attributes
    ----------
    config : the options of the fitted process.
    yaml : the same options as YAML text, to paste under `participation:` in a scenario.
    errors : the standard error or the fitting error of each fitted quantity, by name.
    misfits : the ways in which the process differs clearly from the trace.
    """

    config: Participation
    yaml: str
    errors: Mapping[str, float]
    misfits: tuple[str, ...] = ()


def fit_markov_availability(available: AvailabilityMatrix) -> FittedParticipationProcess:
    """Fit a two-state Markov chain for each client.

    A is the frequency with which an absent client returns, and D that with which a present client leaves. If the
    clients' rates differ only by chance, all get p = A / (A + D), with a standard error from the delta method.
    Otherwise each keeps its rate, and `activation` gives as many returns as the trace has.
    """
    now = available[:-1]
    after = available[1:]
    away = int((~now).sum())
    present = int(now.sum())
    returns = int((~now & after).sum())
    departures = int((now & ~after).sum())
    if not returns or not departures:
        raise ScenarioError("--kind markov: cannot be fitted: the trace needs clients that both leave and return")
    p_return = returns / away
    p_leave = departures / present
    switching = p_return + p_leave
    return_error = sqrt(p_return * (1 - p_return) / away)
    leave_error = sqrt(p_leave * (1 - p_leave) / present)
    errors = {"activation": return_error}
    rates = _find_unequal_rates(available, memory=max(1, 2 / switching - 1))
    if rates is None:
        errors = {"p": hypot(p_leave * return_error, p_return * leave_error) / switching**2} | errors
        rates = np.array([p_return / switching])
    else:
        p_return = _solve_activation(rates, returns / len(now))
    probabilities, text = _write_rates(rates)
    yaml = f"{{kind: markov, probabilities: {text}, activation: {p_return:.6g}}}"
    return FittedParticipationProcess(Markov(probabilities=probabilities, activation=p_return), yaml, errors)


def _solve_activation(rates: Vector, returns_per_round: float) -> float:
    """Bisect, because a rare client cannot return more often than it is present."""
    low = 0.0
    high = 1.0
    for _ in range(50):
        middle = (low + high) / 2
        is_too_low = np.minimum(middle * (1 - rates), rates).sum() < returns_per_round
        low, high = (middle, high) if is_too_low else (low, middle)
    return high


def _find_unequal_rates(available: AvailabilityMatrix, memory: float = 1.0) -> Vector | None:
    """Return each client's rate, or None if they differ only by chance. `memory` rounds count as one observation."""
    from scipy.stats import chi2

    rates = available.mean(axis=0)
    noise = rates.mean() * (1 - rates.mean()) * memory / len(available)
    # With few observations, the test would miss the largest differences.
    is_wide = len(available) >= 20 and rates.std() > rates.mean() / 2
    if not is_wide and len(rates) * rates.var() <= noise * chi2.ppf(0.999, max(1, len(rates) - 1)):
        return None
    # A probability must be positive.
    return np.asarray(np.maximum(rates, 0.1 / len(available)))


def _write_rates(rates: Vector) -> tuple[float | tuple[float, ...], str]:
    if not np.ptp(rates):
        return float(rates[0]), f"{rates[0]:.6g}"
    texts = [np.format_float_positional(rate, 4, fractional=False, trim="-") for rate in rates]
    return tuple(map(float, texts)), f"[{', '.join(texts)}]"


def fit_cyclic_availability(available: AvailabilityMatrix) -> FittedParticipationProcess:
    """Fit one window per period and client. The period is the one at whose multiples the clients repeat themselves.

    The error is the share of (round, client) pairs that differ from the trace if each window has its best place.
    """
    rounds = len(available)
    if rounds < 4:
        raise ScenarioError(f"--kind cyclic: {rounds} rounds are too few; the fit needs two full periods")
    period = _find_period(available)
    whole = available[: rounds - rounds % period]
    windows = np.maximum(1, np.rint(period * whole.mean(axis=0))).astype(np.int64)
    probabilities, text = _write_rates(windows / period)
    yaml = f"{{kind: cyclic, probabilities: {text}, period: {period}}}"
    errors = {"share of client-rounds that differ": _measure_cyclic_error(whole, period, windows)}
    return FittedParticipationProcess(Cyclic(probabilities=probabilities, period=period), yaml, errors)


def _find_period(available: AvailabilityMatrix) -> int:
    rounds = len(available)
    overlaps = rounds - np.arange(rounds)
    covariance = compute_autocovariance(available) / overlaps
    areas = np.cumsum(covariance) - covariance / 2

    def score(period: int) -> float:
        lags = np.arange(period, rounds, period)
        # Long stays raise the covariance at all lags, so only a peak above the period before it counts.
        peaks = covariance[lags] - (areas[lags] - areas[lags - period]) / period
        # A multiple of the true period has equally high peaks, but fewer.
        return float(peaks @ overlaps[lags] / sqrt(overlaps[lags].sum()))

    return max(range(2, rounds // 2 + 1), key=score)


def _measure_cyclic_error(available: AvailabilityMatrix, period: int, windows: npt.NDArray[np.int64]) -> float:
    folded = available.reshape(-1, period, len(windows)).sum(axis=0)
    # Cumulative sums make each window a difference. A window can wrap around.
    summed = np.cumsum(np.concatenate([folded, folded]), axis=0)
    hits = (np.take_along_axis(summed, np.arange(period)[:, None] + windows, axis=0) - summed[:period]).max(axis=0)
    return float((folded.sum() + windows.sum() * (len(available) // period) - 2 * hits.sum()) / available.size)


def fit_sine_availability(available: AvailabilityMatrix) -> FittedParticipationProcess:
    """Fit p (a sin(2 pi t / P + phase) + 1 - a) to the share of available clients in round t, by least squares.

    The process has no phase, so its round 1 may fall on another time of day than the trace's.
    """
    share = available.mean(axis=1)
    periods = np.arange(3, len(share) // 2 + 1)
    if not periods.size:
        raise ScenarioError(f"--kind sine: {len(share)} rounds are too few; the fit needs two full periods")
    # A fleet that grows would otherwise get the longest period.
    places = np.linspace(-1, 1, len(share))
    rhythm = share - np.polyval(np.polyfit(places, share, 2), places)
    spectrum = np.abs(np.fft.rfft(rhythm, 16 * len(share)))
    likeliest = periods[np.argsort(-spectrum[np.rint(16 * len(share) / periods).astype(int)])[:200]]
    period = min(likeliest.tolist(), key=lambda period: _fit_sine_wave(rhythm, period)[0])
    squares, swing, level = _fit_sine_wave(share, period)
    if swing < 1e-9:
        raise ScenarioError("--kind sine: equally many clients are available in all rounds; try --kind markov")
    # Noise can push the estimates above their allowed range.
    amplitude = min(swing / (swing + level), 0.5)
    rates = _find_unequal_rates(available)
    peaks = np.minimum((np.array([level]) if rates is None else rates) / (1 - amplitude), 1)
    probabilities, text = _write_rates(peaks)
    config = Bernoulli(probabilities=probabilities, modulate=Sine(period=period, amplitude=amplitude))
    modulation = f"{{kind: sine, period: {period}, amplitude: {amplitude:.6g}}}"
    level_error = sqrt(squares / (len(share) - 3) / len(share))
    errors = {"p": sqrt(3) * level_error} if rates is None else {}
    errors["amplitude"] = hypot(level * sqrt(2), swing) * level_error / (swing + level) ** 2
    yaml = f"{{kind: bernoulli, probabilities: {text}, modulate: {modulation}}}"
    return FittedParticipationProcess(config, yaml, errors)


def _fit_sine_wave(share: Vector, period: int) -> tuple[float, float, float]:
    """Return the sum of squared errors, the amplitude and the mean."""
    angles = 2 * np.pi * np.arange(len(share)) / period
    columns = np.stack([np.sin(angles), np.cos(angles), np.ones(len(share))], axis=1)
    weights = np.linalg.solve(columns.T @ columns, columns.T @ share)
    return float(((share - columns @ weights) ** 2).sum()), hypot(*weights[:2]), float(weights[2])


FIT_FUNCTIONS: Mapping[str, Callable[[AvailabilityMatrix], FittedParticipationProcess]] = {
    "markov": fit_markov_availability,
    "cyclic": fit_cyclic_availability,
    "sine": fit_sine_availability,
}


def fit_process_to_trace(kind: str, available: AvailabilityMatrix) -> FittedParticipationProcess:
    """Fit a `markov`, `cyclic` or `sine` process, and compare it with the trace. Raise ScenarioError if that fails."""
    if kind not in FIT_FUNCTIONS:
        raise ScenarioError(f"--kind: must be one of {', '.join(FIT_FUNCTIONS)}, got {kind!r}")
    fitted = FIT_FUNCTIONS[kind](available)
    rounds, clients = available.shape
    processes = (fitted.config.process(EnvironmentInfo(seed, clients)) for seed in range(_NUM_SAMPLES))
    samples = [sample_availability(process, rounds) for process in processes]
    return replace(fitted, misfits=tuple(list_misfits(available, samples)))


def sample_availability(process: ParticipationProcess, rounds: int) -> AvailabilityMatrix:
    """Return who is available in the first rounds of a process."""
    available = np.zeros((rounds, process.num_clients), bool)
    for round in range(1, rounds + 1):
        available[round - 1, process.cohort(round)] = True
    return available


def read_trace_availability(path: Path, round_s: float | None = None) -> tuple[AvailabilityMatrix, str]:
    """Return who is available in a log or a file of `fedsim schedule`, and a description of its rounds."""
    if path.suffix.lower() == ".npz":
        if round_s is not None:
            raise ScenarioError("--round-s: applies only to traces in seconds, not to a schedule file; leave it out")
        saved = read_schedule(path)
        available = sample_availability(CohortFileReplayProcess(saved), saved.rounds)
        return available, f"{saved.rounds:,} rounds of a schedule"
    trace = Trace(file=str(path), round_s=1.0, assign="names")
    log = open_log(trace, "")
    trace = replace(trace, client_ids="names" if log.periods_s is None else "positions")
    process = trace.build_unmodified_process(EnvironmentInfo(0, len(log.names), client_names=ClientNames(log.names)))
    return sample_stretch(process, round_s or _choose_round_length(log))


def sample_stretch(trace: AvailabilityTraceProcess, round_s: float) -> tuple[AvailabilityMatrix, str]:
    """Return who is available in one pass through a trace from its start, and a description of these rounds."""
    first_s = max(trace.begin_s, trace.log.first_s)
    length_s = min(trace.until_s, trace.log.last_s) - first_s
    rounds = int(length_s / round_s + 1e-9)
    most = min(MAX_ROUNDS, _MAX_CELLS // trace.num_clients)
    if not 4 <= rounds <= most:
        text = f"the trace of {length_s:g} s has {rounds:,} rounds of {round_s:g} s; 4 to {most:,} can be fitted"
        raise ScenarioError(f"--round-s: {text}")
    available = sample_availability(replace(trace, offset_s=first_s, round_s=round_s, timetable=None), rounds)
    return available, f"{rounds:,} rounds of {round_s:g} s"


def _choose_round_length(log: DeviceLog) -> float:
    """Return the greatest common divisor of the times, or a usual length if that gives too many rounds."""
    times = np.concatenate([log.sessions.start_s, log.sessions.end_s]).round(6)
    step = int(np.gcd.reduce(times.astype(np.int64))) if (times == np.floor(times)).all() else 0
    shortest = log.last_s / min(10_000, _MAX_CELLS // len(log.names))
    return next((float(seconds) for seconds in (step, *_USUAL_ROUNDS_S) if seconds >= shortest), shortest)
