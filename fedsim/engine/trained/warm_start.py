"""Check a run against its *source*: the run whose weights `model.init` names."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedsim.core import ClientData, ScenarioError
from fedsim.core.config.input_files import HashedInputFile
from fedsim.core.config.serialization import matches_stored_config
from fedsim.core.wording import join_names_for_message
from fedsim.data import Partitioned, get_catalog
from fedsim.data.plugin import get_split_seed_key
from fedsim.data.time_split import LeakError
from fedsim.engine.experiment import Experiment
from fedsim.engine.run.data_hash import DataHasher, Digests, has_unhashed_data, is_same_data
from fedsim.engine.trained.record import describe_data
from fedsim.engine.trained.seen_examples import (
    HELD_OUT,
    OWN,
    TEST,
    VALIDATION,
    find_leaks,
    list_scored_examples,
    list_seen_examples,
)
from fedsim.engine.trained.unseen_tests import reject_scores_on_training_examples
from fedsim.metrics.doubts import WARM_START
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.discovery import find_source_run
from fedsim.run_folder.formats.preprocessing import SeenExamples, read_preprocessing
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.metadata import METADATA_ERRORS, SOURCES_KEY, RunMetadata
from fedsim.run_folder.migrations.readings import recover_reading
from fedsim.run_folder.plugin_files import is_unchanged
from fedsim.scenario import Scenario, add_source_locations, to_mapping
from fedsim.scenario.loading import from_stored_dict
from fedsim.task import losses

_TEST_KEYS = (
    "test_fraction",
    "test_rows",
    "test_after",
    "test_path",
    "split_by",
    "order",
    "client",
    "label",
    "missing",
)
_OWN_KEYS = ("test_per_client", "clients", "partition")
_MIGRATED_KEYS = ("features", "split_by", "gap", "test_rows")
_ON_CLUSTER = (
    "a study on a cluster gets only these weights, so it cannot tell whether they have seen the test set, and no "
    "epsilon covers them; to check, run one round of each seed on your own machine"
)
_NO_RUN = "cannot check whether these weights have seen this run's test examples; name the folder of their run instead"
_NEW_TEST_SET = (
    "`data.test_split_seed` keeps a split only for the same rows in the same order, so give a test set that it has "
    "not seen (`data.test_path`, or `x_test` of arrays)"
)


class NewRun(NamedTuple):
    """The run that starts from the weights. Its `digests` are computed if they are needed and not given."""

    scenario: Scenario
    data: ClientData
    inputs: Sequence[HashedInputFile]
    digests: Digests | None = None


@dataclass(frozen=True)
class WarmStart:
    """What the check found.

    Attributes
    ----------
    seen : the examples that the source's weights have seen, if they are known.
    leak : why the run's scores may be too good.
    differences : all other warnings.
    unchecked : why a leak may have been missed.
    exchanged : why the weights would predict other classes than the run's.
    must_accept : whether `unchecked` needs the user's key. It does unless the data are beyond fedsim's reach.
    """

    folder: Path
    seen: SeenExamples | None
    leak: str | None
    differences: tuple[str, ...] = ()
    unchecked: str | None = None
    exchanged: str | None = None
    must_accept: bool = True

    @property
    def warnings(self) -> list[str]:
        """The lines to show before training."""
        unchecked = None if self.must_accept else self.unchecked
        return [f"model.init: warning: {text}" for text in (unchecked, *self.differences) if text]

    def summarize(self) -> Summary:
        """Return the section of the summary."""
        section = {"source": str(self.folder), "unreliable": self.leak, "unchecked": self.unchecked}
        return {WARM_START: {key: text for key, text in section.items() if text}}


def reject_leaks(experiment: Experiment, digests: Digests | None, *, is_remote: bool) -> None:
    """Raise ScenarioError if a new run would be scored on examples that it or its source trains on."""
    if experiment.client_evaluation is not None:
        reject_scores_on_training_examples(experiment.scenario, experiment.data)
    try:
        reject_leaking_source(
            NewRun(experiment.scenario, experiment.data, experiment.inputs, digests), is_remote=is_remote
        )
    except LeakError as error:
        raise add_source_locations(experiment.scenario, error) from None


def reject_leaking_source(run: NewRun, *, is_remote: bool = False) -> None:
    """Raise LeakError if the source may have trained on the run's test examples, or numbers its classes otherwise."""
    found = check_warm_start(run, is_remote=is_remote)
    if found is None:
        return
    if found.exchanged:
        raise LeakError(f"task.positive: {found.exchanged}")
    problem = found.leak or (found.unchecked if found.must_accept else None)
    if problem and not run.scenario.evaluate.on_training_examples:
        raise LeakError(f"model.init: {problem}; `evaluate.on_training_examples: true` accepts such scores")


