"""Seed the global random generators while user code runs, and restore them afterward.

These are the generators of `random`, `numpy.random` and PyTorch, including the GPU's. `fedsim.plugins.randomness`
rejects code that takes its seed from the operating system, because its results would not be reproducible.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np


def seed_generators(*key: int) -> None:
    """Seed the global random generators of Python, NumPy and PyTorch."""
    import torch

    number = int(np.random.SeedSequence(key).generate_state(1)[0])  # 32 bits, the most that np.random.seed takes
    random.seed(number)
    np.random.seed(number)  # noqa: NPY002 - user code draws from the legacy global generator
    # Avoid `torch.manual_seed` on a machine without a GPU. It formats a stack trace for each absent device, which is a
    # thousand times slower.
    if torch.cuda.is_available() or torch.accelerator.is_available():
        torch.manual_seed(number)
    else:
        torch.default_generator.manual_seed(number)


def get_generator_states() -> tuple[Any, Any, Any, Any]:
    """Return the states of the global random generators of Python, NumPy and PyTorch."""
    import torch

    on_gpu = torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None  # type: ignore[no-untyped-call]
    return random.getstate(), np.random.get_state(), torch.get_rng_state(), on_gpu  # noqa: NPY002


def restore_generator_states(states: tuple[Any, Any, Any, Any]) -> None:
    """Restore the global random generators to the states that `get_generator_states` returned."""
    import torch

    random.setstate(states[0])
    np.random.set_state(states[1])  # noqa: NPY002
    torch.set_rng_state(states[2])
    if states[3] is not None:
        torch.cuda.set_rng_state(states[3])


@contextmanager
def temporarily_seed_random_generators(*key: int) -> Iterator[None]:
    """Seed the global random generators inside a `with` block, and restore their previous states afterward."""
    before = get_generator_states()
    seed_generators(*key)
    try:
        yield
    finally:
        restore_generator_states(before)
