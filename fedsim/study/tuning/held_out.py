"""Keep the test examples of a tuned comparison out of its trials."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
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
from fedsim.data.time_split import LeakError
from fedsim.data.traits import read_data_traits
from fedsim.engine.trained.unseen_tests import keep_tests_unseen
from fedsim.scenario import Scenario, override
from fedsim.study.tuning.planning import DEFAULT_VALIDATION, TuningGrid

log = logging.getLogger(__name__)

HELD_OUT_SUFFIX = "_held_out"


def _is_split_by_time(scenario: Scenario) -> bool:
    data = scenario.data
    return splits_by_time(data) if isinstance(data, Table) else get_builtin_data_option(data, "split_by") == "time"


def _redraws_own_tests(scenario: Scenario) -> bool:
    return bool(read_data_traits(scenario.data).test_per_client) and not _is_split_by_time(scenario)


def reject_leaking_trials(grid: TuningGrid) -> None:
    """Raise LeakError if the trials would meet examples or clients on which the comparison is scored."""
    metric = grid.request.metric
    if metric is not None and metric.endswith(HELD_OUT_SUFFIX):
        problem = f"{metric} would choose the settings on the clients that must stay unseen"
        advice = f"tune for {metric.removesuffix(HELD_OUT_SUFFIX)}_mean"
        raise LeakError(f"{grid.request.name_option('metric')}: {problem}; {advice}")
    for point in grid.points:
        _reject_other_splits(point.tuning_scenario, point.untuned_scenario)


def _reject_other_splits(trial: Scenario, whole: Scenario) -> None:
    keys = ["data_seed", "data.test_fraction", "data.test_rows", "data.test_after", "data.split_by"]
    keys.append("evaluate.test_reserve")
    keys.append(f"data.{get_split_seed_key(whole.data)}")
    if whole.data_seed is not None and whole.evaluate.clients is not None:
        keys += ["data.test_per_client", "data.clients", "data.partition", "evaluate.held_out"]
    for key in keys:
        values: list[object] = [trial, whole]
        for name in key.split("."):
            values = [getattr(value, name, None) for value in values]
        if values[0] != values[1]:
            raise LeakError(f"tune.trials: with another `{key}`, the trials would train on test examples; remove it")


def reserve_tests_for_apps(runs: list[Scenario]) -> list[Scenario]:
    """A Flower app reads its own training data, so its trials are scored on a part of the test set."""
    if all(run.client.app is None for run in runs):
        return runs
    reserves = (run.evaluate.test_reserve or run.validation or DEFAULT_VALIDATION for run in runs)
    return [override(run, [("evaluate.test_reserve", reserve)]) for run, reserve in zip(runs, reserves, strict=True)]


class SplitFixer:
    """Gives all seeds of a scenario the test examples of its own seed.

    With `keeps_client_splits`, each seed still draws its clients' test examples, as for a card that is scored on the
    common test set.
    """

    def __init__(self, loads_data: bool, *, keeps_client_splits: bool = False) -> None:
        self._loads_data = loads_data
        self._keeps_client_splits = keeps_client_splits
        self._hashes: dict[tuple[str, int], bytes] = {}
        self._said: set[str] = set()

    def fix_all(self, scenarios: Mapping[str, Scenario], *, is_tuned: bool) -> dict[str, Scenario]:
        """Give the entries of a comparison their test examples alike, since they must share their data."""
        runs = list(scenarios.values())
        if self._loads_data:
            runs = keep_tests_unseen(runs, is_study=True, is_tuned=is_tuned, said=self._said)
        if is_tuned:
            runs = reserve_tests_for_apps(runs)
            fixes_clients = any(map(self._draws_client_tests, runs))
            runs = [self.fix(run, fixes_clients=fixes_clients) for run in runs]
        return dict(zip(scenarios, runs, strict=True))

    def fix(self, scenario: Scenario, *, fixes_clients: bool = False) -> Scenario:
        """Set `data_seed` or `data.test_split_seed` if it matters. Data with their own test set keep their hash."""
        if scenario.data_seed is not None:
            return scenario
        if not fixes_clients and not self._draws_client_tests(scenario):
            fixed = scenario
            if self._splits_by_seed(scenario):
                fixed = override(scenario, [(f"data.{get_split_seed_key(scenario.data)}", scenario.seed)])
            # A custom dataset may draw its test set itself.
            if not isinstance(fixed.data, CustomData) or not self._differ(fixed, replace(fixed, seed=fixed.seed ^ 1)):
                return fixed
        note = "data_seed: note: all seeds share one split of the data, which tuning must not see; this key draws it"
        if self._loads_data and note not in self._said:
            self._said.add(note)
            log.warning("%s", note)
        return override(scenario, [("data_seed", scenario.seed)])

    def _draws_client_tests(self, scenario: Scenario) -> bool:
        if self._keeps_client_splits or scenario.evaluate.clients is None:
            return False
        return _redraws_own_tests(scenario) or scenario.evaluate.held_out is not None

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
        """Yield a sentence for each of a card's further scores whose examples the trials may have met."""
        if not self._keeps_client_splits or scenario.data_seed is not None:
            return
        if _redraws_own_tests(scenario):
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