def check_warm_start(run: NewRun, *, is_remote: bool) -> WarmStart | None:
    """Compare the run's data with those of its source. Return None if it has no source."""
    folder = find_source_run(run.scenario.model, run.scenario.folder)
    if folder is None:
        weights = (Path(file.path) for file in run.inputs if file.key[:2] == ("model", "init"))
        if (path := next(weights, None)) and path.suffix == ".npz":
            reason = _ON_CLUSTER if is_remote else _NO_RUN
            return WarmStart(path.parent, None, None, unchecked=reason, must_accept=not is_remote)
        return None
    try:
        source = RunMetadata.read(folder)
        record = read_preprocessing(folder)
        seen = SeenExamples.read(folder)
        inherited = read_summary(folder).get(WARM_START, {})
    except (ScenarioError, *METADATA_ERRORS):
        return WarmStart(folder, None, None, unchecked=_describe_unchecked(f"{folder} has no readable record"))
    if "model" not in record and (loaded := _load_data_again(source)) is not None:
        scenario, data = loaded
        record = recover_reading(source.stored, describe_data(data))
        seen = list_seen_examples(scenario, data)
    own = describe_data(run.data)
    differences = list(_list_differences(record, own)) if record else []
    privacy = run.scenario.effective_privacy
    if privacy is not None and privacy.delta is not None:
        differences.append(f"epsilon does not cover what {folder} has learned from its data")
    scored = list_scored_examples(run.scenario, run.data)
    has_fingerprints = scored is not None and seen is not None
    if scored is None or seen is None or _name_hashed_columns(record) != _name_hashed_columns(own):
        leak = _compare_splits(run, source, inherited.get("unreliable"))
    else:
        # Releases before 0.10 recorded the examples of their held-out clients as trained.
        if (
            HELD_OUT in scored
            and not inherited
            and _has_same_files(run, source)
            and not _list_split_changes(HELD_OUT, run, source)
        ):
            scored.pop(HELD_OUT, None)
        part = next((part for part, examples in scored.items() if len(find_leaks(examples, seen))), None)
        leak = part and _describe_leak(part, run, source)
    unchecked = None
    obstacle = _find_obstacle(record, own, has_fingerprints=has_fingerprints)
    # For the same data, the settings have shown whether the split is the same.
    if not leak and obstacle and not _is_generated(run) and not _has_same_data(run, source):
        unchecked = _describe_unchecked(obstacle)
    elif not leak and inherited.get("unchecked"):
        unchecked = _describe_unchecked("their run began with weights that could not be checked")
    exchanged = _describe_exchange(record, own, source)
    return WarmStart(folder, seen, leak, tuple(differences), unchecked, exchanged, run.scenario.client.app is None)


def _describe_exchange(before: Mapping[str, Any], now: Mapping[str, Any], source: RunMetadata) -> str | None:
    classes = before.get("classes")
    if not classes or len(classes) != 2 or now["classes"] != classes[::-1]:
        return None
    was_set = (source.scenario.get("task") or {}).get("positive") is not None
    remedy = f"set it to {classes[1]!r}" if was_set else "remove this key, or train that run with it too"
    return f"the weights in `model.init` have {classes[1]!r} as their positive class, not {classes[0]!r}; {remedy}"


def _is_generated(run: NewRun) -> bool:
    """Built-in generators draw their test sets from random numbers that no run trains on."""
    return not isinstance(run.data, Partitioned) and not has_unhashed_data(run.scenario)


def _has_same_data(run: NewRun, source: RunMetadata) -> bool | None:
    if not has_unhashed_data(run.scenario):
        return _has_same_files(run, source)
    before = source.stored.record.get(SOURCES_KEY) or {}
    now = run.digests
    if not now and "pool" in before:
        now = DataHasher().digest(run.scenario, run.data)
    # Only the test set lies outside the pool. The other scored parts depend on the partition.
    return is_same_data(before, now or {}, "pool" if _list_scored_parts(run) == [TEST] else "data")


