"""The process-wide random generators that user code draws from: seeded while it runs, and restored afterwards.

These are the generators of `random`, `numpy.random` and PyTorch, including the GPU's. Code that draws entropy from the
operating system is rejected (`fedsim.plugins.randomness`), because its results would not repeat.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np


def seed_generators(*key: int) -> None:
    """Seed the generators of the process.

    `torch.manual_seed` also formats the stack for devices that are not there, a thousand times the cost of the rest.
    """
    import torch

    number = int(np.random.SeedSequence(key).generate_state(1)[0])  # 32 bits, the most that np.random.seed takes
    random.seed(number)
    np.random.seed(number)  # noqa: NPY002 - it is the foreign code's generator, not ours
    if torch.cuda.is_available() or torch.accelerator.is_available():
        torch.manual_seed(number)
    else:
        torch.default_generator.manual_seed(number)


def get_generator_states() -> tuple[Any, Any, Any, Any]:
    """Return the states of the generators of the process."""
    import torch

    on_gpu = torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None  # type: ignore[no-untyped-call]
    return random.getstate(), np.random.get_state(), torch.get_rng_state(), on_gpu  # noqa: NPY002


def put_back(states: tuple[Any, Any, Any, Any]) -> None:
    """Put the generators into states that `get_generator_states` returned."""
    import torch

    random.setstate(states[0])
    np.random.set_state(states[1])  # noqa: NPY002
    torch.set_rng_state(states[2])
    if states[3] is not None:
        torch.cuda.set_rng_state(states[3])


@contextmanager
def seeded_generators(*key: int) -> Iterator[None]:
    """Seed the generators for a block, and put them back: they belong to the process."""
    before = get_generator_states()
    seed_generators(*key)
    try:
        yield
    finally:
        put_back(before)
