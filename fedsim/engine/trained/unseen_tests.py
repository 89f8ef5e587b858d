"""Set the keys that keep a run's scores on examples that its model has not seen, unless the user has set them.

They depend on the data or on another run, so loading a scenario cannot know them. A new run gets them when it starts,
and a study when it plans its runs.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from fedsim.core import ClientData, FedsimError
from fedsim.core.data import get_own_test
from fedsim.data.class_names import list_classes
from fedsim.data.partitioned import Partitioned
from fedsim.data.plugin import CustomData, get_split_seed_key
from fedsim.data.time_split import LeakError
from fedsim.data.traits import read_data_traits
from fedsim.run_folder.discovery import find_source_run
from fedsim.run_folder.formats.preprocessing import read_preprocessing
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.scenario import Scenario, add_source_locations, override

log = logging.getLogger(__name__)

DEFAULT_TEST_PER_CLIENT = 0.2
_is_quiet: ContextVar[bool] = ContextVar("is_quiet", default=False)


def keep_tests_unseen(
    scenarios: Sequence[Scenario], *, is_study: bool = False, is_tuned: bool = False, said: set[str] | None = None
) -> list[Scenario]:
    """Return the scenarios with those keys, and say so. If one holds out examples of its clients, all do alike.

    The runs of a study get other seeds later, so they take a source's split even if they have its seed. In a
    tuned one, `validation` applies only to the trials. `said` collects the notes, so that no later call repeats them.

    Raises
    ------
    LeakError : clients are scored, but have no test examples and cannot hold any out.
    """
    notes = []
    lacking: dict[str, bool] = {}

    def lacks_client_tests(scenario: Scenario, *, is_scored: bool = False) -> bool:
        if scenario.evaluate.on_training_examples or read_data_traits(scenario.data).test_per_client is not None:
            return False
        # A Flower app reads its own training data.
        if scenario.client.app is not None:
            return False
        key = repr(scenario.data)
        if key not in lacking:
            lacking[key] = _can_hold_out_client_tests(scenario, is_scored=is_scored)
        return lacking[key]

    scored = [one for one in scenarios if one.evaluate.clients is not None and not one.evaluate.shared_test]
    needs = [lacks_client_tests(one, is_scored=True) for one in scored if is_tuned or one.validation is None]
    holds_out = any(needs)
    result = []
    for scenario in scenarios:
        keys: dict[str, Any] = {}
        if holds_out and lacks_client_tests(scenario):
            keys["data.test_per_client"] = DEFAULT_TEST_PER_CLIENT
            fact = "the clients have no test examples, so each holds out a fifth"
            notes.append(f"data.test_per_client: note: {fact}; this key sets the fraction")
        for key, value in _inherit_from_source(scenario, is_study=is_study):
            keys[key] = value
            notes.append(f"{key}: note: is {value!r}, as for the run in `model.init`, whose weights depend on it")
        result.append(override(scenario, [*keys.items()]) if keys else scenario)
    said = set() if said is None else said
    for note in notes:
        if note not in said:
            said.add(note)
            log.warning("%s", note)
    return result


def reject_scores_on_training_examples(scenario: Scenario, data: ClientData) -> None:
    """Raise LeakError if clients are scored, but have no test examples."""
    if scenario.evaluate.clients is None or scenario.evaluate.on_training_examples or get_own_test(data) is not None:
        return
    key = "data.test_per_client" if _takes_test_per_client(scenario, data) else "validation"
    advice = f"set `{key}` to hold some out, or `evaluate.on_training_examples: true` to score their training examples"
    error = LeakError(f"evaluate.clients: no test example belongs to a client; {advice}")
    raise add_source_locations(scenario, error)


def _takes_test_per_client(scenario: Scenario, data: ClientData) -> bool:
    is_unset = hasattr(scenario.data, "test_per_client") and read_data_traits(scenario.data).test_per_client is None
    if not isinstance(data, Partitioned) or not is_unset:
        return False
    # fedsim does not split the `ClientData` of a custom dataset.
    return data.given_arrays is not None or not isinstance(scenario.data, CustomData)


def _can_hold_out_client_tests(scenario: Scenario, *, is_scored: bool) -> bool:
    data = load_quietly(replace(scenario, validation=None, evaluate=replace(scenario.evaluate, shared_test=False)))
    if data is None or get_own_test(data) is not None:
        return False
    if _takes_test_per_client(scenario, data) and data.num_examples.max() * DEFAULT_TEST_PER_CLIENT >= 1:
        return True
    if is_scored:
        reject_scores_on_training_examples(scenario, data)
    return False


def _inherit_from_source(scenario: Scenario, *, is_study: bool) -> Iterator[tuple[str, Any]]:
    try:
        folder = find_source_run(scenario.model, scenario.folder)
        if folder is None:
            return
        source = RunMetadata.read(folder).scenario
        classes = read_preprocessing(folder).get("classes")
    except (FedsimError, *METADATA_ERRORS):  # The run reports it.
        return
    positive = (source.get("task") or {}).get("positive")
    if positive is not None and classes and (scenario.task is None or scenario.task.positive is None):
        data = load_quietly(scenario)
        if data is not None and list_classes(data) == classes[::-1]:
            yield "task.positive", positive
    is_other_data = source["data"]["dataset"] != scenario.data.dataset
    if is_other_data or scenario.evaluate.on_training_examples or scenario.data_seed is not None:
        return
    seed = source["seed"] if source.get("data_seed") is None else source["data_seed"]
    own_seed = None if is_study else scenario.seed
    if scenario.evaluate.clients is not None or scenario.validation is not None or source.get("validation"):
        if seed != own_seed:
            yield "data_seed", seed
        own_seed = seed
    key = get_split_seed_key(scenario.data)
    if source["data"].get(key) is not None:
        seed = source["data"][key]
    traits = read_data_traits(scenario.data)
    is_ours = traits.test_path is None and key not in (option.name for option in traits.passed)
    if is_ours and getattr(scenario.data, key, 0) is None and seed != own_seed:
        yield f"data.{key}", seed


def load_quietly(scenario: Scenario) -> ClientData | None:
    """Return a scenario's data, or None if they do not load here. Its run says all that there is to say about them."""
    with suppress(FedsimError), without_warnings():
        return scenario.load_data()
    return None


@contextmanager
def without_warnings() -> Iterator[None]:
    """Drop fedsim's warnings, except for those that a process logs only once."""
    # The filter stays, because another thread may need it too. It does nothing outside this block.
    for handler in filter(None, (logging.lastResort, *logging.root.handlers, *logging.getLogger("fedsim").handlers)):
        handler.addFilter(_is_shown)
    token = _is_quiet.set(True)
    try:
        yield
    finally:
        _is_quiet.reset(token)


def _is_shown(record: logging.LogRecord) -> bool:
    return not _is_quiet.get() or record.funcName.endswith("warn_once") or not record.name.startswith("fedsim")