def _has_same_files(run: NewRun, source: RunMetadata) -> bool:
    """Return whether the runs have equal files and equal keys under `data`, except for some that choose the split."""
    before, now = _list_data_files(run, source)
    config = run.scenario.data
    paths = [file.key[1] for file in run.inputs if file.key[0] == "data"]
    has_same_keys = matches_stored_config(
        config, source.scenario["data"], [get_split_seed_key(config), *_MIGRATED_KEYS, *paths]
    )
    return has_same_keys and [*before.values()] == [*now.values()]


def _find_obstacle(before: Mapping[str, Any], now: Mapping[str, Any], *, has_fingerprints: bool) -> str | None:
    """Return why an example may have another fingerprint in the source, or none."""
    if not has_fingerprints:
        return "the data may differ, and a run on lazy data or with privacy keeps no record of single examples"
    is_table = now["label"] is not None
    if is_table != (before.get("label") is not None):
        return "one run reads a table, and the other arrays or a frame"
    if _name_hashed_columns(before) != _name_hashed_columns(now):
        return "the runs read other columns, or only one cuts windows"
    if not is_table and before.get("features") and now["features"] and _list_inputs(before) != _list_inputs(now):
        return "the frames have other columns, or another order of them"
    if before.get("bytes", False) != now["bytes"]:
        return "one run reads bytes, and the other floats"
    return None


def _describe_unchecked(reason: str) -> str:
    problem = f"cannot check whether these weights have seen this run's test examples, because {reason}"
    return f"{problem}; make sure that they have not, or the scores are too good"


def _load_data_again(source: RunMetadata) -> tuple[Scenario, ClientData] | None:
    """Return the scenario and the data of an earlier release's run, unless the data have changed or need its code."""
    settings = source.scenario
    files = [file for file in source.inputs or () if file.key[0] == "data"]
    if settings["data"]["dataset"] not in get_catalog() or any(file.path.endswith(".py") for file in files):
        return None
    kept = {
        key: settings[key] for key in ("name", "rounds", "seed", "data_seed", "data", "validation") if key in settings
    }
    # The loss can decide whether a table's labels are classes, by which the split is stratified.
    loss = (settings.get("task") or {}).get("loss")
    if loss and loss["kind"] in losses.get_catalog():
        kept["task"] = {"loss": loss}
    with suppress(ScenarioError):
        if all(map(is_unchanged, files)):
            scenario = from_stored_dict(kept | {"model": "linear"}, settings["folder"])
            return scenario, scenario.read_data()[0]
    return None


def _name_hashed_columns(record: Mapping[str, Any]) -> tuple[object, ...]:
    """Return what must be equal for two runs to give an example the same fingerprint."""
    columns = [(feature["column"], "is_id" in feature) for feature in record.get("features") or ()]
    # Arrays and frames have no label here, and are hashed by position.
    if record.get("label") is None:
        return ()
    return sorted(columns), "window" in record, None if record.get("classes") else json.dumps(record["label"])


def _compare_splits(run: NewRun, source: RunMetadata, inherited: str | None) -> str | None:
    """Without fingerprints, doubt any other split of the same files or the same dataset."""
    scenario = run.scenario
    before, now = _list_data_files(run, source)
    is_same = source.scenario["data"]["dataset"] == scenario.data.dataset and not before and not now
    shares_files = before.keys() & now.keys() or {*before.values()} & {*now.values()}
    if not (is_same or shares_files):
        return None
    for part in _list_scored_parts(run):
        # Data that fedsim does not split bring their own test sets.
        if part != HELD_OUT and not isinstance(run.data, Partitioned):
            continue
        if {*before.values()} != {*now.values()} or _list_split_changes(part, run, source):
            return _describe_leak(part, run, source)
    return inherited


def _list_scored_parts(run: NewRun) -> list[str]:
    scenario = run.scenario
    parts = [TEST] if scenario.validation is None else [VALIDATION]
    if isinstance(run.data, Partitioned) and run.data.own is not None and scenario.evaluate.clients is not None:
        parts.append(OWN)
    if scenario.evaluate.held_out is not None:
        parts.append(HELD_OUT)
    return parts


