"""Seed and restore the global random generators of PyTorch, NumPy and Python.

A module draws its initial weights and its dropout masks from these generators. fedsim seeds them with a key before the
module runs and restores them afterwards, so each draw depends only on its key and other code is not affected.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from fedsim.plugins.randomness import restoring_global_generators

CPU = torch.device("cpu")


@contextmanager
def restoring_generators(device: torch.device = CPU) -> Iterator[None]:
    """Restore the global random generators of Python, NumPy and PyTorch at the end of a `with` block."""
    with restoring_global_generators():
        others = _list_torch_generators(device)[1:]  # `restoring_global_generators` restores the CPU generator.
        states = [generator.get_state() for generator in others]
        try:
            yield
        finally:
            for generator, state in zip(others, states, strict=True):
                generator.set_state(state)


def seed_global_generators(key: int, device: torch.device = CPU) -> None:
    """Seed the global random generators of Python, NumPy and PyTorch. Call this only inside `restoring_generators`."""
    random.seed(key)
    np.random.seed(key % 2**32)  # noqa: NPY002
    for generator in _list_torch_generators(device):  # torch.manual_seed would take a hundred times as long.
        seed_torch_generator(generator, key)


def seed_torch_generator(generator: torch.Generator, key: int) -> None:
    """Seed one generator as `seed_global_generators` does."""
    generator.manual_seed(key % 2**63)


def was_torch_generator_reseeded(key: int) -> bool:
    """Return whether other code, such as a user's model, has reseeded PyTorch since fedsim seeded it with `key`."""
    return torch.default_generator.initial_seed() != key % 2**63


def has_used_randomness_since_seeding(key: int, device: torch.device = CPU) -> bool:
    """Return whether any global random generator has been used since it was seeded with `key`."""
    now = _capture_generator_state(device)
    with restoring_generators(device):
        seed_global_generators(key, device)
        return now != _capture_generator_state(device)


def _capture_generator_state(device: torch.device) -> tuple[Any, ...]:
    legacy: Any = np.random.get_state()  # noqa: NPY002
    states = [generator.get_state().numpy().tobytes() for generator in _list_torch_generators(device)]
    return (*states, legacy[1].tobytes(), legacy[2:], random.getstate())


def _list_torch_generators(device: torch.device) -> list[torch.Generator]:
    # A graph cannot record a change of the GPU's generator. If the step depends on one, its replay fails the check.
    if device.type != "cuda" or torch.cuda.is_current_stream_capturing():
        return [torch.default_generator]
    return [torch.default_generator, get_gpu_generator(device)]


def get_gpu_generator(device: torch.device) -> torch.Generator:
    """Return the generator from which a GPU's operations draw by default."""
    # The default GPU generators exist only after CUDA is initialized.
    torch.cuda.init()  # type: ignore[no-untyped-call]
    return torch.cuda.default_generators[torch.cuda.current_device() if device.index is None else device.index]
