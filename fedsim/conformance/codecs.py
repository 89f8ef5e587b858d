"""Checks that a compression codec has the properties that it claims."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt

import numpy as np

from fedsim.conformance.play import Verdict, not_applicable
from fedsim.core import rng
from fedsim.core.codec import Codec, Row

DRAWS, SIZE, DEVIATIONS = 4000, 12, 5.0


def _build_test_vectors(size: int = SIZE) -> list[Row]:
    drawn = rng.stream(1, "codec laws").standard_normal((3, size))
    return [*drawn.astype(np.float32), np.linspace(-1.0, 1.0, size, dtype=np.float32) ** 3]


def _read(codec: Codec, vector: Row, draw: int) -> Row:
    return np.array(codec.code(vector.copy(), rng.stream(2, "codec laws", draw)))


def is_keyed(codec: Codec) -> Verdict:
    """Keyed: the same random key gives bitwise identical output, and the input vector is not modified."""
    for vector in _build_test_vectors():
        given = vector.copy()
        one, two = (np.array(codec.code(given, rng.stream(2, "codec laws", 7))) for _ in range(2))
        if one.shape != vector.shape:
            return Verdict("is_keyed", False, f"the output has shape {one.shape}, the input {vector.shape}")
        if one.tobytes() != two.tobytes():
            return Verdict("is_keyed", False, f"{one.tolist()}, then {two.tolist()}")
        if given.tobytes() != vector.tobytes():
            return Verdict("is_keyed", False, "the codec modified its input vector")
    return Verdict("is_keyed", True, "4 vectors, twice each")


def is_finite(codec: Codec) -> Verdict:
    """Finite: zeros decode to zeros, and finite input decodes to finite output."""
    zeros = _read(codec, np.zeros(SIZE, np.float32), 1)
    if zeros.any():
        return Verdict("is_finite", False, f"zeros are decoded as {zeros.tolist()}")
    for scale in (1e-30, 1.0, 1e15):
        read = _read(codec, _build_test_vectors()[0] * np.float32(scale), 1)
        if not np.isfinite(read).all():
            return Verdict("is_finite", False, f"at {scale:g}: {read.tolist()}")
    return Verdict("is_finite", True, "finite for magnitudes from 1e-30 to 1e15")


def check_message_sizes(codec: Codec) -> Verdict:
    """Bytes: message sizes are positive integers that do not decrease with the vector's length."""
    sizes = [SIZE, 100, 1000, 10_000]
    found = [codec.nbytes(size) for size in sizes]
    sound = all(isinstance(one, int) and one > 0 for one in found) and found == sorted(found)
    return Verdict("counts_bytes", sound, ", ".join(f"{size}: {one}" for size, one in zip(sizes, found, strict=True)))


def check_lossless(codec: Codec) -> Verdict:
    """Whole: if the codec claims to be lossless for a length, the decoded vector is bitwise identical."""
    if not codec.whole(SIZE):
        return not_applicable("passes_whole_vectors", f"the codec is lossy for vectors of length {SIZE}")
    same = all(_read(codec, vector, 1).tobytes() == vector.tobytes() for vector in _build_test_vectors())
    return Verdict("passes_whole_vectors", same, "4 vectors")


@dataclass(frozen=True)
class _DrawStatistics:
    """The largest bias in standard errors, the mean relative squared error, and the standard error of that mean."""

    off: float
    loss: float
    error: float


def _measure_draws(codec: Codec, vector: Row) -> _DrawStatistics:
    reads = np.stack([_read(codec, vector, draw) for draw in range(DRAWS)]).astype(np.float64)
    spread = reads.std(axis=0, ddof=1) / sqrt(DRAWS)
    gap = np.abs(reads.mean(axis=0) - vector)
    off = float((gap / np.maximum(spread, 1e-6 * np.abs(vector).max())).max())
    losses = ((reads - vector) ** 2).sum(axis=1) / float((vector.astype(np.float64) ** 2).sum())
    return _DrawStatistics(off, float(losses.mean()), float(losses.std() / sqrt(DRAWS)))


def is_unbiased_where_claimed(codec: Codec) -> Verdict:
    """Unbiased: over 4,000 draws, the mean decoded vector is within 5 standard errors of the input in every entry."""
    if not codec.unbiased:
        return not_applicable("is_unbiased_where_claimed", "the codec does not claim to be unbiased")
    worst = max(_measure_draws(codec, vector).off for vector in _build_test_vectors())
    return Verdict("is_unbiased_where_claimed", worst < DEVIATIONS, f"the largest bias is {worst:.2f} standard errors")


def has_its_variance(codec: Codec) -> Verdict:
    """Error: the relative squared error over 4,000 draws is within the stated bound, up to 5 standard errors.

    The bound is the codec's `variance`, or 1 minus its `contraction`, whichever is smaller.
    """
    omega, delta = codec.variance(SIZE), codec.contraction(SIZE)
    bounds = [one for one in (omega, None if delta is None else 1.0 - delta) if one is not None]
    if not bounds:
        return not_applicable("has_its_variance", "the codec states no error bound")
    if delta is not None and not 0 < delta <= 1:
        return Verdict("has_its_variance", False, f"the contraction must be in (0, 1], got {delta:g}")
    found = [_measure_draws(codec, vector) for vector in _build_test_vectors()]
    excess = max(one.loss - DEVIATIONS * one.error for one in found)
    return Verdict(
        "has_its_variance",
        excess <= min(bounds) + 1e-9,
        f"relative squared error {max(one.loss for one in found):.3g}, bound {min(bounds):.3g}",
    )


CODEC_LAWS = (
    is_keyed,
    is_finite,
    check_message_sizes,
    check_lossless,
    is_unbiased_where_claimed,
    has_its_variance,
)
"""The checks for a codec."""