def _list_data_files(run: NewRun, source: RunMetadata) -> list[dict[str, str]]:
    both = source.inputs or (), run.inputs
    return [{file.path: file.sha256 for file in files if file.key[0] == "data"} for files in both]


def _list_split_changes(part: str, run: NewRun, source: RunMetadata) -> dict[str, Any]:
    """Return the source's value of each key that gives this run other examples in `part`."""
    data = run.data
    seed_key = get_split_seed_key(run.scenario.data)
    is_given = is_random = True
    if isinstance(data, Partitioned):
        is_given = data.given_arrays is not None and data.given_arrays.has_test_set
        is_random = data.time_split is None

    def read(settings: Mapping[str, Any]) -> dict[str, Any]:
        section = settings["data"]
        keys = {f"data.{key}": section.get(key) for key in (_TEST_KEYS if part == TEST else _TEST_KEYS + _OWN_KEYS)}
        # These values only confirm what the data would give anyway, and a migration writes them.
        keys = {key: None if value in ("random", "per_client") else value for key, value in keys.items()}
        seed = settings["seed"] if settings.get("data_seed") is None else settings["data_seed"]
        if is_random and not is_given and hasattr(run.scenario.data, seed_key):
            keys[f"data.{seed_key}"] = seed if section.get(seed_key) is None else section[seed_key]
        if part != TEST:
            keys |= {"validation": settings.get("validation"), "data_seed": seed if is_random else None}
        if part == HELD_OUT:
            keys |= {"evaluate.held_out": (settings.get("evaluate") or {}).get("held_out"), "data_seed": seed}
        return keys

    now = read(to_mapping(run.scenario))
    changes = {key: value for key, value in read(source.scenario).items() if value != now[key]}
    if not is_random and source.scenario["data"].get("split_by") == "random":
        changes["data.split_by"] = "random"
    return changes


def _describe_leak(part: str, run: NewRun, source: RunMetadata) -> str:
    before, now = _list_data_files(run, source)
    is_same = {*before.values()} == {*now.values()}
    is_same &= bool(now) or source.scenario["data"]["dataset"] == run.scenario.data.dataset
    changes = _list_split_changes(part, run, source)
    if part != TEST:
        key = {VALIDATION: "validation", OWN: "data.test_per_client", HELD_OUT: "evaluate.held_out"}[part]
        remedy = f"train both runs with the same data, clients, `data_seed` and `{key}`"
    elif changes and is_same:
        settings = (f"`{key}: {json.dumps(value)}`" for key, value in changes.items())
        remedy = f"to keep its split, set {' and '.join(settings)}"
    else:
        remedy = _NEW_TEST_SET
    return f"the run in `model.init` may have trained on some of the {part} examples; {remedy}"


def _list_differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[str]:
    lists = {
        "columns": (_list_inputs(before), _list_inputs(now)),
        "labels": [np.ravel(record.get("label") or ()).tolist() for record in (before, now)],
        "classes": (before.get("classes"), now["classes"]),
    }
    for name, (old, new) in lists.items():
        if old and new and old != new:
            yield (
                f"the weights were trained with the {name} {join_names_for_message(old)}, but now get "
                f"{join_names_for_message(new)}; they are matched by position"
            )
    scales = {
        "inputs (`data.normalise`, `data.divide_by`)": (before, now),
        "label (`data.scale_label`)": (before.get("label_scale", {}), now.get("label_scale", {})),
    }
    for name, (old, new) in scales.items():
        if not _have_same_scale(old, new):
            yield f"the weights were trained with another scaling of the {name}, so they may fit badly at first"


def _list_inputs(record: Mapping[str, Any]) -> list[str]:
    names = []
    for feature in record.get("features") or ():
        if "is_id" in feature:
            names.append(f"{feature['column']} (IDs)")
        else:
            names += [f"{feature['column']}={name}" for name in feature["categories"] or ()] or [feature["column"]]
    return names


def _have_same_scale(*records: Mapping[str, Any]) -> bool:
    old, new = (
        np.reshape([one.get("mean") or 0, one.get("std") or 1], (2, -1)) * one.get("divide_by", 1) for one in records
    )
    # Another order of the same rows changes the last digits.
    return old.shape == new.shape and bool((np.abs(old - new) <= 0.01 * old[1]).all())
