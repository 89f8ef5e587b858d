"""Curves over something else than rounds: over what another metric has come to by then."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from fedsim.analysis.bands import Band, Rounds, Vector, band
from fedsim.analysis.figures import Panel
from fedsim.metrics.registry import reported

Measured = tuple[Rounds, Vector]
UP = "bytes_up"
SENT = ("bytes_exchanged", UP)
"""What clients send is the first of these that a line has: in gossip only reports go up, and models to neighbours."""
ALIKE = 1.01
"""Lines whose bytes differ by no more than this factor say nothing over bytes that they do not say over rounds."""


def over(curve: Band, metric: str, measured: Sequence[Measured]) -> Band:
    """Return a curve over what a metric, `measured` for each seed, has come to by then in the mean over seeds."""
    ways = [_so_far(metric, one) for one in measured]
    if not ways:
        return band([])
    places = np.mean([np.interp(curve.rounds, rounds, values) for rounds, values in ways], axis=0)
    return replace(curve, rounds=places)


def _so_far(metric: str, found: Measured) -> Measured:
    """Return the values of x, added up where they are amounts of a round; bytes and times are 0 before round 1."""
    (rounds, values), about = found, reported(metric)
    if about.adds_up:
        values = np.cumsum(np.nan_to_num(values))
    if rounds[0] > 0 and about.unit in ("bytes", "s"):
        rounds, values = np.concatenate([[0], rounds]), np.concatenate([[0.0], values])
    return rounds, values


def over_bytes(panel: Panel, sent: Mapping[str, Sequence[Measured]]) -> Panel | None:
    """Return a panel's curves over the bytes that clients had sent; None where all lines have sent as many.

    `sent` are the bytes of each round, for each seed of a line.
    """
    curves = {label: over(curve, UP, sent[label]) for label, curve in panel.curves.items()}
    last = [float(curve.rounds[-1]) if len(curve.rounds) else 0.0 for curve in curves.values()]
    if len(last) < 2 or min(last) <= 0 or max(last) <= ALIKE * min(last):
        return None
    return replace(panel, title=f"{panel.title} over bytes", curves=curves, over=UP)
