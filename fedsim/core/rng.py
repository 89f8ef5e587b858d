"""Keyed randomness: every draw is a function of (seed, purpose, round, client).

Three tools, all vectorised, none with any global state:

- `stream` is one Philox generator per (seed, purpose, round). Entry i of a vector drawn from it belongs to
  client i, so one more client changes nobody else's draw.
- `bits` is a counter hash over arrays (SplitMix64's finaliser, applied along each coordinate): entry (i, j) depends
  on the key, i and j only, so any subset of clients can be drawn without the others.
- `toss` is a coin for each client of a round, out of one stream, entry i belonging to client i. It shows heads when a
  uniform number is below p. The first 32 bits of that number decide all but one in 2**32 coins; only for the others are
  53 more bits drawn. This is exact, and costs half of drawing doubles.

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

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_MIX_1 = np.uint64(0xBF58476D1CE4E5B9)
_MIX_2 = np.uint64(0x94D049BB133111EB)


def digest(seed: int, purpose: str, *numbers: int) -> int:
    """Return the 128-bit key of (seed, purpose, numbers): a hash, so that no two purposes share a stream."""
    # a mark that no purpose holds, or ("a", 12) could meet ("a1", 2)
    text = "\x1f".join([str(seed), purpose, *map(str, numbers)])
    return int.from_bytes(blake2b(text.encode(), digest_size=16).digest(), "little")


def stream(seed: int, purpose: str, *numbers: int) -> np.random.Generator:
    """Return the Philox generator that belongs to (seed, purpose, numbers); usually numbers = (round,).

    >>> float(stream(1, "example", 7).random()) == float(stream(1, "example", 7).random())
    True
    >>> bool((stream(1, "example", 7).random(3) == stream(1, "example", 7).random(5)[:3]).all())
    True
    """
    key: Any = _Key(digest(seed, purpose, *numbers))  # numpy takes any ISeedSequence, and its types do not say so
    return np.random.Generator(np.random.Philox(key))


class _Key(ISeedSequence):
    """Gives Philox its key. With `key=` alone it would ask the system for a seed first, and throw that away."""

    def __init__(self, key: int) -> None:
        self.key = key

    def generate_state(self, n_words: int, dtype: Any = np.uint32) -> U64:
        """Return the key as the two words that Philox asks for."""
        return np.array([self.key & 0xFFFFFFFFFFFFFFFF, self.key >> 64], np.uint64)


def _mix(z: U64) -> U64:
    z = (z ^ (z >> np.uint64(30))) * _MIX_1
    z = (z ^ (z >> np.uint64(27))) * _MIX_2
    return z ^ (z >> np.uint64(31))


def bits(key: int, *coordinates: npt.ArrayLike) -> U64:
    """Return 64 hashed bits for each element of the broadcast `coordinates` (non-negative integers).

    `key` is what `digest` returns. The result at (i, j, ...) depends on nothing but key, i, j, ...
    """
    shape = np.broadcast_shapes(*(np.shape(c) for c in coordinates))
    state: Any = np.full((1,) * len(shape), key & 0xFFFFFFFFFFFFFFFF, dtype=np.uint64)
    high = np.uint64(key >> 64)
    # uint64 arithmetic wraps, which is what a hash wants; numpy would warn of it where a coordinate is a scalar
    with np.errstate(over="ignore"):
        for coordinate in coordinates:
            state = _mix(state + _GOLDEN * (np.asarray(coordinate, dtype=np.uint64) + high))
    return np.broadcast_to(state, shape) if state.shape != shape else state


def uniforms(key: int, *coordinates: npt.ArrayLike) -> npt.NDArray[np.float64]:
    """Return numbers uniform on [0, 1), 53 bits each, one for each element of the broadcast coordinates."""
    # as many bits as float64 holds exactly
    return (bits(key, *coordinates) >> np.uint64(11)).astype(np.float64) * 2.0**-53


def uniform_rows(key: int, rows: npt.NDArray[np.int64], columns: npt.NDArray[np.int64]) -> npt.NDArray[np.float64]:
    """Return `uniforms(key, rows[:, None], columns)`, computed where `columns` lies, which may be a GPU.

    PyTorch has no arithmetic on uint64. Sums and products wrap around in the same way in int64, and a mask turns its
    arithmetic shift into a logical one.

    >>> rows, columns = np.array([0, 7]), np.arange(50)
    >>> np.array_equal(uniform_rows(digest(1, "a"), rows, columns), uniforms(digest(1, "a"), rows[:, None], columns))
    True
    """

    def shifted(z: npt.NDArray[np.int64], places: int) -> npt.NDArray[np.int64]:
        return (z >> places) & ((1 << (64 - places)) - 1)

    high, golden, first, second = np.array([key >> 64, _GOLDEN, _MIX_1, _MIX_2], np.uint64).view(np.int64)
    z = bits(key, rows[:, None]).view(np.int64) + golden * (columns + high)
    z = (z ^ shifted(z, 30)) * first
    z = (z ^ shifted(z, 27)) * second
    return shifted(z ^ shifted(z, 31), 11).astype(np.float64) * 2.0**-53


def permutations(
    key: int, clients: npt.NDArray[np.int64], counts: npt.NDArray[np.int64], epoch: int | npt.NDArray[np.int64]
) -> npt.NDArray[np.int64]:
    """Return one keyed permutation per client: row i shuffles 0..counts[i]-1; the columns beyond hold the rest.

    Shape (len(clients), max(counts)); `epoch` is one for all, or one for each client (C,). A client's permutation
    depends on (key, client, epoch) and its own count, so it is the same in every company: places beyond a client's
    count sort last.
    """
    width = int(counts.max(initial=0))
    places = np.arange(width, dtype=np.int64)
    # 63 bits: the largest number is left for places beyond a client's count
    order = bits(key, clients[:, None], np.reshape(epoch, (-1, 1)), places[None, :]) >> np.uint64(1)
    if (counts != width).any():
        order[places[None, :] >= counts[:, None]] = np.uint64(0xFFFFFFFFFFFFFFFF)
    return np.argsort(order, axis=1, kind="stable").astype(np.int64, copy=False)


_TWO_32 = float(2**32)


@dataclass(frozen=True, eq=False)
class Chances:
    """Probabilities, (N,) or one for all, as limits for 32 random bits: p = (whole + rest) / 2**32, 0 <= rest <= 1."""

    whole: npt.NDArray[np.uint32]
    rest: npt.NDArray[np.float64]

    @classmethod
    def of(cls, probabilities: npt.NDArray[np.float64] | float) -> Chances:
        """Split probabilities in [0, 1]; p = 1 becomes (2**32 - 1) + 1."""
        scaled = np.asarray(probabilities, dtype=np.float64) * _TWO_32
        whole = np.minimum(np.floor(scaled), _TWO_32 - 1)
        return cls(whole.astype(np.uint32), scaled - whole)


@dataclass(frozen=True, eq=False)
class Toss:
    """One uniform number for each client of a round, to be compared with as many probabilities as one likes."""

    key: tuple[int, str, int]
    bits: npt.NDArray[np.uint32]

    def below(self, chances: Chances) -> Mask:
        """Return where the numbers are below the probabilities (N,)."""
        heads: Mask = self.bits < chances.whole
        close = np.flatnonzero(self.bits == chances.whole)
        if close.size:
            seed, purpose, round = self.key
            heads[close] = (
                uniforms(digest(seed, f"{purpose}.close", round), close)
                < np.broadcast_to(chances.rest, self.bits.shape)[close]
            )
        return heads


@lru_cache(maxsize=1)  # the runs of a study that have one seed ask one after the other
def toss(seed: int, purpose: str, round: int, size: int) -> Toss:
    """Return the numbers of a round for `size` clients; more clients change nobody's number."""
    raw = stream(seed, purpose, round).bit_generator.random_raw((size + 1) // 2)
    # two coins a word, in one order everywhere
    return Toss((seed, purpose, round), np.asarray(raw, dtype="<u8").view("<u4")[:size])
