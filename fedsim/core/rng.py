"""Reproducible random numbers: every draw is a function of (seed, purpose, round, client).

There are three vectorized tools, none of which has global state:

- `create_generator` returns one Philox generator per (seed, purpose, round). Entry i of a drawn vector belongs to
  client i, so adding a client does not change the other clients' draws.
- `draw_random_bits` is a counter-based hash of arrays (SplitMix64's finalizer, applied to each coordinate).
  Entry (i, j) depends only on the key, i and j, so any subset of clients can be drawn on its own.
- `draw_uniform_per_client` makes one Bernoulli draw per client and round, by comparing a uniform number with p.
  The first 32 bits decide all but one in 2**32 comparisons, and 53 more bits are drawn only for ties. This is exact,
  and takes
  half the time of drawing doubles.

Philox: Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", SC 2011. SplitMix64: Steele, Lea and Flood,
"Fast splittable pseudorandom number generators", OOPSLA 2014.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Any

import numpy as np
import numpy.typing as npt
from numpy.random.bit_generator import ISeedSequence

U64 = npt.NDArray[np.uint64]
Mask = npt.NDArray[np.bool_]
Key = int | U64
"""A 128-bit key, or an array of keys whose first axis holds their low and high halves."""

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_MIX_1 = np.uint64(0xBF58476D1CE4E5B9)
_MIX_2 = np.uint64(0x94D049BB133111EB)


def derive_rng_key(seed: int, purpose: str, *numbers: int) -> int:
    """Derive a 128-bit random generator key from the run's seed, a name for its use, and numbers such as the round.

    Different values of `purpose` give independent random streams.
    """
    # The separator appears in no purpose. Without it, ("a", 12) would collide with ("a1", 2).
    text = "\x1f".join([str(seed), purpose, *map(str, numbers)])
    return int.from_bytes(blake2b(text.encode(), digest_size=16).digest(), "little")


def derive_round_rng_keys(seed: int, purpose: str, rounds: int | npt.NDArray[np.int64]) -> Key:
    """Return the 128-bit key that seeds the random draws of a round, or one such key per client.

    If `rounds` is a single round number, the result is one integer. If it is an array with a round number for each of C
    clients, the result is an array (2, C, 1). Its first axis holds the two 64-bit halves of each key.

    >>> rows = np.arange(2)[:, None]
    >>> keys = derive_round_rng_keys(1, "a", np.array([3, 4]))
    >>> bool(draw_random_bits(keys, rows)[1] == draw_random_bits(derive_rng_key(1, "a", 4), rows)[1])
    True
    """
    if not isinstance(rounds, np.ndarray):
        return derive_rng_key(seed, purpose, rounds)
    halves = {round: divmod(derive_rng_key(seed, purpose, round), 2**64)[::-1] for round in set(rounds.tolist())}
    return np.array([halves[round] for round in rounds.tolist()], np.uint64).T[:, :, None]


def create_generator(seed: int, purpose: str, *numbers: int) -> np.random.Generator:
    """Return a reproducible Philox generator.

    Parameters
    ----------
    seed : the run's seed.
    purpose : a name for this use of randomness. Different names give independent streams.
    numbers : further parts of the key, usually just the round.

    >>> float(create_generator(1, "example", 7).random()) == float(create_generator(1, "example", 7).random())
    True
    >>> bool((create_generator(1, "example", 7).random(3) == create_generator(1, "example", 7).random(5)[:3]).all())
    True
    """
    key: Any = _FixedPhiloxSeedSequence(
        derive_rng_key(seed, purpose, *numbers)
    )  # NumPy accepts any ISeedSequence, despite its type hints
    return np.random.Generator(np.random.Philox(key))


class _FixedPhiloxSeedSequence(ISeedSequence):
    """A NumPy seed sequence that passes a fixed key to the Philox random generator.

    It exists for speed: `Philox(key=...)` gives the same numbers, but also reads unused entropy from the operating
    system.
    """

    def __init__(self, key: int) -> None:
        self.key = key

    def generate_state(self, n_words: int, dtype: Any = np.uint32) -> U64:
        """Return the fixed seed as the two 64-bit integers that NumPy's Philox random generator takes as its key."""
        return np.array([self.key & 0xFFFFFFFFFFFFFFFF, self.key >> 64], np.uint64)


def _mix_bits(z: U64) -> U64:
    z = (z ^ (z >> np.uint64(30))) * _MIX_1
    z = (z ^ (z >> np.uint64(27))) * _MIX_2
    return z ^ (z >> np.uint64(31))


def draw_random_bits(key: Key, *coordinates: npt.ArrayLike) -> U64:
    """Return 64 reproducible random bits for each tuple of indices, such as (client, example).

    Each result is a hash of the seed `key` and one tuple of indices, so it does not depend on any other draw.

    Parameters
    ----------
    key : the seed, as `derive_rng_key` returns it.
    coordinates : one array of non-negative integers for each index of the tuple. The arrays are broadcast together.
    """
    arrays = [np.asarray(coordinate, dtype=np.uint64) for coordinate in coordinates]
    shape = np.broadcast(*arrays).shape
    state: Any
    if isinstance(key, np.ndarray):
        state, high = key
    else:
        state = np.array(key & 0xFFFFFFFFFFFFFFFF, np.uint64, ndmin=len(shape))
        high = np.uint64(key >> 64)
    # The hash relies on uint64 overflow, about which NumPy warns if a coordinate is a scalar.
    with np.errstate(over="ignore"):
        for coordinate in arrays:
            state = _mix_bits(state + _GOLDEN * (coordinate + high))
    return np.broadcast_to(state, shape) if state.shape != shape else state


