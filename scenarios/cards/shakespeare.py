"""Shakespeare as the papers pose it. `path` is their edition, as for `dataset: shakespeare`."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.core import Examples, ScenarioError
from fedsim.core.config.input_files import InputPath
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.rng import create_generator
from fedsim.data.fetched.shakespeare import MIN_LINES, Shakespeare, read_roles
from fedsim.data.partitioned import Partitioned, assign_test_examples, build_partitioned_dataset
from fedsim.data.reading.token_windows import encode_characters

_UNROLL = 80
_TEST_WINDOWS = 10_000
# These sort before all characters, so the start mark is token 0.
_START, _END = "\x02", "\x03"


def mcmahan_lines(seed: int, clients: int | None, test_fraction: float, path: InputPath | None = None) -> Partitioned:
    """Make each line an example, and the last lines of each role its test set.

    The targets are the line's characters, a carriage return and an end mark. Only the first 80 are kept.
    """
    texts, edition = read_roles(Shakespeare(path=path))
    roles = [lines for text in texts if len(lines := text.split("\n")) >= MIN_LINES]
    if len(roles) < (clients or 1):
        raise ScenarioError(f"data.clients: only {len(roles)} roles have {MIN_LINES} lines; use fewer, or another text")
    chosen = np.sort(create_generator(seed, "data.clients").permutation(len(roles))[:clients])
    roles = [roles[role] for role in chosen]

    # The paper's counts of characters include the carriage returns.
    rows, vocabulary = encode_characters([f"{_START}{line}\r{_END}"[: _UNROLL + 1] for role in roles for line in role])
    x = np.zeros((len(rows), _UNROLL), np.int64)
    y = np.full_like(x, IGNORE_INDEX)
    for number, tokens in enumerate(rows):
        x[number, : len(tokens) - 1] = tokens[:-1]
        y[number, : len(tokens) - 1] = tokens[1:]

    sizes = [len(role) for role in roles]
    owners = np.repeat(np.arange(len(roles)), sizes)
    is_train = np.concatenate([np.arange(size) < size - max(1, int(size * test_fraction)) for size in sizes])
    test = x[~is_train], y[~is_train]
    data = build_partitioned_dataset(x[is_train], y[is_train], owners[is_train], len(roles), vocabulary, test=test)
    return replace(assign_test_examples(data, owners[~is_train]), has_masked_targets=True, text_edition=edition)


def fedvarp_windows(seed: int, clients: int | None, test_fraction: float, path: InputPath | None = None) -> Partitioned:
    """Return all training windows of 20 characters in LEAF's alphabet, and 10,000 random test windows."""
    config = Shakespeare(
        path=path, clients=clients, test_fraction=test_fraction, window=20, stride=1, targets="last", alphabet="leaf"
    )
    data = config.load(seed)
    assert data.test is not None, "every text has a test set"
    kept = np.sort(create_generator(seed, "data.test_windows").permutation(len(data.test.y))[:_TEST_WINDOWS])
    return replace(data, test=Examples(np.array(data.test.x[kept], np.int64), data.test.y[kept]), test_index=None)
