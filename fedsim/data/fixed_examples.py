"""Read training examples, and find out whether random transforms would change them from one step to the next."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedsim.core import ClientData, Examples
from fedsim.data.example_reader import ExampleReader
from fedsim.data.lazy import Array, LazyData
from fedsim.data.partitions.assignment import Ints
from fedsim.data.seeded_client_data import SeededClientData
from fedsim.plugins.randomness import get_random_generator_states, seed_global_random_generators


def read_fixed_examples(data: ClientData, client: int, positions: Ints) -> Examples | None:
    """Return some of a client's examples, or None if any of them has a random transform."""
    request = np.array([client]), positions[None]
    if isinstance(data, SeededClientData):
        examples, is_random = data.read_and_detect_randomness(*request)
    elif isinstance(data, LazyData):
        if data.features.reader.augments:
            return None
        reader = _WatchingReader(data.features.reader)
        index = data.find_example_indices(*request)
        examples = Examples(replace(data.features, reader=reader)[index], data.y[index])
        is_random = reader.has_drawn
    else:
        examples = data.rows(*request)
        is_random = False
    return None if is_random else Examples(examples.x[0], examples.y[0])


@dataclass
class _WatchingReader:
    """A reader that notes whether reading has drawn from the global generators."""

    reader: ExampleReader
    has_drawn: bool = False
    uses_global_generators: bool = True
    augments: bool = False

    def batch_reading_context(self) -> AbstractContextManager[Any]:
        return self.reader.batch_reading_context()

    def read(self, row: int, key: int, *, training: bool) -> Array:
        example = self.reader.read(row, key, training=training)
        if self.reader.uses_global_generators:
            after = get_random_generator_states()
            seed_global_random_generators(key)
            self.has_drawn |= after != get_random_generator_states()
        return example

    def describe_example_location(self, row: int) -> str:
        return self.reader.describe_example_location(row)
