"""Checks that a compression codec has the properties that it claims."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt

import numpy as np

from fedsim.conformance.simulator import Verdict, build_not_applicable_verdict, set_check_name
from fedsim.core import rng
from fedsim.core.codec import Codec, Row

DRAWS = 4000
SIZE = 12
DEVIATIONS = 5.0


def _build_test_vectors(size: int = SIZE) -> list[Row]:
    drawn = rng.create_generator(1, "codec laws").standard_normal((3, size))
    return [*drawn.astype(np.float32), np.linspace(-1.0, 1.0, size, dtype=np.float32) ** 3]


def _compress(codec: Codec, vector: Row, draw: int) -> Row:
    return np.array(codec.compress(vector.copy(), rng.create_generator(2, "codec laws", draw)))


@set_check_name("Keyed")
def check_repeatable(codec: Codec) -> Verdict:
    """Check that a codec gives identical output for the same seed, and does not modify its input."""
    for vector in _build_test_vectors():
        copy = vector.copy()
        first, second = (np.array(codec.compress(copy, rng.create_generator(2, "codec laws", 7))) for _ in range(2))
        if first.shape != vector.shape:
            return Verdict("is_keyed", False, f"the output has shape {first.shape}, the input {vector.shape}")
        if first.tobytes() != second.tobytes():
            return Verdict("is_keyed", False, f"two calls with one seed gave {first.tolist()} and {second.tolist()}")
        if copy.tobytes() != vector.tobytes():
            return Verdict("is_keyed", False, "the codec modified its input vector")
    return Verdict("is_keyed", True, "4 vectors gave the same output twice")


@set_check_name("Finite")
def check_finite_output(codec: Codec) -> Verdict:
    """Check that a codec decodes zeros to zeros, and finite input to finite output."""
    zeros = _compress(codec, np.zeros(SIZE, np.float32), 1)
    if zeros.any():
        return Verdict("is_finite", False, f"zeros are decoded as {zeros.tolist()}")
    for scale in (1e-30, 1.0, 1e15):
        decoded = _compress(codec, _build_test_vectors()[0] * np.float32(scale), 1)
        if not np.isfinite(decoded).all():
            return Verdict("is_finite", False, f"an input of magnitude {scale:g} is decoded as {decoded.tolist()}")
    return Verdict("is_finite", True, "finite for magnitudes from 1e-30 to 1e15")


@set_check_name("Bytes")
def check_message_sizes(codec: Codec) -> Verdict:
    """Check that a codec's message sizes are positive integers that do not decrease with the vector's length."""
    sizes = [SIZE, 100, 1000, 10_000]
    counts = [codec.count_bytes(size) for size in sizes]
    is_valid = all(isinstance(count, int) and count > 0 for count in counts) and counts == sorted(counts)
    return Verdict("counts_bytes", is_valid, f"vectors of lengths {sizes} take {counts} bytes")


@set_check_name("Whole")
def check_lossless(codec: Codec) -> Verdict:
    """Check that a codec that claims to be lossless returns a bitwise identical vector."""
    if not codec.is_lossless(SIZE):
        return build_not_applicable_verdict("passes_whole_vectors", f"the codec is lossy for vectors of length {SIZE}")
    same = all(_compress(codec, vector, 1).tobytes() == vector.tobytes() for vector in _build_test_vectors())
    return Verdict("passes_whole_vectors", same, "compared 4 vectors before and after compression")


@dataclass(frozen=True)
class _CompressionErrorStatistics:
    """The bias and the error of a random codec, estimated by compressing one vector many times.

    `bias` is the largest bias of any entry, measured in standard errors. `squared_error` is the mean relative squared
    error, and `standard_error` is the standard error of that mean.
    """

    bias: float
    squared_error: float
    standard_error: float


def _measure_bias_and_error(codec: Codec, vector: Row) -> _CompressionErrorStatistics:
    decoded_draws = np.stack([_compress(codec, vector, draw) for draw in range(DRAWS)]).astype(np.float64)
    spread = decoded_draws.std(axis=0, ddof=1) / sqrt(DRAWS)
    gap = np.abs(decoded_draws.mean(axis=0) - vector)
    bias = float((gap / np.maximum(spread, 1e-6 * np.abs(vector).max())).max())
    losses = ((decoded_draws - vector) ** 2).sum(axis=1) / float((vector.astype(np.float64) ** 2).sum())
    return _CompressionErrorStatistics(bias, float(losses.mean()), float(losses.std() / sqrt(DRAWS)))


@set_check_name("Unbiased")
def check_unbiased(codec: Codec) -> Verdict:
    """Check that the mean output of a codec equals its input, if the codec claims to be unbiased.

    The mean is over 4,000 draws, and may differ from the input by 5 standard errors.
    """
    if not codec.unbiased:
        return build_not_applicable_verdict("is_unbiased_where_claimed", "the codec does not claim to be unbiased")
    worst = max(_measure_bias_and_error(codec, vector).bias for vector in _build_test_vectors())
    return Verdict("is_unbiased_where_claimed", worst < DEVIATIONS, f"the largest bias is {worst:.2f} standard errors")


@set_check_name("Error")
def check_error_bound(codec: Codec) -> Verdict:
    """Check that a codec's relative squared error is within its stated bound, up to 5 standard errors.

    The error is the mean over 4,000 draws. The bound is the codec's variance bound, or 1 minus its contraction factor,
    whichever is smaller.
    """
    omega = codec.get_variance_bound(SIZE)
    delta = codec.get_contraction_factor(SIZE)
    bounds = [bound for bound in (omega, None if delta is None else 1.0 - delta) if bound is not None]
    if not bounds:
        return build_not_applicable_verdict("has_its_variance", "the codec states no error bound")
    if delta is not None and not 0 < delta <= 1:
        return Verdict("has_its_variance", False, f"the contraction must be in (0, 1], got {delta:g}")
    results = [_measure_bias_and_error(codec, vector) for vector in _build_test_vectors()]
    excess = max(result.squared_error - DEVIATIONS * result.standard_error for result in results)
    return Verdict(
        "has_its_variance",
        excess <= min(bounds) + 1e-9,
        f"relative squared error {max(result.squared_error for result in results):.3g}, bound {min(bounds):.3g}",
    )


CODEC_CHECKS = (
    check_repeatable,
    check_finite_output,
    check_message_sizes,
    check_lossless,
    check_unbiased,
    check_error_bound,
)
"""The checks for a codec."""