def draw_uniforms(key: Key, *coordinates: npt.ArrayLike) -> npt.NDArray[np.float64]:
    """Return reproducible uniform random numbers in [0, 1), one for each index, such as (client, example).

    `coordinates` are integer index arrays that broadcast together. Each number depends only on `key` and its index.
    """
    # Keep 53 bits, as many as float64 holds exactly.
    return (draw_random_bits(key, *coordinates) >> np.uint64(11)).astype(np.float64) * 2.0**-53


def draw_uniform_matrix(
    key: int, rows: npt.NDArray[np.int64], columns: npt.NDArray[np.int64]
) -> npt.NDArray[np.float64]:
    """Return a matrix of reproducible uniform random numbers in [0, 1).

    `rows` and `columns` are arrays of integer indices. Entry (i, j) depends only on the seed `key`, on `rows[i]` and on
    `columns[j]`. The matrix is computed on the device that holds `columns` (CPU or GPU).

    >>> key, rows, columns = derive_rng_key(1, "a"), np.array([0, 7]), np.arange(50)
    >>> np.array_equal(draw_uniform_matrix(key, rows, columns), draw_uniforms(key, rows[:, None], columns))
    True
    """
    # This is the hash of `draw_random_bits`, computed in int64 because PyTorch has no arithmetic on uint64. Both types
    # overflow in the same way. Only the right shift differs: int64 copies the sign bit, which the mask below removes.

    def shifted(z: npt.NDArray[np.int64], count: int) -> npt.NDArray[np.int64]:
        return (z >> count) & ((1 << (64 - count)) - 1)

    high, golden, first, second = np.array([key >> 64, _GOLDEN, _MIX_1, _MIX_2], np.uint64).view(np.int64)
    z = draw_random_bits(key, rows[:, None]).view(np.int64) + golden * (columns + high)
    z = (z ^ shifted(z, 30)) * first
    z = (z ^ shifted(z, 27)) * second
    return shifted(z ^ shifted(z, 31), 11).astype(np.float64) * 2.0**-53


def draw_permutations(
    key: Key, clients: npt.NDArray[np.int64], counts: npt.NDArray[np.int64], epoch: int | npt.NDArray[np.int64]
) -> npt.NDArray[np.int64]:
    """Return a reproducible random order of each client's examples, independent of the other clients in the call.

    Parameters
    ----------
    key : the result of `derive_rng_key` or `derive_round_rng_keys`.
    clients : (C,) client ids.
    counts : (C,) the length of each client's permutation.
    epoch : one epoch for all clients, or one per client (C,).

    Returns
    -------
    A (C, max(counts)) array. Row i is a permutation of 0..counts[i]-1, followed by the remaining indices as padding.
    """
    width = int(counts.max(initial=0))
    indices = np.arange(width, dtype=np.int64)
    # Use 63 bits, so that the largest value is free for the padding, which must sort last.
    order = draw_random_bits(key, clients[:, None], np.reshape(epoch, (-1, 1)), indices[None, :]) >> np.uint64(1)
    if (counts != width).any():
        order[indices[None, :] >= counts[:, None]] = np.uint64(0xFFFFFFFFFFFFFFFF)
    return order.argsort(axis=1, kind="stable").astype(np.int64, copy=False)


_TWO_32 = float(2**32)


@dataclass(frozen=True, eq=False)
class BernoulliThresholds:
    """Probabilities converted to integer thresholds, so that a Bernoulli draw usually needs only 32 random bits.

    There is either one probability p for all clients, or one per client.

    Attributes
    ----------
    whole : the integer part of p * 2**32, with which 32 random bits are compared.
    rest : the remainder, between 0 and 1. It decides the draw only if the random bits equal `whole`.
    """

    whole: npt.NDArray[np.uint32]
    rest: npt.NDArray[np.float64]

    @classmethod
    def from_probabilities(cls, probabilities: npt.NDArray[np.float64] | float) -> BernoulliThresholds:
        """Convert probabilities to 32-bit integer thresholds, so that Bernoulli draws can compare raw random bits."""
        # `whole` is the integer part of p * 2**32, and `rest` is the remainder. For p = 1, 2**32 does not fit in 32
        # bits, so `whole` is 2**32 - 1 and `rest` is 1.
        scaled = np.asarray(probabilities, dtype=np.float64) * _TWO_32
        whole = np.minimum(np.floor(scaled), _TWO_32 - 1)
        return cls(whole.astype(np.uint32), scaled - whole)


@dataclass(frozen=True, eq=False)
class PerClientUniformDraws:
    """One uniform random number per client for one round, from which Bernoulli participation is decided."""

    key: tuple[int, str, int]
    bits: npt.NDArray[np.uint32]

    def is_below_probability(self, thresholds: BernoulliThresholds) -> Mask:
        """Return a mask of the clients whose random number is below their probability: one Bernoulli draw each."""
        mask: Mask = self.bits < thresholds.whole
        ties = np.flatnonzero(self.bits == thresholds.whole)
        if ties.size:
            seed, purpose, round = self.key
            mask[ties] = (
                draw_uniforms(derive_rng_key(seed, f"{purpose}.close", round), ties)
                < np.broadcast_to(thresholds.rest, self.bits.shape)[ties]
            )
        return mask


@lru_cache(maxsize=1)  # batched runs with the same seed make the same call in a row
def draw_uniform_per_client(seed: int, purpose: str, round: int, size: int) -> PerClientUniformDraws:
    """Draw one uniform random number per client for a round, given the number of clients `size`.

    Adding more clients does not change the numbers of the existing clients.
    """
    raw = create_generator(seed, purpose, round).bit_generator.random_raw((size + 1) // 2)
    # Each 64-bit word gives two draws. The byte order is fixed, so that all platforms agree.
    return PerClientUniformDraws((seed, purpose, round), np.asarray(raw, dtype="<u8").view("<u4")[:size])
