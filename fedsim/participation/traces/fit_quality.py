"""Compare a fitted process with its trace, in the features that matter to a strategy."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.core.rng import Mask

MAX_SAMPLED_CLIENTS = 200
"""The number of clients whose correlation over time is measured."""


def compute_autocovariance(available: Mask) -> Vector:
    """Return the sum over clients and rounds of x(t) x(t + lag) for each lag. x is a client's centered presence."""
    rounds, clients = available.shape
    sample = available[:, np.unique(np.linspace(0, clients - 1, MAX_SAMPLED_CLIENTS).astype(int))]
    power = np.zeros(rounds + 1)
    for column in sample.T:
        power += np.abs(np.fft.rfft(column - column.mean(), 2 * rounds)) ** 2
    return np.fft.irfft(power)[:rounds]


def list_misfits(available: Mask, samples: Sequence[Mask]) -> Iterator[str]:
    """Yield each feature in which a trace lies far outside the range of samples of the fitted process."""
    measured = [_measure(sample) for sample in samples]
    for name, (value, factor) in _measure(available).items():
        values = [one[name][0] for one in measured]
        if not min(values) / factor <= value <= max(values) * factor:
            yield f"{name} is {value:.3g} in the trace, and {np.mean(values):.3g} in the fit"
    own = _correlate(available)
    fitted = np.array([_correlate(sample) for sample in samples])
    excess = np.abs(own - fitted.mean(axis=0)) - 4 * np.sqrt(fitted.var(axis=0).mean())
    if excess[lag := int(excess.argmax())] > 0.1:
        values_text = f"{own[lag]:.2f} in the trace, and {fitted[:, lag].mean():z.2f} in the fit"
        yield f"the autocorrelation at lag {lag:,} is {values_text}"


def _measure(available: Mask) -> dict[str, tuple[float, float]]:
    """Return each feature, and the factor by which it may differ."""
    arrivals = available[0].sum() + (available[1:] & ~available[:-1]).sum()
    rates = np.sort(available.mean(axis=0))
    return {
        "the share of clients present": (rates.mean(), 1.1),
        "the rate of the rarer half of the clients": (rates[: (len(rates) + 1) // 2].mean(), 1.5),
        "the mean stay in rounds": (available.sum() / max(1, arrivals), 1.25),
        "the standard deviation of the cohort's size": (available.sum(axis=1).std(), 1.5),
    }


def _correlate(available: Mask) -> Vector:
    sums = compute_autocovariance(available)
    return sums[: len(sums) // 2] / max(float(sums[0]), 1e-9)
