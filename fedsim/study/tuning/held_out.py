"""Keep the test examples of a tuned comparison out of its trials, and say where that is impossible."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from hashlib import sha256
from typing import Any

import numpy as np

from fedsim.core import FedsimError
from fedsim.core.config.input_files import resolve_path
from fedsim.data.hub import Hub
from fedsim.data.images.femnist import Femnist
from fedsim.data.lazy import LazyArray
from fedsim.data.npz import Npz
from fedsim.data.plugin import CustomData, get_builtin_data_option, get_split_seed_key
from fedsim.data.reading.leaf import list_json_files
from fedsim.data.reading.npz_headers import read_array_headers
from fedsim.data.reading.table_parsing import splits_by_time
from fedsim.data.table import Table
from fedsim.data.traits import read_data_traits
from fedsim.scenario import Scenario, override


def _is_split_by_time(scenario: Scenario) -> bool:
    data = scenario.data
    return splits_by_time(data) if isinstance(data, Table) else get_builtin_data_option(data, "split_by") == "time"


class SplitFixer:
    """Gives all seeds of a scenario the test set of its own seed."""

    def __init__(self, loads_data: bool) -> None:
        self._loads_data = loads_data
        self._hashes: dict[tuple[str, int], bytes] = {}

    def fix(self, scenario: Scenario) -> Scenario:
        """Set `data.test_split_seed` if it matters. Data with a test set of their own keep their hash."""
        key = f"data.{get_split_seed_key(scenario.data)}"
        return override(scenario, [(key, scenario.seed)]) if self._splits_by_seed(scenario) else scenario

    def _splits_by_seed(self, scenario: Scenario) -> bool:
        data = scenario.data
        key = get_split_seed_key(data)
        is_users_option = any(option.name == key for option in read_data_traits(data).passed)
        if getattr(data, key, 0) is not None or is_users_option or _is_split_by_time(scenario):
            return False
        if isinstance(data, CustomData):
            change: dict[str, Any] = {key: scenario.seed ^ 1}
            other = replace(data, **change)
            return self._differ(scenario, replace(scenario, data=other))
        if isinstance(data, Npz):
            return "x_test" not in read_array_headers(resolve_path(data.path, scenario.folder))
        if isinstance(data, Femnist):
            return not list_json_files(resolve_path(data.path, scenario.folder) / "test")
        return (data.test if isinstance(data, Hub) else read_data_traits(data).test_path) is None

    def list_caveats(self, scenario: Scenario) -> Iterator[str]:
        """Yield a sentence for each kind of held-out data that the trials may have met."""
        is_custom = isinstance(scenario.data, CustomData)
        if self._splits_by_seed(scenario) or (
            is_custom and self._differ(scenario, replace(scenario, seed=scenario.seed ^ 1))
        ):
            yield "The test set changes with the seed, so tuning may have used test examples."
        if read_data_traits(scenario.data).test_per_client and not _is_split_by_time(scenario):
            yield "Each seed redraws the clients' own test sets (`test_per_client`), so tuning used some of their data."
        if scenario.evaluate.held_out is not None:
            yield "Each seed redraws the held-out clients (`evaluate.held_out`), so tuning used some of their data."

    def _differ(self, one: Scenario, other: Scenario) -> bool:
        """Compare two test sets of a custom dataset. Only its result shows whether it has one, or uses the seed."""
        try:
            return self._loads_data and self._hash_test_set(one) != self._hash_test_set(other)
        except FedsimError:  # The runs report it, unless their machines have the data.
            return True

    def _hash_test_set(self, scenario: Scenario) -> bytes:
        key = repr(scenario.data), scenario.seed
        if key not in self._hashes:
            test = scenario.data.load(scenario.seed, scenario.folder).test
            x = () if test is None else test.x
            self._hashes[key] = sha256(np.asarray(x.rows if isinstance(x, LazyArray) else x).tobytes()).digest()
        return self._hashes[key]
